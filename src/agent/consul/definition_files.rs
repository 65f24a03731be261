//! Reads Consul's configuration directory. A definition in a file is rewritten into the body of the
//! request that registers it, so both accept the same features.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use quorate_client::AccessToken;
use serde_json::{Map, Value};

use super::definitions::{read_separate_check, read_service};
use super::fields::BodyFields;
use super::response::ApiError;
use crate::config::Config;
use crate::registrations::{DefinitionId, DefinitionSource, LocalCheck, ServiceDefinition};

/// The result for one definition, one setting, or a whole file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefinitionReport {
    /// The path of the file, or of a directory that cannot be read.
    pub path: String,
    pub verdict: DefinitionVerdict,
    /// The subject, and unless it works, the reason and what to do instead.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefinitionVerdict {
    Works,
    /// A setting of Consul's agent, which has no effect here.
    Ignored,
    /// A valid definition that no server has authorised, because none has responded.
    Unverified,
    Fails,
}

/// A valid service or check from a file.
#[derive(Debug)]
pub(super) struct FileDefinition {
    pub path: String,
    pub token: AccessToken,
    pub body: DefinitionBody,
}

#[derive(Clone, Debug)]
pub(super) enum DefinitionBody {
    Service(ServiceDefinition, Vec<LocalCheck>),
    /// A check, after the id of its service if it has one.
    Check(Option<String>, LocalCheck),
}

/// The content of all directories.
///
/// Invariants:
/// - No two definitions have an id in common, and the services come before the checks.
/// - A service is left out if one of its checks is invalid, or it would get traffic while failing.
#[derive(Debug, Default)]
pub(super) struct DefinitionFiles {
    pub definitions: Vec<FileDefinition>,
    /// Everything that is not in `definitions`.
    pub reports: Vec<DefinitionReport>,
    /// The ids that are defined, validly or not.
    declared: BTreeSet<DefinitionId>,
    /// The services with an invalid check, each with the path of that check.
    unchecked: BTreeMap<String, String>,
    /// The texts that cannot be read as definitions, each after the path of its file.
    unparsed: Vec<(String, String)>,
}

impl FileDefinition {
    pub fn id(&self) -> DefinitionId {
        match &self.body {
            DefinitionBody::Service(service, _) => DefinitionId::Service(service.id.clone()),
            DefinitionBody::Check(_, check) => DefinitionId::Check(check.id().to_owned()),
        }
    }
}

impl DefinitionFiles {
    /// Reads the files in the order of their names, without subdirectories. Blocks the thread.
    /// `running` has the services that are registered, each with its file.
    pub fn read(config: &Config, running: &BTreeSet<(DefinitionId, String)>) -> Self {
        let mut files = Self::default();
        for directory in &config.config_dirs {
            match list_files(directory) {
                Ok(paths) => paths.iter().for_each(|path| files.read_file(path, config)),
                Err(error) => files.fail(&directory.display().to_string(), unreadable(&error)),
            }
        }
        // A new file must not take an id from a running service.
        files.definitions.sort_by_key(|it| !running.contains(&(it.id(), it.path.clone())));
        files.reject_duplicates();
        files.attach_checks();
        files
    }

    /// Returns whether a file defines an id, or may define it in a text that cannot be parsed.
    pub fn may_define(&self, id: &DefinitionId) -> bool {
        let (DefinitionId::Service(name) | DefinitionId::Check(name)) = id;
        self.declared.contains(id) || self.unparsed.iter().any(|(_, text)| mentions(text, name))
    }

    fn fail(&mut self, path: &str, text: String) {
        self.reports.push(DefinitionReport {
            path: path.to_owned(),
            verdict: DefinitionVerdict::Fails,
            text,
        });
    }

    fn read_file(&mut self, file: &Path, config: &Config) {
        let path = &file.display().to_string();
        let text = match fs::read_to_string(file) {
            Ok(text) => text,
            Err(error) => return self.fail(path, unreadable(&error)),
        };
        let parsed = if path.ends_with(".hcl") {
            Err(format!(
                "HCL is not supported: run `hcl2json '{path}' > '{path}.json'`, compare the two \
                 files, and then move the original away"
            ))
        } else {
            serde_json::from_str::<Map<_, _>>(&text)
                .map_err(|error| format!("invalid JSON: {error}; correct or delete the file"))
        };
        match parsed {
            Ok(settings) => {
                for (key, value) in settings {
                    self.read_setting(path, &key, value, config);
                }
            }
            Err(reason) => {
                self.fail(path, reason);
                self.unparsed.push((path.clone(), text));
            }
        }
    }

    fn read_setting(&mut self, path: &str, key: &str, value: Value, config: &Config) {
        let blocks = blocks(key, unwrap_blocks(value.clone()));
        match (key.to_ascii_lowercase().as_str(), blocks) {
            ("service" | "services", Ok(blocks)) => {
                blocks.into_iter().for_each(|fields| self.add_service(path, fields, config))
            }
            ("check" | "checks", Ok(blocks)) => {
                blocks.into_iter().for_each(|fields| self.add_check(path, fields))
            }
            ("service" | "services" | "check" | "checks", Err(error)) => {
                self.fail(path, error.to_string())
            }
            // A misspelled or missing key must not look like the removal of a service.
            _ if resembles_definition(key, &value) => {
                let advice = r#"write a definition as {"service": {…}} or {"check": {…}}"#;
                self.fail(path, format!("{key:?} is not a setting: {advice}"));
                self.unparsed.push((path.to_owned(), value.to_string()));
            }
            (lower, _) => self.reports.push(DefinitionReport {
                path: path.to_owned(),
                verdict: DefinitionVerdict::Ignored,
                text: format!("setting {key:?} has no effect{}", setting_advice(lower)),
            }),
        }
    }

    fn add_service(&mut self, path: &str, fields: BodyFields, config: &Config) {
        let id = DefinitionId::Service(id_of(&fields));
        self.add(path, id, fields, |fields, source| {
            let (service, checks) = read_service(rewrite_service(fields)?, source, config)?;
            Ok(DefinitionBody::Service(service, checks))
        });
    }

    fn add_check(&mut self, path: &str, mut fields: BodyFields) {
        let id = id_of(&fields);
        let service_id = fields.text("ServiceID");
        if fields.text("Name").is_none() && !id.is_empty() {
            fields.set("Name", id.clone());
        }
        let is_valid = self.add(path, DefinitionId::Check(id), fields, |fields, source| {
            let (service_id, check) = read_separate_check(fields, source)?;
            Ok(DefinitionBody::Check(service_id, check))
        });
        if !is_valid && let Some(service_id) = service_id {
            self.unchecked.insert(service_id, path.to_owned());
        }
    }

    /// Adds a definition, or reports why it is invalid. Returns whether it is valid.
    fn add(
        &mut self,
        path: &str,
        id: DefinitionId,
        mut fields: BodyFields,
        read: impl FnOnce(BodyFields, DefinitionSource) -> Result<DefinitionBody, ApiError>,
    ) -> bool {
        self.declared.insert(id.clone());
        let result = take_token(&mut fields).and_then(|token| {
            let body = read(fields, DefinitionSource::File(path.to_owned()))?;
            self.definitions.push(FileDefinition { path: path.to_owned(), token, body });
            Ok(())
        });
        result.map_err(|error| self.fail(path, format!("{id}: {error}"))).is_ok()
    }

    /// Rejects each definition that has an id of an earlier one.
    fn reject_duplicates(&mut self) {
        let mut paths = BTreeMap::new();
        for definition in std::mem::take(&mut self.definitions) {
            let mut ids = vec![definition.id()];
            if let DefinitionBody::Service(_, checks) = &definition.body {
                ids.extend(checks.iter().map(|check| DefinitionId::Check(check.id().to_owned())));
            }
            let Some((id, first)) = ids.iter().find_map(|id| paths.get_key_value(id)) else {
                paths.extend(ids.into_iter().map(|id| (id, definition.path.clone())));
                self.definitions.push(definition);
                continue;
            };
            let reason = format!("{first} already defines the {id}: give each its own \"id\"");
            self.fail(&definition.path, format!("{}: {reason}", definition.id()));
            if let DefinitionBody::Check(Some(service_id), _) = definition.body {
                self.unchecked.insert(service_id, definition.path);
            }
        }
    }

    /// Returns a file with a check of this service that is invalid or cannot be parsed.
    fn invalid_check_of(&self, service_id: &str) -> Option<&String> {
        let has_check = |line: &str| line.contains("service_id") && mentions(line, service_id);
        let unparsed = self.unparsed.iter().find(|(_, text)| text.lines().any(has_check));
        self.unchecked.get(service_id).or(unparsed.map(|(path, _)| path))
    }

    /// Moves each separate check into its service, so that both are registered or neither is.
    fn attach_checks(&mut self) {
        let (services, mut separate) = std::mem::take(&mut self.definitions)
            .into_iter()
            .partition::<Vec<_>, _>(|it| matches!(it.body, DefinitionBody::Service(..)));
        for mut definition in services {
            let DefinitionBody::Service(service, checks) = &mut definition.body else { continue };
            separate.retain(|other| match &other.body {
                DefinitionBody::Check(Some(id), check) if *id == service.id => {
                    checks.push(check.clone());
                    false
                }
                DefinitionBody::Check(..) | DefinitionBody::Service(..) => true,
            });
            match self.invalid_check_of(&service.id) {
                Some(path) => {
                    let text = format!("{}: correct its check in {path} first", definition.id());
                    self.fail(&definition.path, text);
                }
                None => self.definitions.push(definition),
            }
        }
        self.definitions.extend(separate);
    }
}

fn list_files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = entries.collect::<Result<Vec<_>, _>>()?;
    // Reading a pipe would hang. A broken link stays in the list, so that it counts as a bad file.
    paths.retain(|path| {
        path.extension().is_some_and(|it| it == "json" || it == "hcl")
            && (path.is_file() || !path.exists())
    });
    paths.sort();
    Ok(paths)
}

fn mentions(text: &str, id: &str) -> bool {
    text.contains(&format!("\"{id}\""))
}

/// Returns whether a setting has a field of a service or a check, at any depth.
fn resembles_definition(key: &str, value: &Value) -> bool {
    match (key.to_ascii_lowercase().as_str(), value) {
        ("name" | "port" | "service_id" | "interval" | "ttl", _) => true,
        // These settings of Consul have such fields too.
        ("config_entries" | "node_meta" | "ui_config" | "watches", _) => false,
        (_, Value::Object(fields)) => fields.iter().any(|(key, it)| resembles_definition(key, it)),
        (_, Value::Array(items)) => items.iter().any(|it| resembles_definition(key, it)),
        _ => false,
    }
}

fn unreadable(error: &std::io::Error) -> String {
    format!("cannot be read: {error}; make it readable for the agent's user")
}

fn id_of(fields: &BodyFields) -> String {
    fields.text("ID").or(fields.text("CheckID")).or(fields.text("Name")).unwrap_or_default()
}

fn take_token(fields: &mut BodyFields) -> Result<AccessToken, ApiError> {
    let Some(text) = fields.take::<String>("Token")? else { return Ok(AccessToken::default()) };
    AccessToken::new(&text).map_err(|error| ApiError::bad(error.to_string()))
}

/// Reads one object, or a list of objects.
fn blocks(key: &str, value: Value) -> Result<Vec<BodyFields>, ApiError> {
    let items = match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items,
        single => vec![single],
    };
    let fields_of = |item| match item {
        Value::Object(object) => Ok(BodyFields::of(object)),
        _ => Err(ApiError::bad(format!("{key:?} has to be an object, or a list of objects"))),
    };
    items.into_iter().map(fields_of).collect()
}

/// Replaces each list of a single object with that object, at any depth. Converters from HCL write
/// every block as a list.
fn unwrap_blocks(value: Value) -> Value {
    match value {
        Value::Array(mut items) if matches!(items[..], [Value::Object(_)]) => {
            unwrap_blocks(items.remove(0))
        }
        Value::Object(object) => {
            object.into_iter().map(|(key, it)| (key, unwrap_blocks(it))).collect()
        }
        Value::Array(items) => items.into_iter().map(unwrap_blocks).collect(),
        other => other,
    }
}

fn rewrite_service(mut fields: BodyFields) -> Result<BodyFields, ApiError> {
    let mut checks = Vec::new();
    // Consul numbers the checks of a file in this order, and those of a request in the other.
    for key in ["checks", "check"] {
        for mut check in blocks(key, fields.take_or_default(key)?)? {
            take_token(&mut check)?;
            if let Some(id) = check.take::<String>("ID")? {
                check.set("CheckID", id);
            }
            checks.push(check.into_object());
        }
    }
    fields.set("Checks", checks);
    Ok(fields)
}

/// Returns what replaces a setting of Consul's agent, as the end of a sentence.
fn setting_advice(key: &str) -> &'static str {
    match key {
        "node_name" => ": pass --node-name",
        "datacenter" => ": pass --datacenter",
        "domain" => ": pass --domain",
        "advertise_addr" | "bind_addr" => ": pass --advertise",
        "client_addr" | "addresses" | "ports" => ": pass --consul and --dns",
        "retry_join" | "start_join" => ": list Quorate's servers in --endpoints",
        "data_dir" => ": pass --registrations",
        "acl" | "acl_token" => ": pass --credential-file, and give each service a \"token\"",
        "watches" => ": run `consul watch` or `quorate watch`",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_is_kept_only_with_all_its_checks() {
        let check = |ttl| json!({"id": "c", "service_id": "web", "ttl": ttl});
        for (key, value, expected_checks, expected_reports) in [
            ("check", check("1s"), &[1][..], 0),
            ("check", check("soon"), &[], 2),
            ("checks", json!([check("1s"), check("2s")]), &[], 2),
            ("chek", check("1s"), &[], 2),
            ("service", json!({"name": "web"}), &[0], 1),
            ("services", json!([7]), &[0], 1),
            ("node_meta", json!({"name": "web"}), &[0], 1),
        ] {
            let config = Config::default();
            let mut files = DefinitionFiles::default();
            files.read_setting("a.json", "service", json!([{"name": "web"}]), &config);
            files.read_setting("b.json", key, value, &config);
            files.reject_duplicates();
            files.attach_checks();

            let checks = files.definitions.iter().map(|definition| match &definition.body {
                DefinitionBody::Service(_, checks) => checks.len(),
                DefinitionBody::Check(..) => panic!("a check has lost its service: {files:?}"),
            });
            assert_eq!(Vec::from_iter(checks), expected_checks, "{files:?}");
            assert_eq!(files.reports.len(), expected_reports, "{files:?}");
        }
    }
}

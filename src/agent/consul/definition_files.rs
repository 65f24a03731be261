//! Reads the services and checks that are defined in Consul's configuration directories.
//!
//! A file is a JSON object of *settings*. The settings `service`, `services`, `check` and `checks`
//! contain *definitions*, and all other settings are reported as having no effect:
//!
//! ```json
//! {"service": {"name": "web", "port": 80}, "check": {"id": "c", "service_id": "web", "ttl": "9s"}}
//! ```
//!
//! Each definition is rewritten into the body of the request that would register it, so that files
//! and requests accept the same features.
//!
//! A mistake in a file must not remove a running service (protocol G9). Reading therefore never
//! fails as a whole. It reports each error, and remembers which ids a broken file may have been
//! meant to define, so that the loader can keep their registrations.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate_client::AccessToken;
use quorate_input::Text;
use serde_json::{Map, Value};

use super::definitions::{invalid_check_stand_in, read_separate_check, read_service};
use super::fields::{BodyFields, normalise, parse_unique};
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

/// The outcome for the subject of a [`DefinitionReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefinitionVerdict {
    /// A definition that is valid, and may be registered.
    Works,
    /// A setting of Consul's agent, which has no effect here.
    Ignored,
    /// A valid definition that no server has authorised, because none has responded.
    Unverified,
    /// A file or a definition that is unreadable, invalid or rejected.
    Fails,
}

/// A valid service or check from a file.
#[derive(Debug)]
pub(super) struct FileDefinition {
    pub path: String,
    /// The access token with which the definition is registered.
    pub token: AccessToken,
    pub body: DefinitionBody,
}

#[derive(Clone, Debug)]
pub(super) enum DefinitionBody {
    Service {
        service: ServiceDefinition,
        checks: Vec<LocalCheck>,
    },
    /// A check that is defined on its own. Without a service, it applies to the whole machine.
    Check {
        service_id: Option<String>,
        check: LocalCheck,
    },
}

/// The content of all directories.
///
/// These invariants hold once [`DefinitionFiles::read`] has returned:
/// - No two definitions have an id in common, and the services come before the checks.
/// - A service is left out if one of its checks is invalid, or it would get traffic while failing.
#[derive(Debug, Default)]
pub(super) struct DefinitionFiles {
    pub definitions: Vec<FileDefinition>,
    /// The reports about everything that is not in `definitions`.
    pub reports: Vec<DefinitionReport>,
    /// The paths of the empty files. They are skipped, but may have been truncated by mistake.
    pub empty: BTreeSet<String>,
    /// A critical check for each check of the whole machine that is invalid.
    pub stand_ins: Vec<LocalCheck>,
    /// The ids that are defined, validly or not.
    declared: BTreeSet<DefinitionId>,
    /// The path of a file with an invalid check, by the id of that check's service.
    invalid_checks: BTreeMap<String, String>,
    unparsed: Vec<UnparsedText>,
}

/// A file or a setting that cannot be read as definitions, but may have been meant to contain some.
#[derive(Debug)]
struct UnparsedText {
    path: String,
    text: String,
}

impl DefinitionFiles {
    /// Reads the files in the order of their names, without subdirectories. Blocks the thread.
    /// `running` has the services that are registered, each with the path of its file.
    pub fn read(config: &Config, running: &BTreeSet<(DefinitionId, String)>) -> Self {
        let mut files = Self::default();
        for directory in &config.config_dirs {
            match list_files(directory) {
                Ok(paths) => {
                    for path in paths {
                        files.read_file(&path, config);
                    }
                }
                Err(error) => files.fail(&directory.display().to_string(), unreadable(&error)),
            }
        }

        for (id, path) in running {
            if files.empty.contains(path) {
                files.fail(path, format!("the file is empty: delete it to remove the {id}"));
            }
        }

        // The first definition of an id wins. The running services are moved to the front, so that
        // a new file cannot take their ids.
        files.definitions.sort_by_key(|definition| {
            let is_running = running.contains(&(definition.id(), definition.path.clone()));
            !is_running
        });
        files.reject_duplicates();

        files.attach_checks();
        files
    }

    /// Returns whether a file defines an id, or may define it in a text that cannot be parsed.
    pub fn may_define(&self, id: &DefinitionId) -> bool {
        let (DefinitionId::Service(name) | DefinitionId::Check(name)) = id;
        self.declared.contains(id)
            || self.unparsed.iter().any(|unparsed| mentions(&unparsed.text, name))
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
        match Text::read(file) {
            Ok(content) => self.read_content(path, content, config),
            Err(error) => self.fail(path, unreadable(&error)),
        }
    }

    fn read_content(&mut self, path: &str, content: Text, config: &Config) {
        let text = content.as_lossy().to_owned();
        if text.trim().is_empty() {
            self.empty.insert(path.to_owned());
            return;
        }

        match parse_settings(path, content) {
            Ok(settings) => {
                for (key, value) in settings {
                    self.read_setting(path, &key, value, config);
                }
            }
            Err(reason) => {
                self.fail(path, reason);

                // An ASCII id stays recognisable in other encodings, once UTF-16's zeros are gone.
                let text = text.replace('\0', "");
                self.unparsed.push(UnparsedText { path: path.to_owned(), text });
            }
        }
    }

    fn read_setting(&mut self, path: &str, key: &str, value: Value, config: &Config) {
        let lowercase_key = key.to_ascii_lowercase();
        match lowercase_key.as_str() {
            "service" | "services" => {
                for fields in self.read_blocks(path, key, value) {
                    self.add_service(path, fields, config);
                }
            }
            "check" | "checks" => {
                for fields in self.read_blocks(path, key, value) {
                    self.add_check(path, fields);
                }
            }
            // A misspelled or missing key must not look like the removal of a service.
            _ if resembles_definition(key, &value) => {
                let advice = r#"write a definition as {"service": {…}} or {"check": {…}}"#;
                self.fail(path, format!("{key:?} is not a setting: {advice}"));
                self.unparsed.push(UnparsedText { path: path.to_owned(), text: value.to_string() });
            }
            _ => self.reports.push(DefinitionReport {
                path: path.to_owned(),
                verdict: DefinitionVerdict::Ignored,
                text: format!("setting {key:?} has no effect{}", setting_advice(&lowercase_key)),
            }),
        }
    }

    /// Returns the objects in a setting. If it has anything else, reports that and returns none.
    fn read_blocks(&mut self, path: &str, key: &str, value: Value) -> Vec<BodyFields> {
        match parse_blocks(key, unwrap_blocks(value)) {
            Ok(blocks) => blocks,
            Err(error) => {
                self.fail(path, error.to_string());
                Vec::new()
            }
        }
    }

    /// Adds a service, or reports why it is invalid.
    fn add_service(&mut self, path: &str, fields: BodyFields, config: &Config) {
        let id = DefinitionId::Service(id_of(&fields));
        self.declared.insert(id.clone());

        match FileDefinition::of_service(path, fields, config) {
            Ok(definition) => self.definitions.push(definition),
            Err(error) => self.fail(path, format!("{id}: {error}")),
        }
    }

    /// Adds a check that is defined on its own, or reports why it is invalid.
    fn add_check(&mut self, path: &str, mut fields: BodyFields) {
        // A request needs a name for its check, whereas an id is enough in a file.
        let id = id_of(&fields);
        if fields.text("Name").is_none() && !id.is_empty() {
            fields.set("Name", id.clone());
        }
        let stand_in = invalid_check_stand_in(if id.is_empty() { "invalid" } else { &id }, path);
        let id = DefinitionId::Check(id);
        self.declared.insert(id.clone());

        let service_id = fields.text("ServiceID");
        match FileDefinition::of_check(path, fields) {
            Ok(definition) => self.definitions.push(definition),
            Err(error) => {
                self.fail(path, format!("{id}: {error}"));
                match service_id {
                    Some(id) => drop(self.invalid_checks.insert(id, path.to_owned())),
                    None => self.stand_ins.push(stand_in),
                }
            }
        }
    }

    /// Rejects each definition that has an id of an earlier one.
    fn reject_duplicates(&mut self) {
        let mut path_by_id = BTreeMap::new();
        for definition in std::mem::take(&mut self.definitions) {
            let ids = definition.all_ids();
            let duplicate = ids.iter().find_map(|id| path_by_id.get_key_value(id));

            if let Some((id, first_path)) = duplicate {
                let reason =
                    format!("{first_path} already defines the {id}: give each its own \"id\"");
                self.fail(&definition.path, format!("{}: {reason}", definition.id()));
                if let DefinitionBody::Check { service_id: Some(service_id), .. } = definition.body
                {
                    self.invalid_checks.insert(service_id, definition.path);
                }
                continue;
            }

            for id in ids {
                path_by_id.insert(id, definition.path.clone());
            }
            self.definitions.push(definition);
        }
    }

    /// Moves each separate check into its service, so that both are registered or neither is.
    fn attach_checks(&mut self) {
        let (services, mut separate_checks): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.definitions)
                .into_iter()
                .partition(|definition| matches!(definition.body, DefinitionBody::Service { .. }));

        for mut definition in services {
            let DefinitionBody::Service { service, checks } = &mut definition.body else {
                continue;
            };
            checks.extend(take_checks_of(&service.id, &mut separate_checks));

            match self.file_with_invalid_check(&service.id) {
                Some(path) => {
                    let text = format!("{}: correct its check in {path} first", definition.id());
                    self.fail(&definition.path, text);
                }
                None => self.definitions.push(definition),
            }
        }

        // The remaining checks apply to the machine, or to services that are not among these.
        self.definitions.extend(separate_checks);
    }

    /// Returns the path of a file with a check of this service that is invalid or cannot be parsed.
    fn file_with_invalid_check(&self, service_id: &str) -> Option<&String> {
        if let Some(path) = self.invalid_checks.get(service_id) {
            return Some(path);
        }

        // In a text that cannot be parsed, look for a line such as `service_id = "web"`.
        for UnparsedText { path, text } in &self.unparsed {
            for line in text.lines() {
                if normalise(line).contains("serviceid") && mentions(line, service_id) {
                    return Some(path);
                }
            }
        }
        None
    }
}

impl FileDefinition {
    fn of_service(path: &str, mut fields: BodyFields, config: &Config) -> Result<Self, ApiError> {
        let token = take_token(&mut fields)?;
        let source = DefinitionSource::File(path.to_owned());
        let (service, checks) = read_service(rewrite_service(fields)?, source, config)?;
        Ok(Self { path: path.to_owned(), token, body: DefinitionBody::Service { service, checks } })
    }

    fn of_check(path: &str, mut fields: BodyFields) -> Result<Self, ApiError> {
        let token = take_token(&mut fields)?;
        let source = DefinitionSource::File(path.to_owned());
        let (service_id, check) = read_separate_check(fields, source)?;
        Ok(Self { path: path.to_owned(), token, body: DefinitionBody::Check { service_id, check } })
    }

    pub fn id(&self) -> DefinitionId {
        match &self.body {
            DefinitionBody::Service { service, .. } => DefinitionId::Service(service.id.clone()),
            DefinitionBody::Check { check, .. } => DefinitionId::Check(check.id().to_owned()),
        }
    }

    /// Returns the definition's own id, and the ids of the checks within it.
    fn all_ids(&self) -> Vec<DefinitionId> {
        let mut ids = vec![self.id()];
        if let DefinitionBody::Service { checks, .. } = &self.body {
            ids.extend(checks.iter().map(|check| DefinitionId::Check(check.id().to_owned())));
        }
        ids
    }
}

/// Removes the separate checks of a service from the definitions, and returns them.
fn take_checks_of(service_id: &str, definitions: &mut Vec<FileDefinition>) -> Vec<LocalCheck> {
    let mut checks = Vec::new();
    for definition in std::mem::take(definitions) {
        match definition.body {
            DefinitionBody::Check { service_id: Some(id), check } if id == service_id => {
                checks.push(check)
            }
            DefinitionBody::Check { .. } | DefinitionBody::Service { .. } => {
                definitions.push(definition)
            }
        }
    }
    checks
}

/// Lists the JSON and HCL files of a directory, sorted by name.
fn list_files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let extension = path.extension().unwrap_or_default();
        if extension != "json" && extension != "hcl" {
            continue;
        }

        // Reading a pipe would hang. A broken link is listed, so that it counts as a bad file.
        if path.is_file() || !path.exists() {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Parses the content of a file. The error tells the operator what to do.
fn parse_settings(path: &str, content: Text) -> Result<Map<String, Value>, String> {
    if path.ends_with(".hcl") {
        return Err(format!(
            "HCL is not supported: run `hcl2json '{path}' > '{path}.json'`, compare the two \
             files, and then move the original away"
        ));
    }

    let text = content.strict().map_err(|error| error.to_string())?;
    let invalid = |error| format!("invalid JSON: {error}; correct or delete the file");

    parse_unique(text.as_bytes()).map_err(invalid)
}

/// Returns whether a text contains an id in quotes.
fn mentions(text: &str, id: &str) -> bool {
    text.contains(&format!("\"{id}\""))
}

/// Returns whether a setting has a field of a service or a check, at any depth.
fn resembles_definition(key: &str, value: &Value) -> bool {
    match (key.to_ascii_lowercase().as_str(), value) {
        ("name" | "port" | "service_id" | "interval" | "ttl", _) => true,
        // These settings of Consul have such fields too.
        ("config_entries" | "node_meta" | "ui_config" | "watches", _) => false,
        (_, Value::Object(fields)) => {
            fields.iter().any(|(name, field)| resembles_definition(name, field))
        }
        (_, Value::Array(items)) => items.iter().any(|item| resembles_definition(key, item)),
        _ => false,
    }
}

fn unreadable(error: &std::io::Error) -> String {
    let advice = match error.kind() {
        ErrorKind::NotFound => "check the path, and the target of any link in it",
        _ => "make it readable for the agent's user",
    };
    format!("cannot be read: {error}; {advice}")
}

/// Returns the id of a definition that may be invalid, or an empty string if it has none.
fn id_of(fields: &BodyFields) -> String {
    fields.text("ID").or(fields.text("CheckID")).or(fields.text("Name")).unwrap_or_default()
}

fn take_token(fields: &mut BodyFields) -> Result<AccessToken, ApiError> {
    let Some(text) = fields.take::<String>("Token")? else { return Ok(AccessToken::default()) };
    AccessToken::new(&text).map_err(|error| ApiError::bad(error.to_string()))
}

/// Parses one object, or a list of objects. HCL calls such an object a block.
fn parse_blocks(key: &str, value: Value) -> Result<Vec<BodyFields>, ApiError> {
    let items = match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items,
        single => vec![single],
    };

    let mut blocks = Vec::new();
    for item in items {
        let Value::Object(object) = item else {
            return Err(ApiError::bad(format!(
                "{key:?} has to be an object, or a list of objects"
            )));
        };
        blocks.push(BodyFields::of(object));
    }
    Ok(blocks)
}

/// Replaces each list of a single object with that object, at any depth. Converters from HCL write
/// every block as a list.
fn unwrap_blocks(value: Value) -> Value {
    match value {
        Value::Array(mut items) if matches!(items[..], [Value::Object(_)]) => {
            unwrap_blocks(items.remove(0))
        }
        Value::Object(object) => {
            object.into_iter().map(|(name, field)| (name, unwrap_blocks(field))).collect()
        }
        Value::Array(items) => items.into_iter().map(unwrap_blocks).collect(),
        other => other,
    }
}

/// Rewrites a service from a file into the body of a request, with all its checks in `Checks`.
fn rewrite_service(mut fields: BodyFields) -> Result<BodyFields, ApiError> {
    let mut checks = Vec::new();
    // Consul numbers the checks of a file in this order, and those of a request in the other.
    for key in ["checks", "check"] {
        for mut check in parse_blocks(key, fields.take_or_default(key)?)? {
            // A check is registered with the access token of its service, so its own is dropped.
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
    fn a_damaged_file_holds_back_its_service_in_each_spelling() {
        for key in ["service_id", "ServiceID", "serviceid"] {
            let text = format!(r#"{{"check": {{"{key}": "web", "ttl": "#);
            let mut files = DefinitionFiles::default();
            files.unparsed.push(UnparsedText { path: "a.json".to_owned(), text });

            assert!(files.file_with_invalid_check("web").is_some(), "{key}");
            assert!(files.file_with_invalid_check("db").is_none(), "{key}");
        }
    }

    #[test]
    fn a_check_in_another_encoding_holds_back_its_service_until_it_is_saved_as_utf_8() {
        let text = r#"{"check": {"id": "café", "service_id": "web", "ttl": "5s"}}"#;
        let read = |content: &[u8]| {
            let mut files = DefinitionFiles::default();
            files.read_content("a.json", Text::decode(content), &Config::default());
            files
        };

        let latin_1 = Vec::from_iter(text.chars().map(|character| character as u8));
        let utf_16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for files in [read(&latin_1), read(&utf_16)] {
            assert!(files.reports[0].text.ends_with("save the file as UTF-8"), "{files:?}");
            assert!(files.file_with_invalid_check("web").is_some(), "{files:?}");
        }

        for byte_order_mark in ["", "\u{feff}"] {
            let files = read(format!("{byte_order_mark}{text}").as_bytes());
            assert_eq!(files.definitions.len(), 1, "{files:?}");
        }
    }

    #[test]
    fn the_advice_for_an_unreadable_file_fits_the_error() {
        for (kind, advice) in [
            (ErrorKind::NotFound, "check the path"),
            (ErrorKind::PermissionDenied, "make it readable"),
        ] {
            assert!(unreadable(&kind.into()).contains(advice), "{kind:?}");
        }
    }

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
                DefinitionBody::Service { checks, .. } => checks.len(),
                DefinitionBody::Check { .. } => panic!("a check has lost its service: {files:?}"),
            });
            assert_eq!(Vec::from_iter(checks), expected_checks, "{files:?}");
            assert_eq!(files.reports.len(), expected_reports, "{files:?}");
        }
    }
}

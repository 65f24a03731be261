//! The bodies that define a service or a check, with Consul's defaults and limits.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

use super::fields::BodyFields;
use super::response::ApiError;
use crate::catalog::{Host, TaggedAddress, Weights};
use crate::config::Config;
use crate::health::{HealthProbe, HealthStatus, HttpProbe, Redirects, Thresholds};
use crate::registrations::{
    CheckDefinition, CheckKind, DefinitionSource, LocalCheck, OUTPUT_LEN_MAX, ServiceDefinition,
};

const INTERVAL_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);
const META_PAIRS_MAX: usize = 64;
const META_KEY_LEN_MAX: usize = 128;
const META_VALUE_LEN_MAX: usize = 512;
/// An id has to fit into the URL that deregisters it, even if every byte is escaped.
const ID_LEN_MAX: usize = 1_024;

/// Reads the body of `agent/service/register`, or a service in a file.
pub(super) fn read_service(
    mut fields: BodyFields,
    source: DefinitionSource,
    config: &Config,
) -> Result<(ServiceDefinition, Vec<LocalCheck>), ApiError> {
    let name =
        fields.take::<String>("Name")?.ok_or_else(|| ApiError::bad("Missing service name"))?;
    let id = check_id_len(fields.take("ID")?.unwrap_or_else(|| name.clone()))?;
    let address = fields.take::<String>("Address")?;
    let source_of_checks = match source {
        DefinitionSource::Request => DefinitionSource::Request,
        DefinitionSource::File(_) | DefinitionSource::ServiceInFile => {
            DefinitionSource::ServiceInFile
        }
    };
    let service = ServiceDefinition {
        name: name.parse().map_err(|error| {
            ApiError::bad(format!("a service is a group in Quorate, and {error}"))
        })?,
        host: read_host(address.as_deref(), config)?,
        has_address: address.is_some(),
        port: fields.take_or_default("Port")?,
        tags: fields.take_or_default("Tags")?,
        meta: read_meta(fields.take_or_default("Meta")?)?,
        tagged_addresses: read_tagged_addresses(fields.take_or_default("TaggedAddresses")?)?,
        weights: fields.take("Weights")?.map(read_weights).transpose()?.unwrap_or_default(),
        // Only the agent can change the tags, so this flag is merely stored and returned.
        enable_tag_override: fields.take_or_default("EnableTagOverride")?,
        id,
        source,
    };

    let single = fields.take("Check")?.map(BodyFields::of).filter(|check| !check.is_void());
    let several = fields.take_or_default::<Vec<_>>("Checks")?.into_iter().map(BodyFields::of);
    let all = single.into_iter().chain(several).collect::<Vec<_>>();
    fields.finish()?;

    let is_numbered = all.len() > 1;
    let mut checks = Vec::new();
    for (index, mut fields) in all.into_iter().enumerate() {
        let number = if is_numbered { format!(":{}", index + 1) } else { String::new() };
        let id =
            fields.take("CheckID")?.unwrap_or_else(|| format!("service:{}{number}", service.id));
        let name = fields.take("Name")?.unwrap_or_else(|| format!("Service '{name}' check"));
        // A check within a service belongs to that service.
        fields.take::<String>("ServiceID")?;
        checks.push(read_check(fields, id, name, source_of_checks.clone())?);
    }
    Ok((service, checks))
}

/// Reads the body of `agent/check/register`. Also returns the id of the check's service.
pub(super) fn read_separate_check(
    mut fields: BodyFields,
    source: DefinitionSource,
) -> Result<(Option<String>, LocalCheck), ApiError> {
    let name = fields.take::<String>("Name")?.ok_or_else(|| ApiError::bad("Missing check name"))?;
    let id = fields.take("ID")?.or(fields.take("CheckID")?).unwrap_or_else(|| name.clone());
    Ok((fields.take("ServiceID")?, read_check(fields, id, name, source)?))
}

pub(super) fn read_status(text: &str) -> Result<HealthStatus, ApiError> {
    let invalid = || {
        ApiError::bad(format!("Invalid check status: {text:?}. Send passing, warning or critical"))
    };
    HealthStatus::parse(text).ok_or_else(invalid)
}

/// Returns the check that puts a service, or else the machine, into maintenance.
pub(super) fn maintenance_check(service_id: Option<&str>, reason: Option<&str>) -> LocalCheck {
    let (id, name, subject) = match service_id {
        Some(id) => (format!("_service_maintenance:{id}"), "Service Maintenance Mode", "service"),
        None => ("_node_maintenance".to_owned(), "Node Maintenance Mode", "node"),
    };
    let definition = CheckDefinition {
        id,
        name: name.to_owned(),
        notes: reason.map_or_else(
            || format!("This {subject} is in maintenance. No reason was given."),
            str::to_owned,
        ),
        kind: CheckKind::Maintenance,
        output_len_max: 0,
        deregister_after: None,
        source: DefinitionSource::Request,
    };
    LocalCheck::new(definition, HealthStatus::Critical)
}

fn check_id_len(id: String) -> Result<String, ApiError> {
    if id.len() > ID_LEN_MAX {
        return Err(ApiError::bad(format!(
            "the id of a service or a check may have at most {ID_LEN_MAX} bytes"
        )));
    }
    Ok(id)
}

fn read_host(address: Option<&str>, config: &Config) -> Result<Host, ApiError> {
    match address {
        Some(text) => text
            .parse()
            .map_err(|error| ApiError::bad(format!("Invalid service address {text:?}: {error}"))),
        // The table never publishes the service while this address is only a placeholder.
        None => Ok(config.own_address()),
    }
}

fn read_meta(meta: BTreeMap<String, Option<String>>) -> Result<BTreeMap<String, String>, ApiError> {
    let invalid = |reason: String| Err(ApiError::bad(format!("Invalid Service Meta: {reason}")));
    if meta.len() > META_PAIRS_MAX {
        return invalid(format!("send at most {META_PAIRS_MAX} pairs"));
    }
    for (key, value) in &meta {
        let is_word = key.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
        if !is_word || !(1..=META_KEY_LEN_MAX).contains(&key.len()) {
            return invalid(format!(
                "the key {key:?} has to be 1 to {META_KEY_LEN_MAX} letters, digits, - or _"
            ));
        }
        if key.starts_with("consul-") {
            return invalid(format!(
                "rename the key {key:?}, because the prefix consul- is reserved"
            ));
        }
        if value.as_ref().is_some_and(|value| value.len() > META_VALUE_LEN_MAX) {
            return invalid(format!(
                "the value of {key:?} may have at most {META_VALUE_LEN_MAX} bytes"
            ));
        }
    }
    Ok(meta.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
}

fn read_tagged_addresses(
    objects: BTreeMap<String, Map<String, Value>>,
) -> Result<BTreeMap<String, TaggedAddress>, ApiError> {
    let mut addresses = BTreeMap::new();
    for (tag, object) in objects {
        let mut fields = BodyFields::of(object);
        let address = fields.take_or_default("Address")?;
        addresses.insert(tag, TaggedAddress { address, port: fields.take_or_default("Port")? });
        fields.finish()?;
    }
    Ok(addresses)
}

fn read_weights(object: Map<String, Value>) -> Result<Weights, ApiError> {
    let mut fields = BodyFields::of(object);
    let weights = Weights {
        passing: fields.take_or_default("Passing")?,
        warning: fields.take_or_default("Warning")?,
    };
    fields.finish()?;
    if weights.passing == 0 {
        return Err(ApiError::bad("Invalid Weights: Passing has to be at least 1"));
    }
    Ok(weights)
}

fn read_check(
    mut fields: BodyFields,
    id: String,
    name: String,
    source: DefinitionSource,
) -> Result<LocalCheck, ApiError> {
    if id.starts_with("_service_maintenance:")
        || ["_node_maintenance", "serfHealth"].contains(&id.as_str())
    {
        return Err(invalid_check(format!("the id {id:?} is reserved, so choose another one")));
    }
    let status = fields
        .take::<String>("Status")?
        .map_or(Ok(HealthStatus::Critical), |text| read_status(&text))?;
    let output_len_max = fields.take::<usize>("OutputMaxSize")?.filter(|len| *len > 0);
    let deregister_after = fields.take_duration("DeregisterCriticalServiceAfter")?;
    let definition = CheckDefinition {
        id: check_id_len(id)?,
        name,
        notes: fields.take_or_default("Notes")?,
        output_len_max: output_len_max.unwrap_or(OUTPUT_LEN_MAX).min(OUTPUT_LEN_MAX),
        deregister_after: deregister_after.map(|after| after.max(DEREGISTER_AFTER_MIN)),
        kind: read_kind(fields)?,
        source,
    };
    Ok(LocalCheck::new(definition, status))
}

/// Reads the remaining fields of a check. As in Consul, fields for other check types have no
/// effect.
fn read_kind(mut fields: BodyFields) -> Result<CheckKind, ApiError> {
    let ttl = fields.take_duration("TTL")?;
    let interval = fields.take_duration("Interval")?;
    let timeout = fields.take_duration("Timeout")?.unwrap_or(TIMEOUT_DEFAULT);
    let thresholds = read_thresholds(&mut fields)?;
    let http = read_http(&mut fields)?.map(HealthProbe::Http);
    let with_host = |address: String| {
        if address.starts_with(':') { format!("localhost{address}") } else { address }
    };
    let tcp = fields.take("TCP")?.map(with_host).map(HealthProbe::Tcp);
    fields.finish()?;

    match (ttl, http.or(tcp), interval) {
        (Some(ttl), None, None) => Ok(CheckKind::Ttl(ttl)),
        (None, Some(probe), Some(interval)) => {
            probe.validate().map_err(|error| invalid_check(error.to_string()))?;
            Ok(CheckKind::Probe {
                probe,
                interval: interval.max(INTERVAL_MIN),
                timeout,
                thresholds,
            })
        }
        _ => Err(invalid_check(
            "send either a TTL, or an Interval together with HTTP or TCP".to_owned(),
        )),
    }
}

fn read_thresholds(fields: &mut BodyFields) -> Result<Thresholds, ApiError> {
    let successes = fields.take_or_default("SuccessBeforePassing")?;
    let failures = fields.take_or_default("FailuresBeforeCritical")?;
    let failures_before_warning =
        fields.take("FailuresBeforeWarning")?.filter(|count| *count > 0).unwrap_or(failures);
    if failures_before_warning > failures {
        return Err(invalid_check(
            "FailuresBeforeWarning must not exceed FailuresBeforeCritical".to_owned(),
        ));
    }
    Ok(Thresholds { successes, failures_before_warning, failures })
}

fn read_http(fields: &mut BodyFields) -> Result<Option<HttpProbe>, ApiError> {
    let mut headers = Vec::new();
    for (name, values) in
        fields.take_or_default::<BTreeMap<String, Option<Vec<String>>>>("Header")?
    {
        headers.extend(values.into_iter().flatten().map(|value| (name.clone(), value)));
    }
    let method = fields.take("Method")?.unwrap_or_else(|| "GET".to_owned());
    let body = fields.take_or_default("Body")?;
    let verifies_certificate = !fields.take_or_default::<bool>("TLSSkipVerify")?;
    let redirects = if fields.take_or_default("DisableRedirects")? {
        Redirects::Fail
    } else {
        Redirects::Follow
    };
    Ok(fields.take("HTTP")?.map(|url| HttpProbe {
        url,
        method,
        headers,
        body,
        verifies_certificate,
        redirects,
    }))
}

fn invalid_check(reason: String) -> ApiError {
    ApiError::bad(format!("Invalid check: {reason}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Reads the service `web` with these further fields.
    fn read(mut body: Value) -> Result<(ServiceDefinition, Vec<LocalCheck>), String> {
        body["Name"] = "web".into();
        let fields = BodyFields::parse(body.to_string().as_bytes()).unwrap();
        read_service(fields, DefinitionSource::Request, &Config::default())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn checks_are_numbered_as_in_consul_and_empty_fields_are_ignored() {
        let ttl = json!({"t_t_l": 5_000_000_000_u64, "Args": [], "Interval": "0s"});
        for (body, expected) in [
            (json!({"Check": {"TTL": ""}, "Connect": {"Native": false}}), &[][..]),
            (json!({"check": ttl}), &["service:web"]),
            (json!({"ID": "a", "Check": ttl, "Checks": [ttl]}), &["service:a:1", "service:a:2"]),
        ] {
            let (_, checks) = read(body).unwrap();
            assert_eq!(Vec::from_iter(checks.iter().map(LocalCheck::id)), expected);
        }
    }

    #[test]
    fn an_invalid_definition_is_rejected_with_its_reason() {
        let pairs = BTreeMap::from_iter((0..=META_PAIRS_MAX).map(|key| (key, "")));
        for (body, reason) in [
            (json!({"ID": "i".repeat(ID_LEN_MAX + 1)}), "at most 1024 bytes"),
            (json!({"Address": "0.0.0.0"}), "other machines can connect to"),
            (json!({"Address": "host:80"}), "without a scheme or a port"),
            (json!({"Port": 65_536}), "Invalid Port"),
            (json!({"Meta": pairs}), "at most 64 pairs"),
            (json!({"Meta": {"a b": ""}}), "letters, digits"),
            (json!({"Meta": {"consul-registration": ""}}), "is reserved"),
            (json!({"Meta": {"a": "v".repeat(META_VALUE_LEN_MAX + 1)}}), "at most 512 bytes"),
            (json!({"Weights": {"Warning": 1}}), "at least 1"),
            (json!({"TaggedAddresses": {"lan": {"Host": "h"}}}), "check its spelling"),
            (json!({"Connect": {"SidecarService": {}}}), "no service mesh"),
            (json!({"Check": {"Args": ["true"]}}), "never runs a command"),
            (json!({"Check": {"CheckID": "serfHealth"}}), "is reserved"),
            (json!({"Check": {"Status": "fine"}}), "Invalid check status"),
            (json!({"Check": {"TTL": -1}}), "invalid duration"),
            (json!({"Check": {"TTL": "1s", "TCP": ":80"}}), "either a TTL"),
            (json!({"Check": {"HTTP": "ftp://host", "Interval": "1s"}}), "Invalid check"),
            (json!({"Check": {"FailuresBeforeWarning": 1}}), "must not exceed"),
        ] {
            let error = read(body).unwrap_err();
            assert!(error.contains(reason), "{error} lacks {reason:?}");
        }
    }
}

//! Parses the JSON that defines a service or a check, with Consul's defaults and limits.
//!
//! A *check* decides whether a service, or the whole machine, is healthy. A *TTL check* expects
//! regular heartbeats from the program, whereas a *probe* is an HTTP request or a TCP connection
//! that the agent makes at an interval. A check is defined within its service, as below, or by a
//! separate request.
//!
//! ```json
//! {"Name": "web", "Port": 80, "Check": {"HTTP": "http://localhost/health", "Interval": "10s"}}
//! ```
//!
//! Each function takes the fields that it knows out of a [`BodyFields`], and any field that is left
//! over is rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::Group;
use serde_json::{Map, Value};

use super::fields::BodyFields;
use super::response::ApiError;
use super::shapes::NODE_CHECK_ID;
use crate::catalog::{Host, TaggedAddress, Weights};
use crate::config::Config;
use crate::health::{GrpcProbe, HealthProbe, HealthStatus, HttpProbe, Redirects, Thresholds};
use crate::registrations::{
    CheckDefinition, CheckKind, DefinitionSource, LocalCheck, OUTPUT_LEN_MAX, ServiceDefinition,
};

/// The shortest interval of a probe. A shorter one is raised to this.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The shortest TTL or timeout. No check could meet a shorter one, so it was meant as seconds.
const DEADLINE_MIN: Duration = Duration::from_millis(1);
/// The timeout of a probe whose definition has none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The shortest `DeregisterCriticalServiceAfter`. A shorter one is raised to this.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);
/// Consul's limits on the metadata of a service. Lengths are in bytes.
const META_PAIRS_MAX: usize = 64;
const META_KEY_LEN_MAX: usize = 128;
const META_VALUE_LEN_MAX: usize = 512;
/// An id has to fit into the URL that deregisters it, even if every byte is escaped.
const ID_LEN_MAX: usize = 1_024;
/// The ids of the checks that stand for maintenance, which clients may not define themselves.
const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
const NODE_MAINTENANCE_ID: &str = "_node_maintenance";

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
        name: read_group(&name)?,
        host: read_host(address.as_deref(), config)?,
        has_address: address.is_some(),
        port: fields.take_or_default("Port")?,
        tags: Vec::from_iter(
            fields
                .take_or_default::<Vec<Option<_>>>("Tags")?
                .into_iter()
                .map(Option::unwrap_or_default),
        ),
        meta: read_meta(fields.take_or_default("Meta")?)?,
        tagged_addresses: read_tagged_addresses(fields.take_or_default("TaggedAddresses")?)?,
        weights: read_weights(fields.take("Weights")?)?,
        // Only the agent can change the tags, so this flag is merely stored and returned.
        enable_tag_override: fields.take_or_default("EnableTagOverride")?,
        id,
        source,
    };

    let check_fields = take_checks(&mut fields)?;
    fields.finish()?;

    let checks = read_checks_of_service(check_fields, &service.id, &name, &source_of_checks)?;
    Ok((service, checks))
}

/// Takes the checks within a service, which may have both a single `Check` and a list of `Checks`.
fn take_checks(fields: &mut BodyFields) -> Result<Vec<BodyFields>, ApiError> {
    let mut checks = Vec::new();
    if let Some(object) = fields.take("Check")? {
        // A client that sends every field sends an empty check if it wants none.
        let check = BodyFields::of(object);
        if !check.are_all_zero() {
            checks.push(check);
        }
    }

    for object in fields.take_or_default::<Vec<_>>("Checks")? {
        checks.push(BodyFields::of(object));
    }
    Ok(checks)
}

/// Reads the checks within a service. As in Consul, the default id is `service:web` for the only
/// check of `web`, and `service:web:1`, `service:web:2` and so on if there are several.
fn read_checks_of_service(
    check_fields: Vec<BodyFields>,
    service_id: &str,
    service_name: &str,
    source: &DefinitionSource,
) -> Result<Vec<LocalCheck>, ApiError> {
    let is_numbered = check_fields.len() > 1;
    let mut checks = Vec::new();
    for (index, mut fields) in check_fields.into_iter().enumerate() {
        let id = match fields.take("CheckID")? {
            Some(id) => id,
            None if is_numbered => format!("service:{service_id}:{}", index + 1),
            None => format!("service:{service_id}"),
        };
        let name =
            fields.take("Name")?.unwrap_or_else(|| format!("Service '{service_name}' check"));

        // The check belongs to the enclosing service, whichever service it names.
        fields.take::<String>("ServiceID")?;
        checks.push(read_check(fields, id, name, source.clone())?);
    }
    Ok(checks)
}

/// Reads the body of `agent/check/register`. Also returns the id of the check's service.
pub(super) fn read_separate_check(
    mut fields: BodyFields,
    source: DefinitionSource,
) -> Result<(Option<String>, LocalCheck), ApiError> {
    let name = fields.take::<String>("Name")?.ok_or_else(|| ApiError::bad("Missing check name"))?;
    let id = fields.take("ID")?.or(fields.take("CheckID")?).unwrap_or_else(|| name.clone());
    let service_id = fields.take("ServiceID")?;
    let check = read_check(fields, id, name, source)?;
    Ok((service_id, check))
}

pub(super) fn read_status(text: &str) -> Result<HealthStatus, ApiError> {
    HealthStatus::parse(text).ok_or_else(|| {
        ApiError::bad(format!("Invalid check status: {text:?}. Send passing, warning or critical"))
    })
}

/// Returns the check that puts a service into maintenance, or the machine if there is no service.
/// Maintenance is simply a check that is always critical.
pub(super) fn maintenance_check(service_id: Option<&str>, reason: Option<&str>) -> LocalCheck {
    let id = match service_id {
        Some(service_id) => format!("{SERVICE_MAINTENANCE_PREFIX}{service_id}"),
        None => NODE_MAINTENANCE_ID.to_owned(),
    };
    let (name, subject) = match service_id {
        Some(_) => ("Service Maintenance Mode", "service"),
        None => ("Node Maintenance Mode", "node"),
    };
    let notes = match reason {
        Some(reason) => reason[..reason.floor_char_boundary(OUTPUT_LEN_MAX)].to_owned(),
        None => format!("This {subject} is in maintenance. No reason was given."),
    };

    let definition = CheckDefinition {
        id,
        name: name.to_owned(),
        notes,
        kind: CheckKind::Maintenance,
        output_len_max: 0,
        deregister_after: None,
        source: DefinitionSource::Request,
    };
    LocalCheck::new(definition, HealthStatus::Critical)
}

/// Returns the check that stands in for an invalid check of the machine, and is always critical.
pub(super) fn invalid_check_stand_in(id: &str, path: &str) -> LocalCheck {
    let definition = CheckDefinition {
        id: id.to_owned(),
        name: id.to_owned(),
        notes: "Its definition is invalid: see the agent's log.".to_owned(),
        kind: CheckKind::Ttl(DEADLINE_MIN),
        output_len_max: OUTPUT_LEN_MAX,
        deregister_after: None,
        source: DefinitionSource::File(path.to_owned()),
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

fn read_group(name: &str) -> Result<Group, ApiError> {
    name.parse()
        .map_err(|error| ApiError::bad(format!("a service is a group in Quorate, and {error}")))
}

fn read_host(address: Option<&str>, config: &Config) -> Result<Host, ApiError> {
    match address {
        Some(text) => text
            .parse()
            .map_err(|error| ApiError::bad(format!("Invalid service address {text:?}: {error}"))),
        // Until the agent has detected its address, this is a placeholder. The service is never
        // published with the placeholder.
        None => Ok(config.own_address()),
    }
}

/// Checks the metadata of a service against Consul's limits. A null value becomes an empty string.
fn read_meta(meta: BTreeMap<String, Option<String>>) -> Result<BTreeMap<String, String>, ApiError> {
    let invalid = |reason: String| Err(ApiError::bad(format!("Invalid Service Meta: {reason}")));
    if meta.len() > META_PAIRS_MAX {
        return invalid(format!("send at most {META_PAIRS_MAX} pairs"));
    }

    for (key, value) in &meta {
        let is_word = key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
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
        let port = fields.take_or_default("Port")?;
        fields.finish()?;
        addresses.insert(tag, TaggedAddress { address, port });
    }
    Ok(addresses)
}

fn read_weights(object: Option<Map<String, Value>>) -> Result<Weights, ApiError> {
    let Some(object) = object else { return Ok(Weights::default()) };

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

/// Reads the fields of a check, apart from its id, its name and its service.
fn read_check(
    mut fields: BodyFields,
    id: String,
    name: String,
    source: DefinitionSource,
) -> Result<LocalCheck, ApiError> {
    let is_reserved = id.starts_with(SERVICE_MAINTENANCE_PREFIX)
        || id == NODE_MAINTENANCE_ID
        || id == NODE_CHECK_ID;
    if is_reserved {
        return Err(invalid_check(format!("the id {id:?} is reserved, so choose another one")));
    }

    // By default a check starts as critical, so that its service gets no traffic before it passes.
    let status = match fields.take::<String>("Status")? {
        Some(text) => read_status(&text)?,
        None => HealthStatus::Critical,
    };
    let output_len_max = match fields.take::<usize>("OutputMaxSize")? {
        None | Some(0) => OUTPUT_LEN_MAX,
        Some(len) => len.min(OUTPUT_LEN_MAX),
    };
    // A number means nanoseconds, which Go's clients send, but no author of a file intends.
    if source != DefinitionSource::Request {
        fields.require_units(&["TTL", "Interval", "Timeout", "DeregisterCriticalServiceAfter"])?;
    }
    let deregister_after = fields.take_duration("DeregisterCriticalServiceAfter")?;

    let definition = CheckDefinition {
        id: check_id_len(id)?,
        name,
        notes: fields.take_or_default("Notes")?,
        output_len_max,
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
    let verifies_certificate = !fields.take_or_default::<bool>("TLSSkipVerify")?;
    let server_name = fields.take::<String>("TLSServerName")?;
    let http = read_http(&mut fields, verifies_certificate, server_name.clone())?;
    let http = http.map(HealthProbe::Http);
    let uses_tls = fields.take_or_default("GRPCUseTLS")?;
    let grpc = fields.take("GRPC")?.map(with_default_host);
    let grpc = grpc.map(|target| {
        HealthProbe::Grpc(GrpcProbe { target, uses_tls, verifies_certificate, server_name })
    });
    let tcp = fields.take("TCP")?.map(with_default_host).map(HealthProbe::Tcp);
    fields.finish()?;

    match (ttl, http.or(tcp).or(grpc), interval) {
        (Some(ttl), None, None) if ttl < DEADLINE_MIN => Err(too_short("TTL")),
        (None, Some(_), Some(_)) if timeout < DEADLINE_MIN => Err(too_short("Timeout")),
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
            "send either a TTL, or an Interval together with HTTP, TCP or GRPC".to_owned(),
        )),
    }
}

/// Completes an address without a host, such as `:80`.
fn with_default_host(address: String) -> String {
    if address.starts_with(':') { format!("localhost{address}") } else { address }
}

/// Reads the numbers of consecutive results that change the status of a probe.
fn read_thresholds(fields: &mut BodyFields) -> Result<Thresholds, ApiError> {
    let successes = fields.take_or_default("SuccessBeforePassing")?;
    let failures = fields.take_or_default("FailuresBeforeCritical")?;
    let failures_before_warning = match fields.take("FailuresBeforeWarning")? {
        None | Some(0) => failures,
        Some(count) => count,
    };

    if failures_before_warning > failures {
        return Err(invalid_check(
            "FailuresBeforeWarning must not exceed FailuresBeforeCritical".to_owned(),
        ));
    }
    Ok(Thresholds { successes, failures_before_warning, failures })
}

/// Reads an HTTP probe. Its other fields are taken even if the check has no URL, so that they are
/// not rejected as unsupported.
fn read_http(
    fields: &mut BodyFields,
    verifies_certificate: bool,
    server_name: Option<String>,
) -> Result<Option<HttpProbe>, ApiError> {
    let values_by_name: BTreeMap<String, Option<Vec<String>>> =
        fields.take_or_default("Header").map_err(|_| {
            // The parser's own error may quote a password.
            invalid_check(r#"give each Header a list of values, as in {"A": ["b"]}"#.to_owned())
        })?;
    let mut headers = Vec::new();
    for (name, values) in values_by_name {
        for value in values.unwrap_or_default() {
            headers.push((name.clone(), value));
        }
    }

    let method = fields.take("Method")?.unwrap_or_else(|| "GET".to_owned());
    let body = fields.take_or_default("Body")?;
    let redirects = if fields.take_or_default("DisableRedirects")? {
        Redirects::Fail
    } else {
        Redirects::Follow
    };

    let Some(url) = fields.take("HTTP")? else { return Ok(None) };
    Ok(Some(HttpProbe { url, method, headers, body, verifies_certificate, server_name, redirects }))
}

fn too_short(field: &str) -> ApiError {
    invalid_check(format!("{field} is less than 1ms: send it with a unit, such as \"30s\""))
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
            (json!({"Check": {"TTL": 30}}), "with a unit"),
            (json!({"Check": {"TCP": ":80", "Interval": "1s", "Timeout": 5}}), "with a unit"),
            (json!({"Check": {"TTL": "1s", "TCP": ":80"}}), "either a TTL"),
            (json!({"Check": {"HTTP": "ftp://host", "Interval": "1s"}}), "Invalid check"),
            (json!({"Check": {"FailuresBeforeWarning": 1}}), "must not exceed"),
        ] {
            let error = read(body).unwrap_err();
            assert!(error.contains(reason), "{error} lacks {reason:?}");
        }
    }
}

//! The fields of a JSON object in a request, read as leniently as Consul's clients need.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::duration;
use super::response::ApiError;

/// The fields that have not been consumed yet. Field names ignore case and underscores.
#[derive(Debug)]
pub(super) struct BodyFields(BTreeMap<String, (String, Value)>);

impl BodyFields {
    pub fn parse(body: &[u8]) -> Result<Self, ApiError> {
        serde_json::from_slice(body)
            .map(Self::of)
            .map_err(|error| ApiError::bad(format!("Request decode failed: {error}")))
    }

    pub fn of(object: Map<String, Value>) -> Self {
        let present = object.into_iter().filter(|(_, value)| !value.is_null() && value != "");
        Self(present.map(|(name, value)| (normalise(&name), (name, value))).collect())
    }

    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, ApiError> {
        let value = self.0.remove(&normalise(name)).map(|(_, value)| serde_json::from_value(value));
        value.transpose().map_err(|error| ApiError::bad(format!("Invalid {name}: {error}")))
    }

    pub fn take_or_default<T: DeserializeOwned + Default>(
        &mut self,
        name: &str,
    ) -> Result<T, ApiError> {
        Ok(self.take(name)?.unwrap_or_default())
    }

    /// Returns the text of a field, without consuming the field.
    pub fn text(&self, name: &str) -> Option<String> {
        Some(self.0.get(&normalise(name))?.1.as_str()?.to_owned())
    }

    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(normalise(name), (name.to_owned(), value.into()));
    }

    /// Returns the remaining fields, as they were spelled.
    pub fn into_object(self) -> Map<String, Value> {
        self.0.into_values().collect()
    }

    /// Takes a duration, as text or in nanoseconds. Zero means that there is none.
    pub fn take_duration(&mut self, name: &str) -> Result<Option<Duration>, ApiError> {
        let duration = match self.take(name)? {
            None => Duration::ZERO,
            Some(Value::String(text)) => duration::parse(name, &text)?,
            Some(nanoseconds) => duration::parse(name, &format!("{nanoseconds}ns"))?,
        };
        Ok(Some(duration).filter(|duration| !duration.is_zero()))
    }

    /// Returns whether all fields have their zero value.
    pub fn is_void(&self) -> bool {
        self.0.values().all(|(_, value)| is_void(value))
    }

    /// Rejects the remaining fields, unless they are empty: many clients send every field that
    /// Consul has.
    pub fn finish(self) -> Result<(), ApiError> {
        let Some((key, (name, _))) = self.0.iter().find(|(_, (_, value))| !is_void(value)) else {
            return Ok(());
        };
        let advice = match key.as_str() {
            "args" | "scriptargs" | "script" | "shell" | "dockercontainerid" => {
                "it never runs a command. Use an HTTP, TCP or TTL check, or `quorate run \
                 --check-command`"
            }
            "grpc" | "grpcusetls" | "h2ping" | "udp" | "osservice" | "aliasnode"
            | "aliasservice" | "tcpusetls" => "use an HTTP, TTL or plain TCP check",
            "connect" | "proxy" | "kind" => "there is no service mesh, so register a plain service",
            "tlsservername" => {
                "put that name into the URL, or replace the field with TLSSkipVerify"
            }
            _ => {
                "check its spelling, or leave it out. docs/guides/coming-from-consul.md lists the \
                 fields"
            }
        };
        Err(ApiError::bad(format!("Quorate's agent does not support the field {name:?}: {advice}")))
    }
}

fn normalise(name: &str) -> String {
    name.replace('_', "").to_ascii_lowercase()
}

/// Returns whether a value is the zero value of its type in Go.
fn is_void(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(items) => items.is_empty(),
        // An empty `SidecarService` asks for a proxy with default settings.
        Value::Object(fields) => fields
            .iter()
            .all(|(name, it)| is_void(it) && (it.is_null() || normalise(name) != "sidecarservice")),
    }
}

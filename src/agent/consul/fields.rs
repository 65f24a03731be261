//! The fields of a JSON object in a request, read as leniently as Consul's clients need.
//!
//! Clients spell a field in many ways (`ServiceID`, `service_id`), so names ignore case and
//! underscores. Many clients also send every field that Consul has, and fill the unused ones with
//! the *zero value* of their type in Go, such as `false`, `0` or `[]`.
//!
//! A handler takes the fields that it supports one by one, and then calls [`BodyFields::finish`].
//! That call rejects any remaining field with a value other than zero, so that an unsupported
//! feature is never silently ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::de::{self, DeserializeOwned, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::duration;
use super::response::ApiError;

/// The fields that have not been taken yet, by their normalised names.
#[derive(Debug)]
pub(super) struct BodyFields(BTreeMap<String, Field>);

#[derive(Debug)]
struct Field {
    /// The name as the client has spelled it.
    name: String,
    value: Value,
}

impl BodyFields {
    pub fn parse(body: &[u8]) -> Result<Self, ApiError> {
        parse_as_go(body).map(Self::of)
    }

    /// Collects the fields of an object. A field that is null or an empty string counts as absent.
    pub fn of(object: Map<String, Value>) -> Self {
        let mut fields = BTreeMap::new();
        for (name, value) in object {
            if !value.is_null() && value != "" {
                fields.insert(normalise(&name), Field { name, value });
            }
        }
        Self(fields)
    }

    /// Removes a field, and returns its value if it was present. Fails if it has the wrong type.
    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, ApiError> {
        let Some(field) = self.0.remove(&normalise(name)) else {
            return Ok(None);
        };
        match serde_json::from_value(field.value) {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(ApiError::bad(format!("Invalid {name}: {error}"))),
        }
    }

    pub fn take_or_default<T: DeserializeOwned + Default>(
        &mut self,
        name: &str,
    ) -> Result<T, ApiError> {
        Ok(self.take(name)?.unwrap_or_default())
    }

    /// Returns the text of a field, without taking the field.
    pub fn text(&self, name: &str) -> Option<String> {
        let field = self.0.get(&normalise(name))?;
        field.value.as_str().map(str::to_owned)
    }

    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(normalise(name), Field { name: name.to_owned(), value: value.into() });
    }

    /// Returns the remaining fields, as they were spelled.
    pub fn into_object(self) -> Map<String, Value> {
        self.0.into_values().map(|field| (field.name, field.value)).collect()
    }

    /// Takes a duration, as text or in nanoseconds. Zero means that there is none.
    pub fn take_duration(&mut self, name: &str) -> Result<Option<Duration>, ApiError> {
        let duration = match self.take(name)? {
            None => Duration::ZERO,
            Some(Value::String(text)) => duration::parse(name, &text)?,
            Some(nanoseconds) => duration::parse(name, &format!("{nanoseconds}ns"))?,
        };
        if duration.is_zero() { Ok(None) } else { Ok(Some(duration)) }
    }

    /// Rejects these durations if they are numbers other than zero.
    pub fn require_units(&self, names: &[&str]) -> Result<(), ApiError> {
        let mut fields = names.iter().filter_map(|name| self.0.get(&normalise(name)));
        match fields.find(|field| field.value.is_number() && !is_zero(&field.value)) {
            Some(Field { name, value }) => {
                Err(ApiError::bad(format!("{name:?} needs a unit, as in \"{value}s\"")))
            }
            None => Ok(()),
        }
    }

    /// Returns whether all fields have their zero value.
    pub fn are_all_zero(&self) -> bool {
        self.0.values().all(|field| is_zero(&field.value))
    }

    /// Rejects the remaining fields, unless they have their zero values.
    pub fn finish(self) -> Result<(), ApiError> {
        for (normalised_name, Field { name, value }) in &self.0 {
            if !is_zero(value) {
                let advice = advice_for_unsupported(normalised_name);
                return Err(ApiError::bad(format!(
                    "Quorate's agent does not support the field {name:?}: {advice}"
                )));
            }
        }
        Ok(())
    }
}

fn advice_for_unsupported(normalised_name: &str) -> &'static str {
    match normalised_name {
        "args" | "scriptargs" | "script" | "shell" | "dockercontainerid" => {
            "it never runs a command. Use an HTTP, gRPC, TCP or TTL check, or `quorate run \
             --check-command`"
        }
        "h2ping" | "udp" | "osservice" | "aliasnode" | "aliasservice" | "tcpusetls" => {
            "use an HTTP, gRPC, TTL or plain TCP check"
        }
        "connect" | "proxy" | "kind" => "there is no service mesh, so register a plain service",
        _ => {
            "check its spelling, or leave it out. docs/guides/coming-from-consul.md lists the \
             fields"
        }
    }
}

pub(super) fn normalise(name: &str) -> String {
    name.replace('_', "").to_ascii_lowercase()
}

/// Returns whether a value is the zero value of its type in Go.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.iter().all(|(name, value)| is_zero_field(name, value)),
    }
}

fn is_zero_field(name: &str, value: &Value) -> bool {
    // Even an empty `SidecarService` has a meaning: it asks for a proxy with default settings.
    if normalise(name) == "sidecarservice" {
        return value.is_null();
    }
    is_zero(value)
}

/// Parses the body of a request. Like Go's decoder, it replaces invalid UTF-8, and ignores whatever
/// follows the first value.
pub(super) fn parse_as_go<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let unmarked = quorate_input::without_mark(body);
    let text = String::from_utf8_lossy(unmarked.as_deref().unwrap_or(body));
    let json = || serde_json::Deserializer::from_str(&text);
    let parsed = UniqueKeys { are_fields: true }.deserialize(&mut json());
    parsed
        .and_then(|()| T::deserialize(&mut json()))
        .map_err(|error| ApiError::bad(format!("Request decode failed: {error}")))
}

/// Parses JSON in which no object repeats a key.
pub(super) fn parse_unique<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    UniqueKeys { are_fields: true }.deserialize(&mut serde_json::Deserializer::from_slice(json))?;
    serde_json::from_slice(json)
}

/// Rejects JSON in which an object repeats a key. A parser keeps only the last value, and a service
/// would be listed without one of its checks.
#[derive(Clone, Copy)]
struct UniqueKeys {
    /// True if the keys are the names of fields, each of which has several spellings.
    are_fields: bool,
}

impl<'de> DeserializeSeed<'de> for UniqueKeys {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(key) = object.next_key::<String>()? {
            let name = if self.are_fields { normalise(&key) } else { key.clone() };
            let are_fields = !["meta", "nodemeta", "header"].contains(&name.as_str());
            if !seen.insert(name) {
                return Err(de::Error::custom(format!(
                    "{key:?} appears twice (several checks or services go in a list, as in \
                     \"checks\": […])"
                )));
            }
            object.next_value_seed(Self { are_fields })?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_may_not_repeat_a_field() {
        for again in ["Check", "check"] {
            let body = format!(r#"{{"Check":{{"TTL":"1s"}},"{again}":{{"TCP":"a:1"}}}}"#);
            assert!(BodyFields::parse(body.as_bytes()).is_err(), "{body}");
        }
        assert!(BodyFields::parse(br#"{"Meta":{"a":"1","A":"2"}}"#).is_ok());
    }
}

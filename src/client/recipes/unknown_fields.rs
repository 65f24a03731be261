//! Keeps the fields of a shared configuration that the updating program's type lacks.
//!
//! An older release of a program, or a program in another language, shares the value with programs
//! that know more fields. Decoding drops those fields, so they are copied into the new value.

use quorate_api::Meta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Result, Value};

/// A text that no configuration contains.
const PROBE: &str = "quorate-probe-5f0c1e7a";

/// Encodes the value that replaces `stored`, together with the stored fields that `T` ignores.
pub(super) fn encode_over<T: Serialize + DeserializeOwned>(stored: &Meta, new: &T) -> Result<Meta> {
    let plain = Meta::encode(new)?;
    let known: Value = serde_json::from_str(&serde_json::to_string(&stored.decode::<T>()?)?)?;
    let stored: Value = stored.decode()?;

    // Decoding and encoding also drops a field that `T` reads under an alias, or omits when it is
    // empty. Unlike an unknown field, such a field either rejects the probe or passes it on.
    let is_ignored = |pointer: &str| {
        let mut probed = stored.clone();
        *probed.pointer_mut(pointer).expect("the field is stored") = PROBE.into();
        let decoded = serde_json::from_str::<T>(&probed.to_string());
        decoded.and_then(|it| serde_json::to_string(&it)).is_ok_and(|it| !it.contains(PROBE))
    };

    let mut merged: Value = plain.decode()?;
    if !copy_ignored(&stored, &known, &mut merged, "", &is_ignored) {
        return Ok(plain);
    }

    // Never store a value that this program could not read again.
    let merged = Meta::encode(&merged)?;
    merged.decode::<T>()?;
    Ok(merged)
}

/// Copies the ignored fields below a JSON pointer into `new`, and returns whether there were any.
/// `known` is `stored` after decoding and encoding it.
fn copy_ignored(
    stored: &Value,
    known: &Value,
    new: &mut Value,
    pointer: &str,
    is_ignored: &impl Fn(&str) -> bool,
) -> bool {
    let mut has_copied = false;
    match (stored, known, new) {
        (Value::Object(stored), Value::Object(known), Value::Object(new)) => {
            for (key, field) in stored {
                let pointer = format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"));
                match (known.get(key), new.get_mut(key)) {
                    (Some(known), Some(new)) => {
                        has_copied |= copy_ignored(field, known, new, &pointer, is_ignored);
                    }
                    (None, None) if is_ignored(&pointer) => {
                        new.insert(key.clone(), field.clone());
                        has_copied = true;
                    }
                    _ => {}
                }
            }
        }

        // An element has no key, so it is recognised only if it is unchanged. A set may have
        // reordered the elements, and must not give one of them the fields of another.
        (Value::Array(stored), Value::Array(known), Value::Array(new)) => {
            let mut unmatched = Vec::from_iter(stored.iter().enumerate());
            for element in new.iter_mut().filter(|element| known.contains(element)) {
                let found = unmatched.iter().position(|(_, stored)| agrees(stored, element));
                let Some(at) = found else { continue };
                let (index, stored) = unmatched.remove(at);
                let pointer = format!("{pointer}/{index}");
                has_copied |= copy_ignored(stored, &element.clone(), element, &pointer, is_ignored);
            }
        }
        _ => {}
    }
    has_copied
}

/// Returns whether two values are equal, apart from the fields that only one of them has.
fn agrees(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Object(left), Value::Object(right)) => {
            left.iter().all(|(key, field)| right.get(key).is_none_or(|other| agrees(field, other)))
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(a, b)| agrees(a, b))
        }
        _ if left.is_f64() || right.is_f64() => left.as_f64() == right.as_f64(),
        _ => left == right,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Settings {
        #[serde(alias = "old", skip_serializing_if = "Option::is_none")]
        count: Option<u64>,
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        map: BTreeMap<String, Host>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        list: Vec<Host>,
    }

    #[derive(Serialize, Deserialize)]
    struct Host {
        port: u16,
    }

    #[test]
    fn an_update_keeps_exactly_the_fields_that_its_type_does_not_know() {
        let host = |port: u16| json!({ "port": port, "zone": port });
        for (stored, new, expected) in [
            (json!({ "count": 1, "a/b": [] }), json!({}), json!({ "a/b": [] })),
            (json!({ "old": 1 }), json!({ "count": 2 }), json!({ "count": 2 })),
            (json!({ "old": 1 }), json!({}), json!({})),
            (
                json!({ "map": { "a": host(1), "b": host(2) } }),
                json!({ "map": { "a": { "port": 3 } } }),
                json!({ "map": { "a": { "port": 3, "zone": 1 } } }),
            ),
            (
                json!({ "list": [host(1), host(2)] }),
                json!({ "list": [{ "port": 2 }, { "port": 3 }] }),
                json!({ "list": [host(2), { "port": 3 }] }),
            ),
        ] {
            let new = Settings::deserialize(new).unwrap();
            let written = encode_over(&Meta::encode(&stored).unwrap(), &new).unwrap();
            assert_eq!(written.decode::<Value>().unwrap(), expected, "{stored}");
        }
    }
}

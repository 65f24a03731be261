//! Maelstrom's `lin-kv` service: a linearizable key-value store that nodes can build on, instead of
//! implementing consensus themselves. A node uses the service by sending messages to its name.

use std::collections::HashMap;

use serde_json::{Value, json};

use crate::systems::messages::{NO_SUCH_KEY, NOT_SUPPORTED, OTHER_VALUE};

/// The `dest` of messages to the service.
pub const SERVICE_NAME: &str = "lin-kv";

#[derive(Default)]
pub struct KvService {
    /// A key may be any JSON value, so keys are stored as JSON text.
    values: HashMap<String, Value>,
}

impl KvService {
    /// Applies the body of a request, and returns the body of the response.
    pub fn apply(&mut self, request: &Value) -> Value {
        let key = request["key"].to_string();
        match request["type"].as_str() {
            Some("read") => match self.values.get(&key) {
                Some(value) => json!({"type": "read_ok", "value": value}),
                None => no_such_key(),
            },
            Some("write") => {
                self.values.insert(key, request["value"].clone());
                json!({"type": "write_ok"})
            }
            Some("cas") => self.compare_and_set(key, request),
            _ => error(NOT_SUPPORTED, "use read, write or cas"),
        }
    }

    fn compare_and_set(&mut self, key: String, request: &Value) -> Value {
        let may_create = request["create_if_not_exists"] == true;
        match self.values.get(&key) {
            None if !may_create => no_such_key(),
            Some(value) if *value != request["from"] => {
                error(OTHER_VALUE, "the key has another value")
            }
            _ => {
                self.values.insert(key, request["to"].clone());
                json!({"type": "cas_ok"})
            }
        }
    }
}

fn no_such_key() -> Value {
    error(NO_SUCH_KEY, "the key does not exist")
}

fn error(code: u64, text: &str) -> Value {
    json!({"type": "error", "code": code, "text": text})
}

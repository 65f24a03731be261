//! Requests of Maelstrom's `lin-kv` workload in a history. Each key is a compare-and-set register
//! that does not exist at first.

use serde::{Deserialize, Serialize};

/// The key of a register. It is a number in messages and histories, and "key 7" in reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub struct RegisterKey {
    number: u64,
    label: String,
}

impl RegisterKey {
    pub fn number(&self) -> u64 {
        self.number
    }

    pub fn label(&self) -> &str {
        &self.label
    }
}

impl From<u64> for RegisterKey {
    fn from(number: u64) -> Self {
        Self { number, label: format!("key {number}") }
    }
}

impl From<RegisterKey> for u64 {
    fn from(key: RegisterKey) -> Self {
        key.number
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadResult {
    Value(i64),
    /// The key does not exist.
    Missing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CasResult {
    Swapped,
    /// The key has another value, or does not exist.
    Mismatch,
}

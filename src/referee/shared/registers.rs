//! The keys and results of Maelstrom's `lin-kv` workload, as a history records them.
//!
//! That workload tests a linearizable key-value store. Each key is a *register*: a number that
//! clients read, write, and compare-and-set. A register does not exist until its first write.

use serde::{Deserialize, Serialize};

/// The key of a register. It is a number in messages and histories, and "key 7" in reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub struct RegisterKey {
    number: u64,
    /// The text for reports. It is stored, so that it can be borrowed like a name or a group.
    label: String,
}

impl RegisterKey {
    /// Returns the key as messages and histories write it.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the key as reports write it.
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

/// The result of reading a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadResult {
    Value(i64),
    /// The key does not exist.
    Missing,
}

/// The result of a compare-and-set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CasResult {
    /// The register had the expected value, and now has the new one.
    Swapped,
    /// The key has another value, or does not exist.
    Mismatch,
}

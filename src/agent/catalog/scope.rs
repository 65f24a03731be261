//! The scope of a copy: the keys that its watch can show.
//!
//! A watch shows a key only if the agent's `--prefix` covers the key, and the agent's credential
//! may read it. Any other key is missing from the copy even if the registry has it, so the agent
//! must not report such a key as absent (protocol G1).

use quorate_api::CredentialBody;
use serde::{Deserialize, Serialize};

/// The keys that have a watched prefix, and are readable. The default scope is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct Scope {
    /// The prefixes that the agent watches. The empty prefix covers all keys.
    pub watched: Vec<String>,
    /// The prefixes under which the credential may read both names and groups.
    pub readable: Vec<String>,
    /// The single keys that the credential may read, as a name or as a group.
    pub readable_exact: Vec<String>,
    /// The prefixes under which the credential may read only groups.
    pub readable_groups: Vec<String>,
}

impl Scope {
    /// Combines the configured prefixes with the rights that a server has reported. An agent
    /// without prefixes watches all keys.
    pub fn new(prefixes: &[String], rights: CredentialBody) -> Self {
        Self {
            watched: if prefixes.is_empty() { vec![String::new()] } else { prefixes.to_vec() },
            readable: rights.read,
            readable_exact: rights.read_exact,
            readable_groups: rights.read_groups,
        }
    }

    /// Returns whether the group with exactly this name is both watched and readable.
    pub fn contains_group(&self, group: &str) -> bool {
        let is_readable = covers(&self.readable, group)
            || covers(&self.readable_groups, group)
            || self.readable_exact.iter().any(|exact| exact == group);
        is_readable && self.watches_group(group)
    }

    /// Returns whether the group with exactly this name is watched.
    pub fn watches_group(&self, group: &str) -> bool {
        covers(&self.watched, group)
    }
}

/// Checks for the keys in queries. These ignore case, because DNS asks for `orders` when the group
/// is `Orders`.
impl Scope {
    pub fn watches_any_spelling(&self, key: &str) -> bool {
        covers_any_spelling(&self.watched, key)
    }

    pub fn may_read_name(&self, name: &str) -> bool {
        covers_any_spelling(&self.readable, name)
            || self.readable_exact.iter().any(|exact| exact.eq_ignore_ascii_case(name))
    }

    pub fn may_read_service(&self, service: &str) -> bool {
        self.may_read_name(service) || covers_any_spelling(&self.readable_groups, service)
    }
}

fn covers(prefixes: &[String], key: &str) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix))
}

fn covers_any_spelling(prefixes: &[String], key: &str) -> bool {
    prefixes.iter().any(|prefix| {
        key.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    })
}

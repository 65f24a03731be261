//! The parts of a registration that only Consul's API shows.
//!
//! In the registry, a service is just a member of a group with metadata. An agent stores the rest
//! of a registration, such as its id and its checks, under reserved keys of that metadata. As in
//! Consul, a *node* is the machine of an agent.
//!
//! Agents of different releases exchange these types as JSON in a member's metadata. A new field
//! therefore needs a default, and unknown fields are ignored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::host::Host;
use crate::health::HealthStatus;

/// The longest name in DNS, and therefore the longest name or address of a node.
const NODE_LEN_MAX: usize = 255;

/// The facts that an agent publishes about a registered instance, beside its tags and its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InstanceDetails {
    /// The service id, which is unique on its node.
    pub id: String,
    /// The name of the node.
    pub node: String,
    /// The address that the node advertises, if its agent knows it.
    pub node_address: Option<Host>,
    /// False if the service has the address of its node. RabbitMQ then uses the node's name.
    pub has_address: bool,
    pub weights: Weights,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enable_tag_override: bool,
    /// The service metadata value with the key `tags`. It is stored here because the member's
    /// metadata uses that key for the list of tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meta_tags: Option<String>,
    /// The checks of the machine, followed by those of the service.
    pub checks: Vec<CheckSummary>,
}

impl InstanceDetails {
    /// The key in a member's metadata. Consul reserves this prefix, so no service metadata can have
    /// it.
    pub const KEY: &str = "consul-registration";

    /// Returns whether an agent could have this name and address. Indexes and responses repeat
    /// both, so made-up ones of 16 KB would multiply the memory of their member.
    pub(super) fn has_plausible_node(&self) -> bool {
        let has_long_address =
            matches!(&self.node_address, Some(Host::Name(name)) if name.len() > NODE_LEN_MAX);
        self.node.len() <= NODE_LEN_MAX && !has_long_address
    }
}

/// The further registrations of a member that several service ids share.
///
/// The rest of the member's metadata describes the newest registration, with the tags of all of
/// them. That is what `http_sd` shows.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SharedMember {
    /// The tags of the newest registration alone.
    pub own_tags: Value,
    /// The metadata that each other registration would have as a member of its own.
    pub others: Vec<Value>,
    /// The same for the critical registrations of a member that has a healthy one. They are apart,
    /// because an agent of 0.6.0 takes all others for healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub critical: Vec<Value>,
}

impl SharedMember {
    /// The key in a member's metadata.
    pub const KEY: &str = "consul-shared";
}

/// The weights of an instance while all its checks pass, and while one has a warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Weights {
    pub passing: u16,
    pub warning: u16,
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

/// A further address of an instance, which can be any text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaggedAddress {
    pub address: String,
    pub port: u16,
}

/// A check without its output, which would cost a write to the registry whenever it changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckSummary {
    pub id: String,
    pub name: String,
    /// Consul's name for the type of the check, such as `ttl`.
    pub kind: String,
    pub status: HealthStatus,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub notes: String,
    /// True for a check of the whole machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_node: bool,
}

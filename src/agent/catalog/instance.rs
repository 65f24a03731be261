//! Decodes a member of a group into instances of a service, as Consul's API shows them.
//!
//! A member can stand for any number of instances:
//!
//! - `alice` is not an address, and stands for none.
//! - `10.0.0.5:80` with arbitrary metadata, as from `quorate run`, stands for one.
//! - A member that an agent has published has [`InstanceDetails`] in its metadata. Only such a
//!   member may have the port 0, which means that the service has no port.
//! - If several service ids were registered with the same name, address and port, their member also
//!   has a [`SharedMember`], and stands for one instance for each id.
//!
//! Anybody who may write a group chooses its metadata, so malformed parts are ignored.

use std::collections::BTreeMap;
use std::net::IpAddr;

use quorate_api::host::split_address;
use quorate_api::{Entry, Group, Member, Meta};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::details::{InstanceDetails, SharedMember, Weights};
use super::host::Host;
use crate::health::HealthStatus;

/// The standing of a member in `cp`. Its instances are critical unless it is `Shown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Standing {
    Shown,
    /// It has joined as hidden, because all its instances fail their checks.
    Hidden,
    /// Its lease has expired, because its agent or its machine is dead.
    Lingering,
}

impl Standing {
    pub(super) fn of(entry: &Entry) -> Self {
        match (entry.lingering, entry.hidden) {
            (true, _) => Self::Lingering,
            (false, true) => Self::Hidden,
            (false, false) => Self::Shown,
        }
    }
}

/// One instance of a service. This decoded form exists only briefly, for example while a response
/// is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    /// The group, whose case may differ from the name that a client has asked for.
    pub service: Group,
    pub member: Member,
    pub host: Host,
    /// 0 for a registration without a port.
    pub port: u16,
    /// The strings in the metadata's list `tags`.
    pub tags: Vec<String>,
    /// The values of the metadata that are strings.
    pub meta: BTreeMap<String, String>,
    /// Present if the instance was registered with an agent.
    pub details: Option<Box<InstanceDetails>>,
    pub standing: Standing,
}

impl Instance {
    /// Returns the instances that a member stands for, in the order of their ids.
    pub fn expand(service: &Group, member: &Member, meta: &Meta) -> Vec<Self> {
        // The metadata of members that are not addresses, as in presence, is never parsed.
        if !member.as_str().ends_with(":0") && split_address(member.as_str()).is_none() {
            return Vec::new();
        }

        let mut meta = serde_json::from_str::<Value>(meta.as_str()).unwrap_or_default();
        let Some(SharedMember { own_tags, others, critical }) =
            read_field(&meta, SharedMember::KEY)
        else {
            return Vec::from_iter(Self::parse(service, member, meta));
        };

        // A shared member describes its newest instance, but with the tags of all instances.
        meta["tags"] = own_tags;
        let Some(newest) = Self::parse(service, member, meta) else { return Vec::new() };

        // One agent publishes all ids of a member. Without this rule, a few bytes of metadata could
        // stand for a whole instance, or for a whole node in the copy's index of machines.
        let mut instances = Vec::new();
        for other_meta in others.into_iter().chain(critical) {
            if let Some(other) = Self::parse(service, member, other_meta)
                && other.details.is_some()
                && other.agent() == newest.agent()
            {
                instances.push(other);
            }
        }

        instances.push(newest);
        instances.sort_by(|left, right| left.id().cmp(right.id()));
        instances
    }

    /// Reads the metadata of a single instance. Returns `None` if the member is not an address.
    pub fn parse(service: &Group, member: &Member, meta: Value) -> Option<Self> {
        let details = read_field::<Box<InstanceDetails>>(&meta, InstanceDetails::KEY)
            .filter(|details| details.has_plausible_node());
        let (host, port) = match member.as_str().strip_suffix(":0") {
            Some(host) if details.is_some() => (host.parse().ok()?, 0),
            _ => Host::with_port(member.as_str())?,
        };

        let tags = match meta["tags"].as_array() {
            Some(tags) => tags.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            None => Vec::new(),
        };

        // The service's own value for the key `tags` had to make way for the list of tags.
        let mut meta = string_fields(meta);
        if let Some(details) = &details
            && let Some(text) = &details.meta_tags
        {
            meta.insert("tags".to_owned(), text.clone());
        }

        Some(Self {
            service: service.clone(),
            member: member.clone(),
            host,
            port,
            tags,
            meta,
            details,
            standing: Standing::Shown,
        })
    }

    /// Returns the id that the instance was registered with, or else its member.
    pub fn id(&self) -> &str {
        match &self.details {
            Some(details) => &details.id,
            None => self.member.as_str(),
        }
    }

    /// Returns the name and the address of the agent that the instance was registered with.
    fn agent(&self) -> Option<(&str, Option<&Host>)> {
        self.details.as_ref().map(|details| (details.node.as_str(), details.node_address.as_ref()))
    }

    /// Returns the name of the agent that the instance was registered with, or else its host.
    pub fn node_name(&self) -> String {
        match &self.details {
            Some(details) => details.node.clone(),
            None => self.host.to_string(),
        }
    }

    /// Returns the address that the instance's agent advertises, or else its host.
    pub fn node_address(&self) -> &Host {
        let advertised = self.details.as_ref().and_then(|details| details.node_address.as_ref());
        advertised.unwrap_or(&self.host)
    }

    /// Returns the address that a dual-stack instance has registered for its other IP version.
    pub(super) fn second_ip(&self) -> Option<IpAddr> {
        let Host::Ip(ip) = self.host else { return None };
        let tag = if ip.is_ipv4() { "lan_ipv6" } else { "lan_ipv4" };
        self.details.as_ref()?.tagged_addresses.get(tag)?.address.parse().ok()
    }

    /// Returns the worst status of the checks in the metadata.
    pub fn worst_check(&self) -> HealthStatus {
        let checks = self.details.iter().flat_map(|details| &details.checks);
        checks.map(|check| check.status).max().unwrap_or(HealthStatus::Passing)
    }

    pub fn is_passing(&self) -> bool {
        self.standing == Standing::Shown && self.worst_check() == HealthStatus::Passing
    }

    pub fn weights(&self) -> Weights {
        self.details.as_ref().map(|details| details.weights).unwrap_or_default()
    }

    /// Returns the weight for the instance's SRV record.
    pub fn weight(&self) -> u16 {
        if self.is_passing() { self.weights().passing } else { self.weights().warning }
    }
}

/// Decodes one field of the metadata. Returns `None` if the field is missing or malformed.
fn read_field<T: DeserializeOwned>(meta: &Value, key: &str) -> Option<T> {
    T::deserialize(meta.get(key)?).ok()
}

/// Returns the fields of the metadata whose values are strings.
fn string_fields(meta: Value) -> BTreeMap<String, String> {
    let mut strings = BTreeMap::new();
    if let Value::Object(fields) = meta {
        for (key, value) in fields {
            if let Value::String(text) = value {
                strings.insert(key, text);
            }
        }
    }
    strings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn any_metadata_gives_only_the_instances_that_it_fully_describes() {
        let registered = |id| {
            json!({ InstanceDetails::KEY: {
                "id": id, "node": "n", "has_address": true, "checks": [],
                "weights": Weights::default(), "of_a_later_release": 1,
            }})
        };
        let mut shared = registered("b");
        let mut foreign = registered("c");
        foreign[InstanceDetails::KEY]["node"] = "another".into();
        let others = json!([registered("a"), foreign, {}, 7]);
        shared[SharedMember::KEY] = json!({"own_tags": 7, "others": others});

        for (member, meta, expected) in [
            ("alice", registered("a"), &[][..]),
            ("[::1]:80", json!({"tags": [1, {}]}), &["[::1]:80"]),
            ("host:80", json!({InstanceDetails::KEY: 7, SharedMember::KEY: []}), &["host:80"]),
            ("host:0", json!({}), &[]),
            ("host:0", registered("a"), &["a"]),
            ("host:80", shared, &["a", "b"]),
        ] {
            let meta = meta.to_string().parse().unwrap();
            let found = Instance::expand(&"web".parse().unwrap(), &member.parse().unwrap(), &meta);
            assert_eq!(Vec::from_iter(found.iter().map(Instance::id)), expected, "{member}");
        }
    }

    #[test]
    fn g6_a_node_that_is_too_long_for_dns_or_not_the_newest_ones_is_ignored() {
        let registered = |id: &str, node: &str, address: &str| {
            json!({ InstanceDetails::KEY: {
                "id": id, "node": node, "node_address": address, "has_address": true,
                "checks": [], "weights": Weights::default(),
            }})
        };
        let mut shared = registered("a", "n", "10.0.0.1");
        let others = [registered("b", "n", "10.0.0.2")];
        shared[SharedMember::KEY] = json!({ "own_tags": [], "others": others });

        for (meta, expected) in [
            (registered("a", &"n".repeat(255), "host"), "a"),
            (registered("a", &"n".repeat(256), "host"), "host:80"),
            (registered("a", "n", &["host"; 60].join(".")), "host:80"),
            (shared, "a"),
        ] {
            let meta = meta.to_string().parse().unwrap();
            let member = "host:80".parse().unwrap();
            let found = Instance::expand(&"web".parse().unwrap(), &member, &meta);
            assert_eq!(Vec::from_iter(found.iter().map(Instance::id)), [expected], "{meta:?}");
        }
    }
}

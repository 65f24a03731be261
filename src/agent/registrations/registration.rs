//! One registration, and the member that represents it in the registry (protocol G6).
//!
//! A *registration* is a service with its checks, or one check of the whole machine (in Consul's
//! terms, of the *node*). The service `web` at 10.0.0.5 with port 80 is published as the member
//! `10.0.0.5:80` of the group `web`. Everything else, such as its id, its tags and its checks, goes
//! into the member's metadata.
//!
//! Several service ids can have the same name, address and port. Each id is then one *instance*,
//! and all of them share one member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::{Group, IdentError, META_LEN_MAX, Member, Meta};
use quorate_client::AccessToken;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use super::check::{CheckKind, DefinitionSource, LocalCheck, OUTPUT_LEN_MAX};
use crate::catalog::{
    CheckSummary, Host, Instance, InstanceDetails, SharedMember, TaggedAddress, Weights,
};
use crate::config::Config;
use crate::health::HealthStatus;

/// The memory of a registration apart from its text, with room for a maintenance check.
const REGISTRATION_BYTES: usize = 6 * 1024;
/// The memory of a probe's task and connection.
const PROBE_BYTES: usize = 32 * 1024;
/// The memory for each byte of a definition, which is parsed, published and saved.
const TEXT_FACTOR: usize = 16;

/// A member with its group. Several service ids can share one.
pub(crate) type MemberKey = (Group, Member);

/// A service as its client has defined it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceDefinition {
    pub id: String,
    pub name: Group,
    pub host: Host,
    /// False if the client gave no address, so that `host` is the one that the agent advertises.
    pub has_address: bool,
    /// 0 if the service has no port.
    pub port: u16,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    pub weights: Weights,
    pub enable_tag_override: bool,
    #[serde(default)]
    pub source: DefinitionSource,
}

impl ServiceDefinition {
    /// Returns the group and the member of the service. Fails if its address is not a valid member.
    pub(super) fn key(&self) -> Result<MemberKey, IdentError> {
        let member = match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).to_string(),
            Host::Name(name) => format!("{name}:{}", self.port),
        };
        Ok((self.name.clone(), member.parse()?))
    }

    /// Returns the instance's metadata. Tags and service metadata use the same layout as
    /// `quorate run --meta`, so `http_sd` and our clients need to know nothing about registrations.
    pub(super) fn instance_meta(&self, config: &Config, checks: Vec<CheckSummary>) -> Value {
        let mut meta = json!(self.meta);
        meta["tags"] = json!(self.tags);
        meta[InstanceDetails::KEY] = json!(InstanceDetails {
            id: self.id.clone(),
            node: config.node_name.clone(),
            node_address: config.advertise.get(),
            has_address: self.has_address,
            weights: self.weights,
            tagged_addresses: self.tagged_addresses.clone(),
            enable_tag_override: self.enable_tag_override,
            meta_tags: self.meta.get("tags").cloned(),
            checks,
        });
        meta
    }

    /// Returns the service as the catalog would have it.
    pub fn instance(&self, config: &Config, checks: Vec<CheckSummary>) -> Option<Instance> {
        let (group, member) = self.key().ok()?;
        Instance::parse(&group, &member, self.instance_meta(config, checks))
    }
}

/// A service with its checks, or one check of the whole machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LocalRegistration {
    /// `None` for a check of the machine, which is then the only item in `checks`.
    pub service: Option<Arc<ServiceDefinition>>,
    pub checks: Vec<LocalCheck>,
    /// The access token that made the registration, and with which the service is published.
    #[serde(
        rename = "access_token",
        serialize_with = "write_token",
        deserialize_with = "read_token"
    )]
    pub(super) token: AccessToken,
    /// True until a server has confirmed that the access token may write the scope.
    pub(super) is_provisional: bool,
    /// True while the servers reject the access token.
    #[serde(default)]
    pub is_suspended: bool,
    /// The estimated memory in bytes, as of the last [`LocalRegistration::update_cost`].
    #[serde(skip)]
    pub(super) cost: usize,
}

impl LocalRegistration {
    pub fn service_id(&self) -> Option<&str> {
        self.service.as_ref().map(|service| service.id.as_str())
    }

    /// Returns the group and the member of the service, if there is a service with a valid member.
    pub(super) fn key(&self) -> Option<MemberKey> {
        self.service.as_ref()?.key().ok()
    }

    /// Returns the group that a client needs permission for, or an empty text for the machine.
    pub(super) fn scope(&self) -> &str {
        self.service.as_ref().map_or("", |service| service.name.as_str())
    }

    /// Returns the id of the service, or of the machine's check, for messages.
    pub(super) fn label(&self) -> &str {
        self.service_id().or(self.checks.first().map(LocalCheck::id)).unwrap_or_default()
    }

    pub(super) fn check(&self, id: &str) -> Option<&LocalCheck> {
        self.checks.iter().find(|check| check.id() == id)
    }

    /// Returns whether the registration is probed and published.
    pub(super) fn is_active(&self) -> bool {
        !self.is_provisional && (!self.is_suspended || !self.needs_token())
    }

    /// Returns whether the registration depends on its access token. Only a machine's check from a
    /// file does not. Such a check is published with the access tokens of the services, so its own
    /// access token only decides who may change it without a server.
    pub(super) fn needs_token(&self) -> bool {
        self.service.is_some()
            || self.checks.iter().any(|check| check.definition.source == DefinitionSource::Request)
    }

    pub(super) fn is_critical(&self) -> bool {
        self.checks.iter().any(|check| check.status == HealthStatus::Critical)
    }

    /// Returns whether both are registrations of the same service or of the same machine check.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.service.is_some() == other.service.is_some() && self.label() == other.label()
    }

    /// Returns whether both have the same service id, or a check id in common.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.is_same(other) || self.checks.iter().any(|check| other.check(check.id()).is_some())
    }

    /// Adds a check. A check with the same id is replaced.
    pub(super) fn add_check(&mut self, check: LocalCheck) {
        match self.checks.iter_mut().find(|old| old.id() == check.id()) {
            Some(old) => *old = check,
            None => self.checks.push(check),
        }
    }

    /// Estimates the memory that the registration needs, in bytes.
    pub(super) fn update_cost(&mut self) {
        self.cost = match &self.service {
            Some(service) => REGISTRATION_BYTES + text_cost(service),
            None => 0,
        };

        for check in &self.checks {
            self.cost += match check.definition.kind {
                CheckKind::Ttl(_) => text_cost(&check.definition) + OUTPUT_LEN_MAX,
                CheckKind::Probe { .. } => text_cost(&check.definition) + PROBE_BYTES,
                // An operator must be able to drain a service of an agent that is full.
                CheckKind::Maintenance => 0,
            };
        }
    }
}

fn text_cost(definition: &impl Serialize) -> usize {
    TEXT_FACTOR * json!(definition).to_string().len()
}

/// The services that share one member.
#[derive(Default)]
pub(super) struct MemberServices {
    /// The access token of the newest service.
    pub token: AccessToken,
    /// The metadata of each service, oldest first.
    pub instances: Vec<Value>,
}

/// Groups services, which are given oldest first, by their member, with the metadata that they have
/// while they are healthy. `machine_rows` are the checks of the machine.
pub(super) fn group_by_member<'a>(
    config: &Config,
    rows: impl Iterator<Item = &'a LocalRegistration>,
    machine_rows: &[&LocalRegistration],
    is_selected: impl Fn(&MemberKey) -> bool,
) -> BTreeMap<MemberKey, MemberServices> {
    // The word "critical" is longer than the other statuses, so a full member would seem too large
    // as soon as its checks failed.
    group_with_checks(config, rows, is_selected, |row| {
        let mut checks = summaries(row, machine_rows, |check| !check.is_maintenance());
        for check in &mut checks {
            check.status = check.status.min(HealthStatus::Warning);
        }
        checks
    })
}

/// Groups services like [`group_by_member`], with the checks that a function returns.
pub(super) fn group_with_checks<'a>(
    config: &Config,
    rows: impl Iterator<Item = &'a LocalRegistration>,
    is_selected: impl Fn(&MemberKey) -> bool,
    checks: impl Fn(&LocalRegistration) -> Vec<CheckSummary>,
) -> BTreeMap<MemberKey, MemberServices> {
    let mut members = BTreeMap::<_, MemberServices>::new();
    for row in rows {
        let (Some(service), Some(key)) = (&row.service, row.key()) else { continue };
        if is_selected(&key) {
            let member = members.entry(key).or_default();
            member.token.clone_from(&row.token);
            member.instances.push(service.instance_meta(config, checks(row)));
        }
    }
    members
}

/// Returns the selected checks of the machine, followed by those of a service.
pub(super) fn summaries(
    service_row: &LocalRegistration,
    machine_rows: &[&LocalRegistration],
    is_selected: impl Fn(&LocalCheck) -> bool,
) -> Vec<CheckSummary> {
    let mut summaries = Vec::new();
    for row in machine_rows.iter().chain([&service_row]) {
        let is_of_node = row.service.is_none();
        for check in &row.checks {
            if is_selected(check) {
                summaries.push(check.summary(is_of_node));
            }
        }
    }
    summaries
}

/// Combines the metadata of a member's instances, oldest first. [`Instance::expand`] reverses this.
/// Fails if the result is too large for the registry.
pub(super) fn member_meta(instances: Vec<Value>) -> Result<Meta, IdentError> {
    mixed_member_meta(instances, Vec::new())
}

/// Works like [`member_meta`] for a member that has both healthy and critical instances.
pub(super) fn mixed_member_meta(
    mut instances: Vec<Value>,
    critical: Vec<Value>,
) -> Result<Meta, IdentError> {
    let tags = instances.iter().filter_map(|meta| meta["tags"].as_array()).flatten();
    let all_tags = json!(BTreeSet::from_iter(tags.filter_map(Value::as_str)));

    // A reader that does not know shared members sees the newest instance, with the tags of all.
    let mut newest = instances.pop().expect("a member has an instance");
    if !instances.is_empty() || !critical.is_empty() {
        let own_tags = std::mem::replace(&mut newest["tags"], all_tags);
        newest[SharedMember::KEY] = json!(SharedMember { own_tags, others: instances, critical });
    }
    Meta::parse_up_to(&newest.to_string(), META_LEN_MAX)
}

/// Writes an access token in plain text, for the registrations file.
pub(super) fn write_token<S: Serializer>(
    token: &AccessToken,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    token.expose().serialize(serializer)
}

pub(super) fn read_token<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<AccessToken, D::Error> {
    match Option::<String>::deserialize(deserializer)? {
        Some(text) => AccessToken::new(&text).map_err(serde::de::Error::custom),
        None => Ok(AccessToken::default()),
    }
}

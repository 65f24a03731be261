//! A member of a group, in the compact form in which the agent's copy of the registry keeps it.
//!
//! A member is an address with metadata. It usually stands for one [`Instance`] of a service, but
//! for several if an agent has registered several service ids with the same name, address and port.

use std::borrow::Cow;
use std::net::IpAddr;

use quorate_api::{Group, Member, Meta};

use super::host::Host;
use super::instance::{Instance, Standing};
use super::tags::TagSet;
use crate::health::HealthStatus;

/// A member with at least one instance.
///
/// Anybody who may write one group chooses its metadata, and decoded JSON can take twenty times the
/// memory of its text. So the metadata stays encoded, in the allocation that the watch has anyway.
/// The other fields have what DNS and filters need, and together are about as large as the text at
/// most. An HTTP response decodes one member at a time.
#[derive(Clone, Debug)]
pub(crate) struct CatalogMember {
    /// The group, whose case may differ from the name that a client has asked for.
    pub service: Group,
    pub member: Member,
    pub host: Host,
    /// 0 for a registration without a port.
    pub port: u16,
    /// Present if the member was registered with an agent.
    pub node: Option<Box<AgentNode>>,
    pub standing: Standing,
    pub(super) meta: Meta,
    /// One summary for each of [`CatalogMember::instances`], in the same order.
    summaries: Box<[InstanceSummary]>,
}

/// The agent that has published a member.
#[derive(Clone, Debug)]
pub(crate) struct AgentNode {
    pub name: String,
    pub address: Option<Host>,
}

/// The facts about one instance that a query can use without decoding the metadata.
#[derive(Clone, Debug)]
pub(crate) struct InstanceSummary {
    pub tags: TagSet,
    /// The address of a dual-stack instance in the other IP version.
    pub second_ip: Option<IpAddr>,
    /// The weight in SRV records.
    pub weight: u16,
    is_critical: bool,
}

impl InstanceSummary {
    /// Returns whether the instance has all these tags, and none of its checks is critical.
    pub fn serves(&self, tags: &[&str]) -> bool {
        !self.is_critical && self.tags.contains_all(tags)
    }
}

impl CatalogMember {
    /// Returns None if the member stands for no instance.
    pub(super) fn new(
        service: &Group,
        member: &Member,
        meta: &Meta,
        standing: Standing,
    ) -> Option<Self> {
        let instances = Instance::expand(service, member, meta);
        let summaries = instances.iter().map(|instance| InstanceSummary {
            tags: TagSet::new(&instance.tags),
            second_ip: instance.second_ip(),
            weight: instance.weight(),
            is_critical: instance.worst_check() == HealthStatus::Critical,
        });
        let summaries = summaries.collect();

        // All instances of a member have the same address and node.
        let Instance { service, member, host, port, details, .. } = instances.into_iter().next()?;
        let node = details.map(|details| {
            Box::new(AgentNode { name: details.node, address: details.node_address })
        });
        Some(Self { service, member, host, port, node, standing, meta: meta.clone(), summaries })
    }

    /// Decodes all instances, in the order of their ids.
    pub fn instances(&self) -> Vec<Instance> {
        self.expand(&self.meta)
    }

    fn expand(&self, meta: &Meta) -> Vec<Instance> {
        let mut instances = Instance::expand(&self.service, &self.member, meta);
        instances.iter_mut().for_each(|instance| instance.standing = self.standing);
        instances
    }

    /// Decodes the instances that have all these tags.
    pub fn instances_with(&self, tags: &[&str]) -> impl Iterator<Item = Instance> {
        let pairs = self.instances().into_iter().zip(&self.summaries);
        pairs.filter(|(_, summary)| summary.tags.contains_all(tags)).map(|(instance, _)| instance)
    }

    pub fn summaries(&self) -> &[InstanceSummary] {
        &self.summaries
    }

    /// Returns whether one instance has all these tags.
    pub fn has_tags(&self, tags: &[&str]) -> bool {
        tags.is_empty() || self.summaries.iter().any(|summary| summary.tags.contains_all(tags))
    }

    /// Returns whether one instance has all these tags, and is not critical.
    pub fn serves(&self, tags: &[&str]) -> bool {
        self.standing == Standing::Shown && self.summaries.iter().any(|it| it.serves(tags))
    }

    /// Returns whether the catalog would show the same with this metadata and standing.
    pub fn is_described_by(&self, meta: &Meta, standing: Standing) -> bool {
        self.standing == standing && (self.meta == *meta || self.instances() == self.expand(meta))
    }

    /// Returns the name of the member's agent, or else its host.
    pub fn node_name(&self) -> Cow<'_, str> {
        match &self.node {
            Some(node) => Cow::Borrowed(&node.name),
            None => Cow::Owned(self.host.to_string()),
        }
    }

    /// Returns the address that the member's agent advertises, or else its host.
    pub fn node_address(&self) -> &Host {
        self.node.as_ref().and_then(|node| node.address.as_ref()).unwrap_or(&self.host)
    }
}

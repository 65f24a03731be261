//! Nodes, services and checks as JSON. Every field that Consul sends is present, with a neutral
//! value where Quorate has none, because strict clients fail on a missing one.

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use crate::catalog::{CheckSummary, Host, Instance};
use crate::health::HealthStatus;

/// The index of things whose changes the agent does not track.
pub(super) const NEUTRAL_INDEX: u64 = 1;
const NODE_CHECK_ID: &str = "serfHealth";

/// The facts that all entries of one response share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shapes<'a> {
    pub datacenter: &'a str,
    pub index: u64,
}

impl Shapes<'_> {
    pub fn node(self, name: &str, address: &Host) -> Value {
        let tags = ["lan", "wan"].iter().chain(family_tags(address));
        json!({
            "ID": name,
            "Node": name,
            "Address": address,
            "Datacenter": self.datacenter,
            "TaggedAddresses": tags.map(|tag| (*tag, address.to_string())).collect::<Value>(),
            "Meta": {},
            "CreateIndex": NEUTRAL_INDEX,
            "ModifyIndex": NEUTRAL_INDEX,
        })
    }

    /// Returns a service as the catalog has it.
    pub fn service(self, instance: &Instance) -> Value {
        let mut service = agent_service(instance);
        service["Proxy"] = json!({ "MeshGateway": {}, "Expose": {} });
        service["Connect"] = json!({});
        service["CreateIndex"] = NEUTRAL_INDEX.into();
        service["ModifyIndex"] = self.index.into();
        service
    }

    /// Returns the fields of a node and of its service in one flat object.
    pub fn catalog_entry(self, instance: &Instance) -> Value {
        let mut entry = Map::new();
        for (field, value) in fields(self.node(&instance.node_name(), instance.node_address())) {
            entry.insert(if field == "Meta" { "NodeMeta".to_owned() } else { field }, value);
        }
        for (field, value) in fields(self.service(instance)) {
            let field = match field.as_str() {
                "Service" => "ServiceName".to_owned(),
                "CreateIndex" | "ModifyIndex" => field,
                _ => format!("Service{field}"),
            };
            entry.insert(field, value);
        }
        entry.insert("ServiceKind".to_owned(), "".into());
        entry.into()
    }

    pub fn health_entry(self, instance: &Instance) -> Value {
        let node = instance.node_name();
        json!({
            "Node": self.node(&node, instance.node_address()),
            "Service": self.service(instance),
            "Checks": checks_of(instance)
                .iter()
                .map(|it| self.check(&node, it, Some(instance)))
                .collect::<Value>(),
        })
    }

    pub fn check(self, node: &str, check: &CheckSummary, instance: Option<&Instance>) -> Value {
        let instance = if check.is_of_node { None } else { instance };
        json!({
            "Node": node,
            "CheckID": check.id,
            "Name": check.name,
            "Status": check.status,
            "Notes": check.notes,
            "Output": if check.id == NODE_CHECK_ID { "Agent alive and reachable" } else { "" },
            "ServiceID": instance.map_or("", |instance| instance.id()),
            "ServiceName": instance.map_or("", |instance| instance.service.as_str()),
            "ServiceTags": instance.map_or(&[][..], |instance| &instance.tags),
            "Type": check.kind,
            "Definition": {},
            "CreateIndex": NEUTRAL_INDEX.min(self.index),
            "ModifyIndex": self.index,
        })
    }
}

/// Returns a service as its own agent shows it.
pub(super) fn agent_service(instance: &Instance) -> Value {
    let details = instance.details.as_deref();
    let address = details.is_none_or(|details| details.has_address).then_some(&instance.host);
    let mut tagged = Map::new();
    for tag in address.map(family_tags).unwrap_or_default() {
        tagged.insert((*tag).to_owned(), json!({ "Address": address, "Port": instance.port }));
    }
    for (tag, given) in details.iter().flat_map(|details| &details.tagged_addresses) {
        tagged.insert(tag.clone(), json!({ "Address": given.address, "Port": given.port }));
    }

    let mut shown = json!({
        "ID": instance.id(),
        "Service": instance.service,
        "Tags": instance.tags,
        "Address": address.map(Host::to_string).unwrap_or_default(),
        "Port": instance.port,
        "Meta": instance.meta,
        "Weights": { "Passing": instance.weights().passing, "Warning": instance.weights().warning },
        "EnableTagOverride": details.is_some_and(|details| details.enable_tag_override),
    });
    if !tagged.is_empty() {
        shown["TaggedAddresses"] = tagged.into();
    }
    shown
}

/// Returns the checks of an instance and of its node. A member that no agent has registered has one
/// check, which passes for as long as it is a member.
pub(super) fn checks_of(instance: &Instance) -> Vec<CheckSummary> {
    match &instance.details {
        Some(details) => [node_check()].into_iter().chain(details.checks.iter().cloned()).collect(),
        None => vec![CheckSummary {
            id: format!("service:{}:{}", instance.service, instance.member),
            name: "Member of its group".to_owned(),
            is_of_node: false,
            ..node_check()
        }],
    }
}

/// Returns the check that stands for the lease of a node's agent.
pub(super) fn node_check() -> CheckSummary {
    CheckSummary {
        id: NODE_CHECK_ID.to_owned(),
        name: "Serf Health Status".to_owned(),
        kind: String::new(),
        status: HealthStatus::Passing,
        notes: String::new(),
        is_of_node: true,
    }
}

/// Returns the tags under which Consul repeats an IP address.
fn family_tags(host: &Host) -> &'static [&'static str] {
    match host {
        Host::Ip(IpAddr::V4(_)) => &["lan_ipv4", "wan_ipv4"],
        Host::Ip(IpAddr::V6(_)) => &["lan_ipv6", "wan_ipv6"],
        Host::Name(_) => &[],
    }
}

fn fields(object: Value) -> Map<String, Value> {
    let Value::Object(fields) = object else { unreachable!("nodes and services are objects") };
    fields
}

//! Renders nodes, services and checks in the shapes of Consul's JSON.
//!
//! A *node* is a machine, and an *instance* is one registration of a service on a node. Every field
//! that Consul sends is present, with an empty value where Quorate has none, because strict
//! clients fail on a missing field.

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use crate::catalog::{CheckSummary, Host, Instance, Standing};
use crate::health::HealthStatus;

/// The empty index, of things whose changes the agent does not track.
pub(super) const NO_INDEX: u64 = 0;
/// The id of the check by which Consul reports that a node's agent is alive.
pub(super) const NODE_CHECK_ID: &str = "serfHealth";

/// The facts that all entries of one response share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shapes<'a> {
    pub datacenter: &'a str,
    /// The index of the response, which is also the `ModifyIndex` of its services and checks.
    pub index: u64,
}

impl Shapes<'_> {
    pub fn node(self, name: &str, address: &Host) -> Value {
        let tags = ["lan", "wan"].iter().chain(family_tags(address));
        let tagged_addresses: Value = tags.map(|tag| (*tag, address.to_string())).collect();
        json!({
            "ID": name,
            "Node": name,
            "Address": address,
            "Datacenter": self.datacenter,
            "TaggedAddresses": tagged_addresses,
            "Meta": {},
            "CreateIndex": NO_INDEX,
            "ModifyIndex": NO_INDEX,
        })
    }

    /// Returns a service as the catalog has it.
    pub fn service(self, instance: &Instance) -> Value {
        let mut service = agent_service(instance);
        service["Proxy"] = json!({ "MeshGateway": {}, "Expose": {} });
        service["Connect"] = json!({});
        service["CreateIndex"] = NO_INDEX.into();
        service["ModifyIndex"] = self.index.into();
        service
    }

    /// Returns an entry of `catalog/service`, which has the fields of a node and of its service in
    /// one flat object. Most fields of the service get a prefix: `Port` becomes `ServicePort`.
    pub fn catalog_entry(self, instance: &Instance) -> Value {
        let mut entry = Map::new();
        let node = self.node(&instance.node_name(), instance.node_address());
        for (field, value) in into_fields(node) {
            entry.insert(if field == "Meta" { "NodeMeta".to_owned() } else { field }, value);
        }

        for (field, value) in into_fields(self.service(instance)) {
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

    /// Returns an entry of `health/service`, which has a node, its service and the checks of both.
    pub fn health_entry(self, instance: &Instance) -> Value {
        let node = instance.node_name();
        let checks: Value = checks_of(instance)
            .iter()
            .map(|check| self.check(&node, check, Some(instance)))
            .collect();
        json!({
            "Node": self.node(&node, instance.node_address()),
            "Service": self.service(instance),
            "Checks": checks,
        })
    }

    /// Returns a check. A check of the whole node names no service, even if `instance` is given.
    pub fn check(self, node: &str, check: &CheckSummary, instance: Option<&Instance>) -> Value {
        let instance = if check.is_of_node { None } else { instance };
        let output = match (check.id.as_str(), check.status) {
            (NODE_CHECK_ID, HealthStatus::Passing) => "Agent alive and reachable",
            (NODE_CHECK_ID, _) => "Agent not live or unreachable, or its access token rejected",
            _ => "",
        };
        json!({
            "Node": node,
            "CheckID": check.id,
            "Name": check.name,
            "Status": check.status,
            "Notes": check.notes,
            "Output": output,
            "ServiceID": instance.map_or("", |instance| instance.id()),
            "ServiceName": instance.map_or("", |instance| instance.service.as_str()),
            "ServiceTags": instance.map_or(&[][..], |instance| &instance.tags),
            "Type": check.kind,
            "Definition": {},
            "CreateIndex": NO_INDEX,
            "ModifyIndex": self.index,
        })
    }
}

/// Returns a service as its own agent shows it.
pub(super) fn agent_service(instance: &Instance) -> Value {
    let details = instance.details.as_deref();

    // As in Consul, a service that was registered without an address is shown without one. Clients
    // then use the address of its node.
    let has_address = details.is_none_or(|details| details.has_address);
    let address = if has_address { Some(&instance.host) } else { None };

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

    let tagged = tagged_addresses(instance, address);
    if !tagged.is_empty() {
        shown["TaggedAddresses"] = tagged.into();
    }
    shown
}

/// Returns the addresses of an instance by their tags. The tags that the service was registered
/// with replace the default ones.
fn tagged_addresses(instance: &Instance, address: Option<&Host>) -> Map<String, Value> {
    let mut tagged = Map::new();
    if let Some(address) = address {
        for &tag in family_tags(address) {
            tagged.insert(tag.to_owned(), json!({ "Address": address, "Port": instance.port }));
        }
    }

    if let Some(details) = &instance.details {
        for (tag, given) in &details.tagged_addresses {
            tagged.insert(tag.clone(), json!({ "Address": given.address, "Port": given.port }));
        }
    }
    tagged
}

/// Returns the checks of an instance and of its node. A member that no agent has registered has one
/// check, which passes for as long as it is shown.
pub(super) fn checks_of(instance: &Instance) -> Vec<CheckSummary> {
    let status =
        |is_critical| if is_critical { HealthStatus::Critical } else { HealthStatus::Passing };
    let membership = || CheckSummary {
        id: format!("service:{}:{}", instance.service, instance.member),
        name: "Member of its group".to_owned(),
        status: status(instance.standing != Standing::Shown),
        is_of_node: false,
        ..node_check()
    };
    let Some(details) = &instance.details else { return vec![membership()] };

    let status = status(instance.standing == Standing::Lingering);
    let mut checks = vec![CheckSummary { status, ..node_check() }];
    checks.extend(details.checks.iter().cloned());

    // A member that is nearly full has no room for the true status of its checks.
    if instance.standing == Standing::Hidden && instance.worst_check() != HealthStatus::Critical {
        checks.push(membership());
    }
    checks
}

/// Returns the check that stands for the lease of a node's agent, as it is while that lease lives.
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

fn into_fields(object: Value) -> Map<String, Value> {
    let Value::Object(fields) = object else { unreachable!("nodes and services are objects") };
    fields
}

//! Writes the JSON of a response to a catalog query, from the members that the query has collected.
//!
//! A *member* is an address in a group. It stands for one or more *instances* of a service, and
//! belongs to a *node*, which is the agent that has registered it, or else its host. Decoded
//! instances take much more memory than their members, so each member is decoded only while it is
//! being written.
//!
//! Machines that were cloned from one image share a node name, and Traefik keeps only one instance
//! for each node name and service id. A response therefore names such machines by their addresses.
//!
//! The lists of checks take the critical instances of this machine from the agent's registrations,
//! because in `ap` those have left their groups.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

use super::api::ConsulApi;
use super::body::{JsonWriter, LazyArray, LazyObject, ResponseBody, TooLong};
use super::catalog_query::{CatalogQuery, Listing};
use super::shapes::{Shapes, checks_of, node_check};
use crate::catalog::{CatalogMember, CheckSummary, Host, Instance, Standing, TagSet};
use crate::config::Config;
use crate::registrations::RegistrationTable;

/// The inputs of one response.
struct Renderer<'a> {
    api: &'a ConsulApi,
    query: &'a CatalogQuery<'a>,
    /// The members to show, in the order of the response.
    members: Vec<&'a CatalogMember>,
    shapes: Shapes<'a>,
    names: NodeNames<'a>,
}

/// The node names in one response. They depend only on its members, and so change with its index.
struct NodeNames<'a> {
    /// The names that agents with different addresses have.
    shared: BTreeSet<&'a str>,
    /// The address of a live agent with each name. It keeps that name if the other one is dead.
    live: BTreeMap<&'a str, Host>,
    /// The address of this machine, which keeps its name so that its programs find themselves.
    own_address: Option<Host>,
}

impl<'a> NodeNames<'a> {
    fn new(config: &'a Config, members: &'a [Arc<CatalogMember>]) -> Self {
        let own_address = config.advertise.get();
        let mut live = BTreeMap::new();
        live.extend(own_address.clone().map(|own| (config.node_name.as_str(), own)));

        let mut shared = BTreeSet::new();
        let alive = members.iter().filter(|member| member.standing != Standing::Lingering);
        for node in alive.filter_map(|member| member.node.as_deref()) {
            if let Some(address) = &node.address
                && live.entry(&node.name).or_insert_with(|| address.clone()) != address
            {
                shared.insert(node.name.as_str());
            }
        }
        Self { shared, live, own_address }
    }

    /// Returns whether a member's agent is known to be alive.
    fn is_alive(&self, member: &CatalogMember) -> bool {
        self.live.get(&*member.node_name()) == Some(member.node_address())
    }

    fn of<'m>(&self, member: &'m CatalogMember) -> Cow<'m, str> {
        let name = member.node_name();
        let address = member.node_address();
        let is_superseded = member.standing == Standing::Lingering
            && self.live.get(&*name).is_some_and(|live| live != address);
        let is_shared = self.shared.contains(&*name) && Some(address) != self.own_address.as_ref();
        if is_superseded || is_shared { Cow::Owned(address.to_string()) } else { name }
    }
}

/// The response to `catalog/node`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<S> {
    node: Value,
    services: S,
}

/// Writes the body of the response that has this index.
pub(super) fn write_body(
    api: &ConsulApi,
    query: &CatalogQuery<'_>,
    members: &[Arc<CatalogMember>],
    index: u64,
    writer: JsonWriter,
) -> Result<ResponseBody, TooLong> {
    let shapes = Shapes { datacenter: api.config.datacenter.as_str(), index };
    let names = NodeNames::new(&api.config, members);
    let members = select(&api.config, query, members, &names);
    let renderer = Renderer { api, query, members, shapes, names };

    match query.listing {
        Listing::Services => renderer.write_services(writer),
        Listing::Nodes => renderer.write_nodes(writer),
        Listing::Node(name) => renderer.write_node(name, writer),
        Listing::Instances(_) => {
            writer.array(renderer.instances().map(|instance| shapes.catalog_entry(&instance)))
        }
        Listing::Health(_) => {
            writer.array(renderer.instances().map(|instance| shapes.health_entry(&instance)))
        }
        Listing::Checks(_) => renderer.write_checks(writer, |check| !check.is_of_node),
        Listing::ChecksInState("any") | Listing::NodeChecks(_) => {
            renderer.write_checks(writer, |_| true)
        }
        Listing::ChecksInState(state) => {
            renderer.write_checks(writer, |check| check.status.as_str() == state)
        }
    }
}

/// Keeps the members of the requested node, if there is one, and moves those of the `?near` node to
/// the front.
fn select<'a>(
    config: &Config,
    query: &CatalogQuery<'_>,
    members: &'a [Arc<CatalogMember>],
    names: &NodeNames<'_>,
) -> Vec<&'a CatalogMember> {
    let mut selected = members.iter().map(Arc::as_ref).collect::<Vec<_>>();
    if let Listing::Node(node) | Listing::NodeChecks(node) = query.listing {
        selected.retain(|member| names.of(member).eq_ignore_ascii_case(node));
    }

    if let Some(near) = query.near {
        // A member that `quorate run` has added is known to be local only by its address.
        let address = if near == config.node_name { config.advertise.get() } else { None };
        selected.sort_by_cached_key(|member| {
            let is_near = names.of(member) == near || Some(&member.host) == address.as_ref();
            !is_near
        });
    }
    selected
}

/// Services and nodes.
impl Renderer<'_> {
    /// Decodes the instances that have the tags and the health that the query asks for.
    fn instances(&self) -> impl Iterator<Item = Instance> {
        let tagged = self.members.iter().flat_map(|member| {
            member.instances_with(&self.query.tags).map(|mut instance| {
                if let Some(details) = &mut instance.details {
                    details.node = self.names.of(member).into_owned();
                }

                // A live agent has lost the lease of one access token, so only its services fail.
                if instance.standing == Standing::Lingering && self.names.is_alive(member) {
                    instance.standing = Standing::Hidden;
                }
                instance
            })
        });
        tagged.filter(|instance| instance.is_passing() || !self.query.wants_passing)
    }

    /// Writes the name of each service with the tags of all its instances: `{"web": ["v1", "v2"]}`.
    fn write_services(&self, writer: JsonWriter) -> Result<ResponseBody, TooLong> {
        let mut tag_sets_by_service = BTreeMap::<&str, Vec<&TagSet>>::new();
        for member in &self.members {
            let tag_sets = member.summaries().iter().map(|summary| &summary.tags);
            tag_sets_by_service.entry(member.service.as_str()).or_default().extend(tag_sets);
        }

        // A service can have millions of tags, so they are merged while they are written.
        let tags_by_service = LazyObject(|| {
            tag_sets_by_service.iter().map(|(name, tag_sets)| {
                let all_tags = LazyArray(|| TagSet::union(tag_sets.iter().copied()));
                (name, all_tags)
            })
        });
        writer.value(&tags_by_service)
    }

    /// Writes the nodes of the members, and this machine.
    fn write_nodes(&self, writer: JsonWriter) -> Result<ResponseBody, TooLong> {
        let config = &self.api.config;
        let own_address = config.advertise.get();

        let mut address_by_name = BTreeMap::new();
        for member in &self.members {
            address_by_name.insert(self.names.of(member), member.node_address());
        }
        if let Some(address) = &own_address {
            address_by_name.insert(Cow::from(&config.node_name), address);
        }

        // The `?near` node comes first. The sort is stable, so the others stay in order of name.
        let mut nodes = Vec::from_iter(address_by_name);
        nodes.sort_by_key(|(name, _)| Some(name.as_ref()) != self.query.near);
        writer.array(nodes.into_iter().map(|(name, address)| self.shapes.node(&name, address)))
    }

    /// Writes one node with its instances, by their ids. An unknown node is `null`.
    fn write_node(&self, name: &str, writer: JsonWriter) -> Result<ResponseBody, TooLong> {
        let config = &self.api.config;
        let node = match self.members.last() {
            Some(member) => self.shapes.node(&self.names.of(member), member.node_address()),
            None if name == config.node_name => self.shapes.node(name, &config.own_address()),
            None => return writer.value(&Value::Null),
        };

        let services = LazyObject(|| {
            self.instances_with_distinct_ids()
                .map(|instance| (instance.id().to_owned(), self.shapes.service(&instance)))
        });
        writer.value(&NodeServices { node, services })
    }

    /// Decodes all instances, last first. Instances of different services can have the same id, and
    /// only the last of those is returned.
    fn instances_with_distinct_ids(&self) -> impl Iterator<Item = Instance> {
        let mut seen_ids = BTreeSet::new();
        let last_first = self.members.iter().flat_map(|member| member.instances()).rev();
        last_first.filter(move |instance| seen_ids.insert(instance.id().to_owned()))
    }
}

/// Checks.
impl Renderer<'_> {
    /// Writes the wanted checks of this machine and of the instances, each once.
    fn write_checks(
        &self,
        mut writer: JsonWriter,
        is_wanted: impl Fn(&CheckSummary) -> bool,
    ) -> Result<ResponseBody, TooLong> {
        let own_node = &self.api.config.node_name;
        let own_checks = self.api.registrar.read(RegistrationTable::machine_checks);
        let mut seen_node_checks = BTreeSet::new();
        for check in [node_check()].into_iter().chain(own_checks).filter(|_| self.shows_own_node())
        {
            if is_wanted(&check) {
                writer.push(&self.shapes.check(own_node, &check, None))?;
            }
            seen_node_checks.insert((own_node.clone(), check.id));
        }

        // Every instance carries the checks of its node, which must be written only once.
        for instance in self.instances_with_critical() {
            let node = instance.node_name();
            for check in checks_of(&instance).into_iter().filter(&is_wanted) {
                let is_repeated =
                    check.is_of_node && !seen_node_checks.insert((node.clone(), check.id.clone()));
                if !is_repeated {
                    writer.push(&self.shapes.check(&node, &check, Some(&instance)))?;
                }
            }
        }
        Ok(writer.end_array())
    }

    /// Returns the critical instances of this machine, and then the instances of the members.
    /// Spring and Steeltoe look for their own maintenance among the former.
    fn instances_with_critical(&self) -> impl Iterator<Item = Instance> {
        let mut critical = self.api.registrar.read(RegistrationTable::critical_instances);
        critical.retain(|instance| self.shows_own_node() && self.shows_service_of(instance));

        // The catalog may have these instances too, and perhaps not as critical yet.
        let identity = |instance: &Instance| (instance.member.clone(), instance.id().to_owned());
        let failed: BTreeSet<_> = critical.iter().map(identity).collect();
        let others = self.instances().filter(move |instance| !failed.contains(&identity(instance)));
        critical.into_iter().chain(others)
    }

    fn shows_own_node(&self) -> bool {
        !matches!(self.query.listing, Listing::NodeChecks(_))
    }

    /// Returns whether the query asks for an instance's service, and every client may see it.
    fn shows_service_of(&self, instance: &Instance) -> bool {
        let is_requested = match self.query.listing.service() {
            Some(requested) => requested.eq_ignore_ascii_case(instance.service.as_str()),
            None => true,
        };
        is_requested && self.api.catalogs.services.read().is_public(&instance.service)
    }
}

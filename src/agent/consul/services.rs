//! Consul's `catalog` and `health` queries, served from the agent's copy of the registry (protocol
//! G1).
//!
//! Consul's terms map to the registry as follows:
//!
//! - A *service* is a group.
//! - An *instance* is a member of that group. Instances with the same address and port share one
//!   member.
//! - A *node* is the agent that has registered an instance, or else the member's host.
//!
//! A critical instance has left its group, and is not listed. Only the lists of checks add the
//! critical instances of this machine.
//!
//! All endpoints take the same steps. A blocking query first waits until the *index* of its listing
//! differs from the client's index. The query then collects its members from the copy, and renders
//! them without holding the copy's lock. Equal concurrent queries share one rendered response.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::header::HeaderValue;
use quorate_api::Mode;
use quorate_client::AccessToken;
use serde::Serialize;
use serde_json::Value;

use super::api::{ConsulApi, RenderError};
use super::body::{JsonWriter, LazyArray, LazyObject, ResponseBody, TooLong};
use super::coalescing::CopyVersion;
use super::request::{Blocking, ConsulRequest};
use super::response::{ApiError, HttpResponse, typed, with_index};
use super::shapes::{Shapes, checks_of, node_check};
use crate::catalog::{
    CatalogMember, CatalogState, CheckSummary, Instance, Need, TagSet, Uncertain, read_groups,
};
use crate::health::HealthStatus;
use crate::registrations::RegistrationTable;

/// A list that can be requested, with the service, the node or the state in its path.
#[derive(Clone, Copy, Debug)]
pub(super) enum Listing<'a> {
    /// `catalog/services`: the names and tags of all services.
    Services,
    /// `catalog/nodes`: all nodes.
    Nodes,
    /// `catalog/node/NODE`: one node with its instances.
    Node(&'a str),
    /// `catalog/service/SERVICE`: the instances of a service.
    Instances(&'a str),
    /// `health/service/SERVICE`: the instances of a service, with their checks.
    Health(&'a str),
    /// `health/checks/SERVICE`: the checks of a service.
    Checks(&'a str),
    /// `health/state/STATE`: all checks that have a status, or `any`.
    ChecksInState(&'a str),
}

/// A listing with its parameters.
#[derive(Debug)]
struct CatalogQuery<'a> {
    listing: Listing<'a>,
    api: &'a ConsulApi,
    /// The tags that an instance must have.
    tags: Vec<&'a str>,
    /// True if instances with a warning are left out.
    wants_passing: bool,
    /// The node whose instances come first.
    near: Option<&'a str>,
}

/// The response to `catalog/node`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<S> {
    node: Value,
    services: S,
}

/// Responds to a catalog query.
pub(super) async fn list(
    api: &ConsulApi,
    request: &ConsulRequest,
    listing: Listing<'_>,
) -> Result<HttpResponse, ApiError> {
    let query = CatalogQuery::parse(listing, request, api)?;
    let is_consistent = request.is_consistent()?;
    if let Some(blocking) = request.blocking()? {
        wait_for_change(api, request, listing, blocking).await;
    }

    // An agent that copies services on demand may have to load this one first (protocol G8).
    let catalog = &api.catalogs.services;
    catalog.load(listing.need()).await;

    // A consistent query needs a current copy. In `cp`, it then reads from the servers.
    if is_consistent && !catalog.read().is_current() {
        let reason = "the agent is not connected to a server with a majority: try again, or omit \
            ?consistent to read its cached catalog";
        return Err(ApiError::new(500, reason));
    }
    if is_consistent && api.registrar.client.mode() == Mode::Cp {
        return list_from_servers(api, request, &query).await;
    }
    list_from_copy(api, request, &query).await
}

/// Waits until the index of a listing differs from the client's index, or the wait time is over.
async fn wait_for_change(
    api: &ConsulApi,
    request: &ConsulRequest,
    listing: Listing<'_>,
    blocking: Blocking,
) {
    // Subscribe before the first comparison, so that no change is missed.
    let catalog = &api.catalogs.services;
    let mut changes = catalog.service_changes();
    let mut local_changes = api.registrar.changes();
    let changed = async {
        while listing.index(api, &catalog.read()) == blocking.index {
            tokio::select! {
                _ = changes.changed() => {}
                _ = local_changes.changed(), if listing.is_of_checks() => {}
            }
        }
    };

    tokio::select! {
        biased;
        () = changed => {}
        // This never completes. It makes an on-demand copy load the service once that exists.
        () = catalog.keep_requesting(listing.need()) => {}
        () = request.block_until_deadline(blocking.deadline) => {}
    }
}

/// Responds from the agent's copy, unless an equal concurrent query has a response to share.
async fn list_from_copy(
    api: &ConsulApi,
    request: &ConsulRequest,
    query: &CatalogQuery<'_>,
) -> Result<HttpResponse, ApiError> {
    let catalog = &api.catalogs.services;
    let is_pretty = request.has("pretty");
    let render = api.respond_within_budget(is_pretty, |writer| {
        let state = catalog.read();
        let version = query.listing.version(api, &state);
        let members = query.members(&state).map_err(RenderError::Uncertain)?;

        // Rendering takes long. A change would wait for the lock, and DNS would wait behind it.
        drop(state);
        Ok(query.render(&members, version, "stale", writer)?)
    });

    let current_version = || query.listing.version(api, &catalog.read());
    api.coalescer.respond(query.coalescing_key(is_pretty), current_version, render).await
}

/// Responds with linearizable reads of the groups, which are made with the agent's own rights.
async fn list_from_servers(
    api: &ConsulApi,
    request: &ConsulRequest,
    query: &CatalogQuery<'_>,
) -> Result<HttpResponse, ApiError> {
    // No server checks the client's access token here, so all clients use the same share.
    let service = query.listing.service();
    let anybody = AccessToken::default();
    let queue = &api.limits.consistent_catalog;
    let _turn = queue.wait_with_prefix(&anybody, service.unwrap_or_default()).await?;

    // The index is taken first, so that every later change wakes the client's next query.
    let index = query.listing.index(api, &api.catalogs.services.read());
    let state = read_groups(&api.registrar.client, &api.config.prefixes, service).await?;

    let version = CopyVersion { index, is_current: state.is_current() };
    let members = query.members(&state)?;
    api.respond_within_budget(request.has("pretty"), |writer| {
        Ok(query.render(&members, version, "consistent", writer)?)
    })
    .await
}

impl<'a> Listing<'a> {
    fn service(self) -> Option<&'a str> {
        match self {
            Self::Instances(service) | Self::Health(service) | Self::Checks(service) => {
                Some(service)
            }
            Self::Services | Self::Nodes | Self::Node(_) | Self::ChecksInState(_) => None,
        }
    }

    /// Returns the part of the registry that the copy must contain for this listing.
    fn need(self) -> Need<'a> {
        match self.service() {
            Some(service) => Need::Service(service),
            None => Need::AllServices,
        }
    }

    fn is_of_checks(self) -> bool {
        matches!(self, Self::Checks(_) | Self::ChecksInState(_))
    }

    /// Returns a number that changes whenever the listing may have changed.
    fn index(self, api: &ConsulApi, state: &CatalogState) -> u64 {
        let index = match self.service() {
            Some(service) => state.index_of(service),
            None => state.index(),
        };

        // A list of checks also depends on this machine's registrations. Both numbers only
        // increase, so their sum changes whenever one of them does.
        if self.is_of_checks() { index + api.registrar.version() } else { index }
    }

    fn version(self, api: &ConsulApi, state: &CatalogState) -> CopyVersion {
        CopyVersion { index: self.index(api, state), is_current: state.is_current() }
    }

    /// Rejects a service, node or state in the path that the agent cannot list.
    fn check_subject(self, own_node: &str) -> Result<(), ApiError> {
        match self {
            Self::Instances("") | Self::Health("") | Self::Checks("") => {
                Err(ApiError::bad("Missing service name"))
            }
            Self::Node("") => Err(ApiError::bad("Missing node name")),
            Self::ChecksInState("critical") => Err(ApiError::unknown_failures(own_node)),
            Self::ChecksInState(state)
                if state != "any" && HealthStatus::parse(state).is_none() =>
            {
                Err(ApiError::bad(format!(
                    "there is no state {state:?}: ask for any, passing or warning"
                )))
            }
            _ => Ok(()),
        }
    }

    fn allowed_parameters(self) -> &'static [&'static str] {
        match self {
            Self::Instances(_) => &["index", "wait", "tag"],
            Self::Health(_) => &["index", "wait", "tag", "passing"],
            _ => &["index", "wait"],
        }
    }
}

impl<'a> CatalogQuery<'a> {
    fn parse(
        listing: Listing<'a>,
        request: &'a ConsulRequest,
        api: &'a ConsulApi,
    ) -> Result<Self, ApiError> {
        let own_node = api.config.node_name.as_str();
        listing.check_subject(own_node)?;
        request.allow(listing.allowed_parameters())?;

        let tags = request.all("tag").filter(|tag| !tag.is_empty()).collect();
        let wants_passing = request.boolean("passing")?.unwrap_or(false);
        let near = match request.get("near") {
            Some("_agent") => Some(own_node),
            other => other,
        };
        Ok(Self { listing, api, tags, wants_passing, near })
    }

    /// Returns a text that two queries have in common only if they get the same response.
    fn coalescing_key(&self, is_pretty: bool) -> String {
        let Self { listing, api: _, tags, wants_passing, near } = self;
        format!("{listing:?} {tags:?} {wants_passing} {near:?} {is_pretty}")
    }

    /// Collects the candidate members for the response.
    fn members(&self, state: &CatalogState) -> Result<Vec<Arc<CatalogMember>>, Uncertain> {
        let members = match self.listing.service() {
            Some(service) => state.members(service, &self.tags)?,
            None => state.all_members()?,
        };
        Ok(members.into_iter().cloned().collect())
    }

    /// Decodes the wanted instances of these members, one member at a time.
    fn instances(&self, members: &[&CatalogMember]) -> impl Iterator<Item = Instance> {
        let instances = members.iter().flat_map(|member| member.instances_with(&self.tags));
        instances.filter(|instance| instance.is_passing() || !self.wants_passing)
    }

    /// Returns the instances for a list of checks, which begins with the critical instances of this
    /// machine. Spring and Steeltoe look for their own maintenance there.
    fn instances_with_critical(
        &self,
        members: &[&CatalogMember],
    ) -> impl Iterator<Item = Instance> {
        let mut critical = self.api.registrar.read(RegistrationTable::critical_instances);
        critical.retain(|instance| self.covers_service_of(instance));

        // The catalog keeps a failed instance until the servers have removed it, so skip it there.
        let identity = |instance: &Instance| (instance.member.clone(), instance.id().to_owned());
        let failed: BTreeSet<_> = critical.iter().map(identity).collect();
        let others =
            self.instances(members).filter(move |instance| !failed.contains(&identity(instance)));
        critical.into_iter().chain(others)
    }

    /// Returns whether the query asks for an instance's service, and every client may see it.
    fn covers_service_of(&self, instance: &Instance) -> bool {
        let is_requested = match self.listing.service() {
            Some(requested) => requested.eq_ignore_ascii_case(instance.service.as_str()),
            None => true,
        };
        is_requested && self.api.catalogs.services.read().is_public(&instance.service)
    }

    /// Renders the response. `consistency` tells the client where the members have come from.
    fn render(
        &self,
        members: &[Arc<CatalogMember>],
        version: CopyVersion,
        consistency: &'static str,
        writer: JsonWriter,
    ) -> Result<HttpResponse, TooLong> {
        let shapes =
            Shapes { datacenter: self.api.config.datacenter.as_str(), index: version.index };
        let body = self.write_body(&self.select(members), shapes, writer)?;

        let mut response =
            with_index(typed(200, "application/json", body), version.index, version.is_current);
        response
            .headers_mut()
            .insert("x-consul-effective-consistency", HeaderValue::from_static(consistency));
        Ok(response)
    }

    /// Filters and orders the members for the response.
    fn select<'m>(&self, members: &'m [Arc<CatalogMember>]) -> Vec<&'m CatalogMember> {
        let mut selected = members.iter().map(Arc::as_ref).collect::<Vec<_>>();
        if let Listing::Node(node) = self.listing {
            selected.retain(|member| member.node_name().eq_ignore_ascii_case(node));
        }

        if let Some(near) = self.near {
            // A member that `quorate run` has added is known to be local only by its address.
            let config = &self.api.config;
            let address = if near == config.node_name { config.advertise.get() } else { None };
            selected.sort_by_cached_key(|member| {
                let is_near = member.node_name() == near || Some(&member.host) == address.as_ref();
                !is_near
            });
        }
        selected
    }

    fn write_body(
        &self,
        selected: &[&CatalogMember],
        shapes: Shapes<'_>,
        writer: JsonWriter,
    ) -> Result<ResponseBody, TooLong> {
        match self.listing {
            Listing::Services => write_services(selected, writer),
            Listing::Nodes => self.write_nodes(selected, shapes, writer),
            Listing::Node(name) => self.write_node(name, selected, shapes, writer),
            Listing::Instances(_) => writer
                .array(self.instances(selected).map(|instance| shapes.catalog_entry(&instance))),
            Listing::Health(_) => writer
                .array(self.instances(selected).map(|instance| shapes.health_entry(&instance))),
            Listing::ChecksInState("any") => self.write_checks(selected, shapes, writer, |_| true),
            Listing::Checks(_) => {
                self.write_checks(selected, shapes, writer, |check| !check.is_of_node)
            }
            Listing::ChecksInState(state) => {
                self.write_checks(selected, shapes, writer, |check| check.status.as_str() == state)
            }
        }
    }

    /// Writes the nodes of the members, and this machine.
    fn write_nodes(
        &self,
        selected: &[&CatalogMember],
        shapes: Shapes<'_>,
        writer: JsonWriter,
    ) -> Result<ResponseBody, TooLong> {
        let config = &self.api.config;
        let own_address = config.advertise.get();

        let mut address_by_name = BTreeMap::new();
        for member in selected {
            address_by_name.insert(member.node_name(), member.node_address());
        }
        if let Some(address) = &own_address {
            address_by_name.insert(Cow::from(&config.node_name), address);
        }

        // The sort is stable, so the nodes after the near one stay in the order of their names.
        let mut nodes = Vec::from_iter(address_by_name);
        nodes.sort_by_key(|(name, _)| Some(name.as_ref()) != self.near);
        writer.array(nodes.into_iter().map(|(name, address)| shapes.node(&name, address)))
    }

    /// Writes one node with its instances, by their ids.
    fn write_node(
        &self,
        name: &str,
        selected: &[&CatalogMember],
        shapes: Shapes<'_>,
        writer: JsonWriter,
    ) -> Result<ResponseBody, TooLong> {
        let config = &self.api.config;
        let node = match selected.last() {
            Some(member) => shapes.node(&member.node_name(), member.node_address()),
            None if name == config.node_name => shapes.node(name, &config.own_address()),
            None => return writer.value(&Value::Null),
        };

        let services = LazyObject(|| {
            // Instances of different services can have the same id. The last one is shown.
            let mut written_ids = BTreeSet::new();
            let last_first = selected.iter().flat_map(|member| member.instances()).rev();
            let distinct =
                last_first.filter(move |instance| written_ids.insert(instance.id().to_owned()));
            distinct.map(|instance| (instance.id().to_owned(), shapes.service(&instance)))
        });
        writer.value(&NodeServices { node, services })
    }

    /// Writes the wanted checks of this machine and of the instances, each once.
    fn write_checks(
        &self,
        selected: &[&CatalogMember],
        shapes: Shapes<'_>,
        mut writer: JsonWriter,
        is_wanted: impl Fn(&CheckSummary) -> bool,
    ) -> Result<ResponseBody, TooLong> {
        let own_node = &self.api.config.node_name;
        let own_checks = self.api.registrar.read(RegistrationTable::machine_checks);
        let mut seen_node_checks = BTreeSet::new();
        for check in [node_check()].into_iter().chain(own_checks) {
            if is_wanted(&check) {
                writer.push(&shapes.check(own_node, &check, None))?;
            }
            seen_node_checks.insert((own_node.clone(), check.id));
        }

        // Every instance carries the checks of its node, which must be written only once.
        for instance in self.instances_with_critical(selected) {
            let node = instance.node_name();
            for check in checks_of(&instance).into_iter().filter(&is_wanted) {
                let is_repeated =
                    check.is_of_node && !seen_node_checks.insert((node.clone(), check.id.clone()));
                if !is_repeated {
                    writer.push(&shapes.check(&node, &check, Some(&instance)))?;
                }
            }
        }
        Ok(writer.end_array())
    }
}

/// Writes the name of each service, with the tags of all its instances.
fn write_services(members: &[&CatalogMember], writer: JsonWriter) -> Result<ResponseBody, TooLong> {
    let mut services = BTreeMap::<&str, Vec<&TagSet>>::new();
    for member in members {
        let tags = member.summaries().iter().map(|summary| &summary.tags);
        services.entry(member.service.as_str()).or_default().extend(tags);
    }

    let tags_by_service = LazyObject(|| {
        services.iter().map(|(name, tag_sets)| {
            let all_tags = LazyArray(|| TagSet::union(tag_sets.iter().copied()));
            (name, all_tags)
        })
    });
    writer.value(&tags_by_service)
}

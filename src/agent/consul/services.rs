//! The catalog and its health, from the agent's copy (protocol G1).
//!
//! A service is a group, and an instance is a member. A node is the agent that has registered an
//! instance, or else the member's host. A critical instance has left its group, and is not listed.
//! Only the lists of checks add the critical instances of this machine.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::header::HeaderValue;
use quorate_api::Mode;
use quorate_client::AccessToken;
use serde::Serialize;
use serde_json::Value;

use super::api::ConsulApi;
use super::body::{JsonWriter, LazyArray, LazyObject, ResponseBody, TooLong};
use super::coalescing::CopyVersion;
use super::request::ConsulRequest;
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
    Services,
    Nodes,
    Node(&'a str),
    Instances(&'a str),
    Health(&'a str),
    Checks(&'a str),
    ChecksInState(&'a str),
}

/// A listing with its parameters.
#[derive(Debug)]
struct CatalogQuery<'a> {
    listing: Listing<'a>,
    api: &'a ConsulApi,
    tags: Vec<&'a str>,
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

/// Responds to a catalog query. A blocking query first waits until the index changes or its wait
/// time expires.
pub(super) async fn list(
    api: &ConsulApi,
    request: &ConsulRequest,
    listing: Listing<'_>,
) -> Result<HttpResponse, ApiError> {
    let query = CatalogQuery::read(listing, request, api)?;
    let is_consistent = request.is_consistent()?;
    let catalog = &api.catalogs.services;
    let need = listing.service().map_or(Need::AllServices, Need::Service);
    if let Some(blocking) = request.blocking()? {
        // Subscribe before the first check, so that no change is missed.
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
            () = catalog.keep_requesting(need) => {}
            () = request.block_until_deadline(blocking.deadline) => {}
        }
    }
    catalog.load(need).await;

    if is_consistent && !catalog.read().is_current() {
        let reason = "the agent is not connected to a server with a majority: try again, or omit \
            ?consistent to read its cached catalog";
        return Err(ApiError::new(500, reason));
    }
    if is_consistent && api.registrar.client.mode() == Mode::Cp {
        return list_from_servers(api, request, &query).await;
    }

    let render = api.respond_within_budget(request.has("pretty"), |writer| {
        let state = catalog.read();
        let version = listing.version(api, &state);
        let members = query.members(&state)?;
        // Rendering takes long. A change would wait for the lock, and DNS would wait behind it.
        drop(state);
        Ok(query.respond(&members, version, "stale", writer))
    });
    let key = query.key(request.has("pretty"));
    api.coalescer.respond(key, || listing.version(api, &catalog.read()), render).await
}

/// Responds with linearizable reads of the groups, which are made with the agent's own rights.
async fn list_from_servers(
    api: &ConsulApi,
    request: &ConsulRequest,
    query: &CatalogQuery<'_>,
) -> Result<HttpResponse, ApiError> {
    let service = query.listing.service();
    let anybody = AccessToken::default();
    let _turn = api
        .limits
        .consistent_catalog
        .wait_with_prefix(&anybody, service.unwrap_or_default())
        .await?;
    // The index is taken first, so that every later change wakes the client's next query.
    let index = query.listing.index(api, &api.catalogs.services.read());
    let state = read_groups(&api.registrar.client, &api.config.prefixes, service).await?;
    let version = CopyVersion { index, is_current: state.is_current() };
    let members = query.members(&state)?;
    api.respond_within_budget(request.has("pretty"), |writer| {
        Ok(query.respond(&members, version, "consistent", writer))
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

    fn is_of_checks(self) -> bool {
        matches!(self, Self::Checks(_) | Self::ChecksInState(_))
    }

    fn index(self, api: &ConsulApi, state: &CatalogState) -> u64 {
        let index = self.service().map_or(state.index(), |service| state.index_of(service));
        // Both only increase, so their sum changes whenever one of them does.
        if self.is_of_checks() { index + api.registrar.version() } else { index }
    }

    fn version(self, api: &ConsulApi, state: &CatalogState) -> CopyVersion {
        CopyVersion { index: self.index(api, state), is_current: state.is_current() }
    }
}

impl<'a> CatalogQuery<'a> {
    fn read(
        listing: Listing<'a>,
        request: &'a ConsulRequest,
        api: &'a ConsulApi,
    ) -> Result<Self, ApiError> {
        let config = &api.config;
        match listing {
            _ if listing.service() == Some("") => Err(ApiError::bad("Missing service name")),
            Listing::Node("") => Err(ApiError::bad("Missing node name")),
            Listing::ChecksInState("critical") => {
                Err(ApiError::unknown_failures(&config.node_name))
            }
            Listing::ChecksInState(state)
                if state != "any" && HealthStatus::parse(state).is_none() =>
            {
                Err(ApiError::bad(format!(
                    "there is no state {state:?}: ask for any, passing or warning"
                )))
            }
            Listing::Instances(_) => request.allow(&["index", "wait", "tag"]),
            Listing::Health(_) => request.allow(&["index", "wait", "tag", "passing"]),
            _ => request.allow(&["index", "wait"]),
        }?;
        let tags = request.all("tag").filter(|tag| !tag.is_empty()).collect();
        let near =
            request.get("near").map(|near| if near == "_agent" { &config.node_name } else { near });
        Ok(Self {
            listing,
            api,
            tags,
            wants_passing: request.boolean("passing")?.unwrap_or(false),
            near,
        })
    }

    /// Returns the coalescing key. Two queries have the same key only if they get the same
    /// response.
    fn key(&self, is_pretty: bool) -> String {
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
    fn with_critical(&self, members: &[&CatalogMember]) -> impl Iterator<Item = Instance> {
        let mut critical = self.api.registrar.read(RegistrationTable::critical_instances);
        critical.retain(|Instance { service, .. }| {
            self.listing.service().is_none_or(|it| it.eq_ignore_ascii_case(service.as_str()))
                && self.api.catalogs.services.read().is_public(service)
        });

        // The catalog keeps a failed instance until the servers have removed it.
        let key = |instance: &Instance| (instance.member.clone(), instance.id().to_owned());
        let failed = BTreeSet::from_iter(critical.iter().map(key));
        let listed = self.instances(members).filter(move |it| !failed.contains(&key(it)));
        critical.into_iter().chain(listed)
    }

    fn respond(
        &self,
        members: &[Arc<CatalogMember>],
        version: CopyVersion,
        consistency: &'static str,
        writer: JsonWriter,
    ) -> Result<HttpResponse, TooLong> {
        let shapes =
            Shapes { datacenter: self.api.config.datacenter.as_str(), index: version.index };
        let body = self.body(&self.select(members), shapes, writer)?;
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
            selected.sort_by_cached_key(|it| {
                it.node_name() != near && Some(&it.host) != address.as_ref()
            });
        }
        selected
    }

    fn body(
        &self,
        selected: &[&CatalogMember],
        shapes: Shapes<'_>,
        writer: JsonWriter,
    ) -> Result<ResponseBody, TooLong> {
        match self.listing {
            Listing::Services => write_services(selected, writer),
            Listing::Nodes => self.write_nodes(selected, shapes, writer),
            Listing::Node(name) => self.write_node(name, selected, shapes, writer),
            Listing::Instances(_) => {
                writer.array(self.instances(selected).map(|it| shapes.catalog_entry(&it)))
            }
            Listing::Health(_) => {
                writer.array(self.instances(selected).map(|it| shapes.health_entry(&it)))
            }
            Listing::ChecksInState("any") => self.write_checks(selected, shapes, writer, |_| true),
            Listing::Checks(_) => {
                self.write_checks(selected, shapes, writer, |check| !check.is_of_node)
            }
            Listing::ChecksInState(state) => {
                self.write_checks(selected, shapes, writer, |it| it.status.as_str() == state)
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
        let own = own_address.as_ref().map(|address| (Cow::from(&config.node_name), address));
        let nodes = selected.iter().map(|it| (it.node_name(), it.node_address())).chain(own);

        let mut nodes = Vec::from_iter(nodes.collect::<BTreeMap<_, _>>());
        nodes.sort_by_key(|(name, _)| Some(&**name) != self.near);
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
            let mut written = BTreeSet::new();
            let instances = selected.iter().flat_map(|member| member.instances()).rev();
            let distinct = instances.filter(move |it| written.insert(it.id().to_owned()));
            distinct.map(|it| (it.id().to_owned(), shapes.service(&it)))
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
        let mut written = BTreeSet::new();
        for check in [node_check()].into_iter().chain(own_checks) {
            if is_wanted(&check) {
                writer.push(&shapes.check(own_node, &check, None))?;
            }
            written.insert((own_node.clone(), check.id));
        }

        for instance in self.with_critical(selected) {
            let node = instance.node_name();
            for check in checks_of(&instance).into_iter().filter(&is_wanted) {
                if !check.is_of_node || written.insert((node.clone(), check.id.clone())) {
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

    writer.value(&LazyObject(|| {
        services
            .iter()
            .map(|(name, sets)| (name, LazyArray(|| TagSet::union(sets.iter().copied()))))
    }))
}

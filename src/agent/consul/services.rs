//! The catalog and its health, from the agent's copy (protocol G1).
//!
//! A service is a group, and an instance is a member. A node is the agent that has registered an
//! instance, or else the member's host. A critical instance has left its group, and is not listed.
//! Only the lists of checks add the critical instances of this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::header::HeaderValue;
use quorate_api::Mode;
use quorate_client::AccessToken;
use serde_json::{Value, json};

use super::api::ConsulApi;
use super::body::{JsonWriter, ResponseBody, TooLong};
use super::coalescing::CopyVersion;
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, typed, with_index};
use super::shapes::{Shapes, checks_of, node_check};
use crate::catalog::{CatalogState, CheckSummary, Instance, Need, Uncertain, read_groups};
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
        let instances = query.instances(&state)?;
        // Rendering takes long. A change would wait for the lock, and DNS would wait behind it.
        drop(state);
        let instances = query.with_critical(instances);
        Ok(query.respond(&instances, version, "stale", writer))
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
    let instances = query.with_critical(query.instances(&state)?);
    api.respond_within_budget(request.has("pretty"), |writer| {
        Ok(query.respond(&instances, version, "consistent", writer))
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

    /// Collects the candidate instances for the response.
    fn instances(&self, state: &CatalogState) -> Result<Vec<Arc<Instance>>, Uncertain> {
        let instances = match self.listing.service() {
            Some(service) => state.instances(service, &self.tags)?,
            None => state.all_instances()?,
        };
        Ok(instances.into_iter().cloned().collect())
    }

    /// Adds the critical instances of this machine to a list of checks. Spring and Steeltoe look
    /// for their own maintenance there.
    fn with_critical(&self, mut listed: Vec<Arc<Instance>>) -> Vec<Arc<Instance>> {
        if !self.listing.is_of_checks() {
            return listed;
        }
        let mut critical = self.api.registrar.read(RegistrationTable::critical_instances);
        critical.retain(|Instance { service, .. }| {
            self.listing.service().is_none_or(|it| it.eq_ignore_ascii_case(service.as_str()))
                && self.api.catalogs.services.read().is_public(service)
        });
        // The catalog keeps a failed instance until the servers have removed it.
        let failed = BTreeSet::from_iter(critical.iter().map(|it| (&it.member, it.id())));
        listed.retain(|it| !failed.contains(&(&it.member, it.id())));
        critical.into_iter().map(Arc::new).chain(listed).collect()
    }

    fn respond(
        &self,
        instances: &[Arc<Instance>],
        version: CopyVersion,
        consistency: &'static str,
        writer: JsonWriter,
    ) -> Result<HttpResponse, TooLong> {
        let shapes =
            Shapes { datacenter: self.api.config.datacenter.as_str(), index: version.index };
        let body = self.body(self.select(instances), shapes, writer)?;
        let mut response =
            with_index(typed(200, "application/json", body), version.index, version.is_current);
        response
            .headers_mut()
            .insert("x-consul-effective-consistency", HeaderValue::from_static(consistency));
        Ok(response)
    }

    /// Filters and orders the instances for the response.
    fn select<'i>(&self, instances: &'i [Arc<Instance>]) -> Vec<&'i Instance> {
        let mut selected = instances.iter().map(Arc::as_ref).collect::<Vec<_>>();
        selected.retain(|instance| instance.is_passing() || !self.wants_passing);
        if let Listing::Node(node) = self.listing {
            selected.retain(|instance| instance.node_name().eq_ignore_ascii_case(node));
        }
        if let Some(near) = self.near {
            // A member that `quorate run` has added is known to be local only by its address.
            let config = &self.api.config;
            let address = if near == config.node_name { config.advertise.get() } else { None };
            selected.sort_by_cached_key(|it| it.node_name() != near && Some(&it.host) != address);
        }
        selected
    }

    fn body(
        &self,
        selected: Vec<&Instance>,
        shapes: Shapes<'_>,
        writer: JsonWriter,
    ) -> Result<ResponseBody, TooLong> {
        let own_name = self.api.config.node_name.as_str();
        match self.listing {
            Listing::Services => {
                let mut services = BTreeMap::<&str, BTreeSet<&String>>::new();
                for instance in selected {
                    services.entry(instance.service.as_str()).or_default().extend(&instance.tags);
                }
                writer.value(&services)
            }
            Listing::Nodes => {
                let nodes = selected.iter().map(|it| (it.node_name(), it.node_address()));
                let own =
                    self.api.config.advertise.get().map(|address| (own_name.to_owned(), address));
                let nodes = nodes.chain(own);
                let mut nodes = Vec::from_iter(nodes.collect::<BTreeMap<_, _>>());
                nodes.sort_by_key(|(name, _)| Some(name.as_str()) != self.near);
                writer.array(nodes.into_iter().map(|(name, address)| shapes.node(&name, address)))
            }
            Listing::Node(name) => {
                let node = match selected.last() {
                    Some(instance) => shapes.node(&instance.node_name(), instance.node_address()),
                    None if name == own_name => shapes.node(name, &self.api.config.own_address()),
                    None => return writer.value(&Value::Null),
                };
                let services =
                    selected.into_iter().map(|instance| (instance.id(), shapes.service(instance)));
                writer.value(&json!({ "Node": node, "Services": services.collect::<Value>() }))
            }
            Listing::Instances(_) => {
                writer.array(selected.into_iter().map(|instance| shapes.catalog_entry(instance)))
            }
            Listing::Health(_) => {
                writer.array(selected.into_iter().map(|instance| shapes.health_entry(instance)))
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

    /// Writes the wanted checks of this machine and of the instances, each once.
    fn write_checks(
        &self,
        selected: Vec<&Instance>,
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
        for instance in selected {
            let node = instance.node_name();
            for check in checks_of(instance).into_iter().filter(&is_wanted) {
                if !check.is_of_node || written.insert((node.clone(), check.id.clone())) {
                    writer.push(&shapes.check(&node, &check, Some(instance)))?;
                }
            }
        }
        Ok(writer.end_array())
    }
}

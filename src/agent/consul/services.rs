//! The catalog and its health, from the agent's copy (protocol G1).
//!
//! A service is a group, an instance is a member, and a node is a member's host. A member that is
//! not healthy has left its group, so every instance has one check, which passes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::api::ConsulApi;
use super::body::{JsonWriter, ResponseBody, SHORT_LEN_MAX, TooLong};
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, typed, with_index};
use crate::catalog::{CatalogState, Host, Instance, Uncertain};

/// A list that can be asked for, with the service or state in its path.
#[derive(Clone, Copy, Debug)]
pub(super) enum Listing<'a> {
    Services,
    Nodes,
    Instances(&'a str),
    Health(&'a str),
    Checks(&'a str),
    ChecksInState(&'a str),
}

/// Answers a query of the catalog, once its index is not the caller's or its time is up.
pub(super) async fn list(
    api: &ConsulApi,
    request: &ConsulRequest,
    listing: Listing<'_>,
) -> Result<HttpResponse, ApiError> {
    listing.check(request)?;
    if let Some(blocking) = request.blocking()? {
        // Subscribed before the first look, so that no change is missed.
        let mut changes = api.catalogs.services.service_changes();
        let changed = async {
            while listing.index(&api.catalogs.services.read()) == blocking.index {
                let _ = changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = request.wait_out(blocking) => {}
        }
    }

    let tags = request.all("tag").filter(|tag| !tag.is_empty()).collect::<Vec<_>>();
    let respond = |len_max| -> Result<Result<HttpResponse, TooLong>, Uncertain> {
        let state = api.catalogs.services.read();
        let writer = JsonWriter::new(len_max, request.has("pretty"));
        let body = listing.body(&state, &tags, api.config.datacenter.as_str(), writer)?;
        Ok(body.map(|body| with_index(typed(200, "application/json", body), listing.index(&state), state.is_current())))
    };
    if let Ok(short) = respond(SHORT_LEN_MAX)? {
        return Ok(short);
    }

    let _turn = api.limits.long_catalog.lock().await;
    // Lets DNS and health probes run between two long responses, even on one core.
    tokio::task::yield_now().await;
    let mut response = respond(api.budget.response_len_max())??;
    api.limits.reserve(response.body_mut()).await?;
    Ok(response)
}

impl Listing<'_> {
    fn check(self, request: &ConsulRequest) -> Result<(), ApiError> {
        if request.has("consistent") {
            return Err(ApiError::bad("the catalog is answered from the agent's copy: leave out ?consistent"));
        }
        match self {
            Self::Instances("") | Self::Health("") | Self::Checks("") => Err(ApiError::bad("Missing service name")),
            Self::Instances(_) => request.allow(&["index", "wait", "tag"]),
            Self::Health(_) => request.allow(&["index", "wait", "tag", "passing"]),
            Self::ChecksInState(state) if !["any", "passing", "warning", "critical"].contains(&state) => {
                Err(ApiError::bad(format!("there is no state {state:?}: ask for any, passing, warning or critical")))
            }
            Self::Services | Self::Nodes | Self::Checks(_) | Self::ChecksInState(_) => {
                request.allow(&["index", "wait"])
            }
        }
    }

    fn index(self, state: &CatalogState) -> u64 {
        match self {
            Self::Instances(service) | Self::Health(service) | Self::Checks(service) => state.index_of(service),
            Self::Services | Self::Nodes | Self::ChecksInState(_) => state.index(),
        }
    }

    fn body(
        self,
        state: &CatalogState,
        tags: &[&str],
        datacenter: &str,
        writer: JsonWriter,
    ) -> Result<Result<ResponseBody, TooLong>, Uncertain> {
        let instances = |service| state.instances(service, tags).map(Vec::into_iter);
        Ok(match self {
            Self::Services => {
                let mut services = BTreeMap::<&str, BTreeSet<&String>>::new();
                for (group, instance) in state.all_instances()? {
                    services.entry(group.as_str()).or_default().extend(&instance.tags);
                }
                writer.value(&services)
            }
            Self::Nodes => {
                let hosts = state.all_instances()?.into_iter().map(|(_, it)| &it.host).collect::<BTreeSet<_>>();
                writer.array(hosts.into_iter().map(|host| node(host, datacenter)))
            }
            Self::Instances(service) => {
                writer.array(instances(service)?.map(|it| catalog_entry(service, it, datacenter)))
            }
            Self::Health(service) => writer.array(instances(service)?.map(|it| health_entry(service, it, datacenter))),
            Self::Checks(service) => writer.array(instances(service)?.map(|it| check(service, it))),
            Self::ChecksInState("any" | "passing") => {
                writer.array(state.all_instances()?.into_iter().map(|(group, it)| check(group.as_str(), it)))
            }
            Self::ChecksInState(_) => {
                state.check_complete()?;
                Ok(writer.end_array())
            }
        })
    }
}

fn node(host: &Host, datacenter: &str) -> Value {
    let host = host.to_string();
    // Traefik tells instances apart by the ids of their node and their own.
    json!({ "ID": host, "Node": host, "Address": host, "Datacenter": datacenter, "TaggedAddresses": {}, "Meta": {} })
}

fn catalog_entry(service: &str, instance: &Instance, datacenter: &str) -> Value {
    let host = instance.host.to_string();
    json!({
        "ID": host,
        "Node": host,
        "Address": host,
        "Datacenter": datacenter,
        "TaggedAddresses": {},
        "NodeMeta": {},
        "ServiceID": instance.member,
        "ServiceName": service,
        "ServiceTags": instance.tags,
        "ServiceAddress": host,
        "ServicePort": instance.port,
        "ServiceMeta": instance.meta,
        "ServiceWeights": { "Passing": 1, "Warning": 1 },
    })
}

fn health_entry(service: &str, instance: &Instance, datacenter: &str) -> Value {
    json!({
        "Node": node(&instance.host, datacenter),
        "Service": {
            "ID": instance.member,
            "Service": service,
            "Tags": instance.tags,
            "Address": instance.host.to_string(),
            "Port": instance.port,
            "Meta": instance.meta,
            "Weights": { "Passing": 1, "Warning": 1 },
        },
        "Checks": [check(service, instance)],
    })
}

fn check(service: &str, instance: &Instance) -> Value {
    json!({
        "Node": instance.host.to_string(),
        "CheckID": format!("service:{service}:{}", instance.member),
        "Name": "Member of its group",
        "Status": "passing",
        "Notes": "",
        "Output": "",
        "ServiceID": instance.member,
        "ServiceName": service,
        "ServiceTags": instance.tags,
    })
}

//! The requests about the agent itself and about its servers: health probes, metrics, and Consul's
//! `agent/self` and `status` endpoints.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use quorate_api::{ClusterStatus, Mode};
use quorate_client::{AccessToken, Call};
use serde_json::json;
use tokio::time::timeout;

use super::api::ConsulApi;
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, plain};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// The Consul version that the agent reports. Nomad rejects earlier versions.
const CONSUL_VERSION: &str = "1.8.0";
/// Consul's code for the status of a member that is alive.
const MEMBER_ALIVE: u8 = 1;
/// The timeout for asking a server about the leader. It is shorter than a typical health check's
/// timeout.
const STATUS_TIMEOUT: Duration = Duration::from_millis(800);

/// Handles `/livez`, which succeeds whenever the agent is running.
pub(super) async fn alive() -> HttpResponse {
    plain(200, "text/plain", "ok\n")
}

/// Handles `/readyz`, which succeeds once the agent has a complete copy of the services.
pub(super) async fn ready(State(api): State<Arc<ConsulApi>>) -> Result<HttpResponse, ApiError> {
    // A stale copy can still serve queries, so it does not make the agent unready.
    if let Err(error) = api.catalogs.services.read().check_complete() {
        return Err(ApiError::new(503, error.to_string()));
    }
    Ok(alive().await)
}

/// Handles `/metrics`. The gauges are computed now, so that they cost nothing between scrapes.
pub(super) async fn metrics(State(api): State<Arc<ConsulApi>>) -> HttpResponse {
    let metrics = &api.metrics;
    let state = api.catalogs.services.read();
    metrics.services.set(state.service_count() as i64);
    metrics.instances.set(state.instance_count() as i64);
    drop(state);

    // An agent that uses two modes has two copies, and is only as healthy as the worse one.
    let copies = [&api.catalogs.services, &api.catalogs.names];
    let is_complete = copies.iter().all(|copy| copy.read().check_complete().is_ok());
    let is_current = copies.iter().all(|copy| copy.read().is_current());
    metrics.is_complete.set(is_complete.into());
    metrics.is_current.set(is_current.into());

    metrics.blocking_queries.set(api.connections.blocking_queries() as i64);
    api.registrar.set_gauges(metrics);
    plain(200, OPEN_METRICS, metrics.text())
}

/// Handles `agent/self`, where programs read their datacenter, and their machine's name and
/// address. The fields about Consul's gossip and network coordinates are placeholders.
pub(super) async fn describe(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let datacenter = api.config.datacenter.as_str();
    let name = &api.config.node_name;

    let member = json!({
        "Name": name,
        "Addr": api.config.own_address(),
        "Port": 0,
        "Tags": { "dc": datacenter, "role": "node" },
        "Status": MEMBER_ALIVE,
        "ProtocolMin": 0, "ProtocolMax": 0, "ProtocolCur": 0,
        "DelegateMin": 0, "DelegateMax": 0, "DelegateCur": 0,
    });

    Ok(request.json(&json!({
        "Config": {
            "Datacenter": datacenter,
            "NodeName": name,
            "NodeID": name,
            "Revision": "",
            "Server": false,
            "Version": CONSUL_VERSION,
        },
        "DebugConfig": {},
        "Coord": { "Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Error": 0, "Adjustment": 0, "Height": 0 },
        "Member": member,
        "Stats": {},
        "Meta": {
            "quorate-version": env!("CARGO_PKG_VERSION"),
            "quorate-mode": api.client.mode(),
            "quorate-service-mode": api.registrar.client.mode(),
        },
    })))
}

/// Handles `catalog/datacenters`. An agent knows only its own datacenter.
pub(super) async fn datacenters(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    Ok(request.json(&[api.config.datacenter.as_str()]))
}

/// Handles `status/leader`, which returns the leader's address, or an empty string.
///
/// This never fails for lack of a server. Spring, Steeltoe and Micronaut call it from their own
/// health endpoints, so an error would turn an outage of the registry into one of all services.
pub(super) async fn leader(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let Ok(Ok(cluster)) = timeout(STATUS_TIMEOUT, fetch_cluster_status(&api)).await else {
        return Ok(request.json(&""));
    };

    // Scripts wait for a leader before they write. Mode `ap` has none, so the server that has
    // responded counts as the leader.
    let leader = if api.client.mode() == Mode::Ap { Some(cluster.node) } else { cluster.leader };
    match cluster.nodes.iter().find(|node| Some(node.id) == leader) {
        Some(node) => Ok(request.json(&node.peer)),
        None => Ok(request.json(&"")),
    }
}

/// Handles `status/peers`, which lists the peer addresses of the servers.
pub(super) async fn peers(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let cluster = fetch_cluster_status(&api).await?;
    let addresses: Vec<_> = cluster.nodes.iter().map(|node| &node.peer).collect();
    Ok(request.json(&addresses))
}

/// Asks a server for the status of the cluster, with the agent's own credential.
async fn fetch_cluster_status(api: &ConsulApi) -> Result<ClusterStatus, ApiError> {
    // No server checks the HTTP client's access token here, so a client could make up any number of
    // them. All status requests therefore use the same share of the queue.
    let _turn = api.limits.requests.wait(&AccessToken::default()).await?;

    let client = api.client.without_retries().with_timeout(STATUS_TIMEOUT);
    Ok(Box::pin(client.call(Call::cluster())).await?)
}

//! The requests about the agent itself, and about its servers.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use quorate_api::{ClusterStatus, Mode};
use quorate_client::{AccessToken, Call};
use serde_json::json;
use tokio::time::timeout;

use super::api::ConsulApi;
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, plain};
use crate::listener::Admission;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// The Consul version that the agent reports. Nomad rejects earlier versions.
const CONSUL_VERSION: &str = "1.8.0";
/// The timeout for asking a server about the leader. It is shorter than a typical health check's
/// timeout.
const STATUS_TIMEOUT: Duration = Duration::from_millis(800);

pub(super) async fn alive() -> HttpResponse {
    plain(200, "text/plain", "ok\n")
}

pub(super) async fn ready(State(api): State<Arc<ConsulApi>>) -> Result<HttpResponse, ApiError> {
    // A stale copy can still serve queries, so it does not make the agent unready.
    api.catalogs
        .services
        .read()
        .check_complete()
        .map_err(|error| ApiError::new(503, error.to_string()))?;
    Ok(alive().await)
}

pub(super) async fn metrics(
    State(api): State<Arc<ConsulApi>>,
    Extension(admission): Extension<Arc<Admission>>,
) -> HttpResponse {
    let metrics = &api.metrics;
    let (services, instances) = api.catalogs.services.read().counts();
    metrics.services.set(services as i64);
    metrics.instances.set(instances as i64);
    let copies = [&api.catalogs.services, &api.catalogs.names];
    metrics.is_complete.set(copies.iter().all(|copy| copy.read().check_complete().is_ok()).into());
    metrics.is_current.set(copies.iter().all(|copy| copy.read().is_current()).into());
    metrics.blocking_queries.set(admission.blocking_queries() as i64);
    api.registrar.set_gauges(metrics);
    plain(200, OPEN_METRICS, metrics.text())
}

/// Describes the agent. Programs read their datacenter, and their machine's name and address here.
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
        "Status": 1,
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

pub(super) async fn datacenters(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    Ok(request.json(&[api.config.datacenter.as_str()]))
}

/// Returns the leader's address, or an empty string. Scripts wait for a leader before they write,
/// so in `ap` any server that responds counts as the leader.
///
/// This never fails for lack of a server. Spring, Steeltoe and Micronaut call it from their own
/// health endpoints, so an error would turn an outage of the registry into one of all services.
pub(super) async fn leader(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let Ok(Ok(cluster)) = timeout(STATUS_TIMEOUT, cluster(&api)).await else {
        return Ok(request.json(&""));
    };
    let leader = if api.client.mode() == Mode::Ap { Some(cluster.node) } else { cluster.leader };
    let address =
        cluster.nodes.iter().find(|node| Some(node.id) == leader).map_or("", |node| &node.peer);
    Ok(request.json(&address))
}

/// Lists the peer addresses of the servers.
pub(super) async fn peers(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    Ok(request.json(&cluster(&api).await?.nodes.iter().map(|node| &node.peer).collect::<Vec<_>>()))
}

async fn cluster(api: &ConsulApi) -> Result<ClusterStatus, ApiError> {
    // No server checks the access token of this client, so all such clients share one queue.
    let _turn = api.limits.requests.wait(&AccessToken::default()).await?;
    Ok(Box::pin(api.client.without_retries().with_timeout(STATUS_TIMEOUT).call(Call::cluster()))
        .await?)
}

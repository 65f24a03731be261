//! The endpoints of the Consul port, and the handler of each.
//!
//! Consul has many more endpoints. A request for one of those gets status 501, with advice on what
//! to use instead.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::routing::{MethodRouter, any, get, put};
use quorate_api::Mode;

use super::api::ConsulApi;
use super::catalog_query::Listing;
use super::local::{self, HealthSelector};
use super::request::{ConsulRequest, PathRest};
use super::response::ApiError;
use super::services;
use super::{about, reads, register, sessions, txn, writes};
use crate::health::HealthStatus;

type Endpoint = MethodRouter<Arc<ConsulApi>>;

/// Returns the router of the Consul port.
pub(super) fn router() -> Router<Arc<ConsulApi>> {
    let mut router = exact_routes();
    for (prefix, endpoint) in prefix_routes() {
        // A wildcard does not match the empty string, so the bare prefix needs a route as well.
        router = router.route(prefix, endpoint.clone());
        router = router.route(&format!("{prefix}{{*rest}}"), endpoint);
    }
    router.fallback(not_implemented).method_not_allowed_fallback(not_implemented)
}

/// Returns the router of the metrics port, which other machines may reach.
pub(super) fn metrics_router() -> Router<Arc<ConsulApi>> {
    let reason = "this port serves only /metrics, /livez and /readyz: use the address in --consul";
    monitoring_routes().fallback(async move || ApiError::new(404, reason))
}

fn monitoring_routes() -> Router<Arc<ConsulApi>> {
    Router::new()
        .route("/livez", any(about::alive))
        .route("/readyz", any(about::ready))
        .route("/metrics", any(about::metrics))
}

fn exact_routes() -> Router<Arc<ConsulApi>> {
    monitoring_routes()
        .route("/v1/status/leader", get(about::leader))
        .route("/v1/status/peers", get(about::peers))
        .route("/v1/catalog/datacenters", get(about::datacenters))
        .route("/v1/catalog/services", list(|_| Listing::Services))
        .route("/v1/catalog/nodes", list(|_| Listing::Nodes))
        .route("/v1/catalog/register", only("PUT", put(register::confirm_own_node)))
        .route("/v1/kv", keys())
        .route("/v1/txn", only("PUT", put(txn::run)))
        .route("/v1/session/create", put(sessions::create))
        .route("/v1/agent/self", get(about::describe))
        .route("/v1/agent/services", get(local::services))
        .route("/v1/agent/checks", get(local::checks))
        .route("/v1/agent/service/register", only("PUT", put(register::add_service)))
        .route("/v1/agent/check/register", only("PUT", put(register::add_check)))
        .route("/v1/agent/maintenance", only("PUT", put(register::machine_maintenance)))
}

/// Returns the paths that continue with a key, a name or an id. That rest of the path may be empty
/// or contain slashes.
fn prefix_routes() -> Vec<(&'static str, Endpoint)> {
    vec![
        ("/v1/catalog/node/", list(|node| Listing::Node(node))),
        ("/v1/catalog/service/", list(|service| Listing::Instances(service))),
        ("/v1/health/node/", get(local::node_checks)),
        ("/v1/health/service/", list(|service| Listing::Health(service))),
        ("/v1/health/checks/", list(|service| Listing::Checks(service))),
        ("/v1/health/state/", list(|state| Listing::ChecksInState(state))),
        ("/v1/kv/", keys()),
        ("/v1/session/renew/", put(sessions::renew)),
        ("/v1/session/destroy/", put(sessions::destroy)),
        ("/v1/session/info/", get(sessions::info)),
        ("/v1/agent/service/", get(local::service)),
        ("/v1/agent/service/deregister/", only("PUT", put(register::remove_service))),
        ("/v1/agent/service/maintenance/", only("PUT", put(register::service_maintenance))),
        ("/v1/agent/check/deregister/", only("PUT", put(register::remove_check))),
        ("/v1/agent/check/pass/", heartbeat(Some(HealthStatus::Passing))),
        ("/v1/agent/check/warn/", heartbeat(Some(HealthStatus::Warning))),
        ("/v1/agent/check/fail/", heartbeat(Some(HealthStatus::Critical))),
        ("/v1/agent/check/update/", heartbeat(None)),
        ("/v1/agent/health/service/id/", health(|id| HealthSelector::Id(id))),
        ("/v1/agent/health/service/name/", health(|name| HealthSelector::Name(name))),
    ]
}

fn keys() -> Endpoint {
    only("GET, PUT or DELETE", get(reads::get).put(writes::put).delete(writes::delete))
}

/// Returns an endpoint that queries the catalog. `listing` interprets the rest of the path.
fn list(listing: fn(&str) -> Listing<'_>) -> Endpoint {
    get(async move |State(api): State<Arc<ConsulApi>>, PathRest(name), request: ConsulRequest| {
        services::list(&api, &request, listing(&name)).await
    })
}

/// Returns an endpoint for the health of local services. `selector` interprets the path's rest.
fn health(selector: fn(&str) -> HealthSelector<'_>) -> Endpoint {
    get(async move |State(api): State<Arc<ConsulApi>>, PathRest(name), request: ConsulRequest| {
        local::health(&api, &request, selector(&name)).await
    })
}

/// Returns an endpoint that sets a TTL check to this status, or else to the status in the body.
fn heartbeat(status: Option<HealthStatus>) -> Endpoint {
    let handler =
        async move |State(api): State<Arc<ConsulApi>>, PathRest(id), request: ConsulRequest| {
            register::heartbeat(&api, &request, &id, status).await
        };
    only("PUT", put(handler))
}

/// Rejects other methods with 405. Elsewhere they get 501, because Consul may support them.
fn only(allowed: &'static str, endpoint: Endpoint) -> Endpoint {
    endpoint.fallback(async move |request: ConsulRequest| {
        ApiError::new(405, format!("method {} not allowed: use {allowed}", request.method))
    })
}

async fn not_implemented(
    State(api): State<Arc<ConsulApi>>,
    uri: Uri,
    request: ConsulRequest,
) -> ApiError {
    let path = request.path.strip_prefix("/v1/").unwrap_or_default();
    let segments: Vec<_> = path.split('/').collect();
    let advice = advice(&segments, api.client.mode());
    ApiError::new(
        501,
        format!("Quorate's agent does not support {} {:?}: {advice}", request.method, uri.path()),
    )
}

/// Returns the suggested alternative to an unsupported endpoint.
fn advice(path: &[&str], mode: Mode) -> String {
    match path {
        ["catalog", "deregister"] => {
            "use agent/service/deregister on the service's machine".to_owned()
        }
        ["agent", "members"] => {
            "agents do not know each other. Use catalog/nodes, or `quorate cluster`".to_owned()
        }
        ["agent", "reload"] => "send SIGHUP to the agent".to_owned(),
        ["session", "list" | "node", ..] => {
            format!("sessions are leases, which `quorate lease list --mode {mode}` shows")
        }
        ["acl", ..] => "create access tokens with `quorate credential create`".to_owned(),
        _ => "docs/guides/coming-from-consul.md lists the supported endpoints".to_owned(),
    }
}

//! The list of calls, and those that are about the agent itself.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Method, Request};
use quorate_api::Mode;
use quorate_client::{AccessToken, Call};
use serde_json::json;

use super::api::{ConsulApi, hash};
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, plain};
use super::services::{self, Listing};
use super::{reads, sessions, writes};
use crate::listener::{Activity, Admission};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Answers one request.
pub(super) async fn route(
    api: &ConsulApi,
    admission: &Arc<Admission>,
    request: Request<Incoming>,
) -> Result<HttpResponse, ApiError> {
    match request.uri().path() {
        "/livez" => return Ok(plain(200, "text/plain", "ok\n")),
        "/readyz" => return ready(api),
        "/metrics" => return Ok(metrics(api, admission)),
        _ => {}
    }
    let request = &ConsulRequest::read(request, admission.clone(), &api.config).await?;
    let path = request.path.strip_prefix("/v1/").unwrap_or_default();
    if path.starts_with("kv") || path.starts_with("session/") {
        let caller = hash(&request.token);
        admission.begin(if request.is_for_prefix() { Activity::Prefix(caller) } else { Activity::Key(caller) });
        api.check_own_rights(&request.token).await?;
    } else {
        admission.begin(Activity::Public);
    }
    if let Some(key) = path.strip_prefix("kv/").or((path == "kv").then_some("")) {
        return match request.method {
            Method::GET => reads::get(api, request, key).await,
            Method::PUT => writes::put(api, request, key).await,
            Method::DELETE => writes::delete(api, request, key).await,
            _ => Err(ApiError::new(405, format!("method {} not allowed: use GET, PUT or DELETE", request.method))),
        };
    }
    let list = |listing| services::list(api, request, listing);
    match (request.method.as_str(), &path.splitn(3, '/').collect::<Vec<_>>()[..]) {
        ("GET", ["agent", "self"]) => describe(api, request),
        ("GET", ["status", "leader"]) => leader(api, request).await,
        ("GET", ["catalog", "datacenters"]) => {
            request.allow(&[])?;
            Ok(request.json(&[api.config.datacenter.as_str()]))
        }
        ("GET", ["catalog", "services"]) => list(Listing::Services).await,
        ("GET", ["catalog", "nodes"]) => list(Listing::Nodes).await,
        ("GET", ["catalog", "service", service]) => list(Listing::Instances(service)).await,
        ("GET", ["health", "service", service]) => list(Listing::Health(service)).await,
        ("GET", ["health", "checks", service]) => list(Listing::Checks(service)).await,
        ("GET", ["health", "state", state]) => list(Listing::ChecksInState(state)).await,
        ("PUT", ["session", "create"]) => sessions::create(api, request).await,
        ("PUT", ["session", "renew", id]) => sessions::renew(api, request, id).await,
        ("PUT", ["session", "destroy", id]) => sessions::destroy(api, request, id).await,
        ("GET", ["session", "info", id]) => sessions::info(api, request, id).await,
        (method, parts) => Err(ApiError::new(
            501,
            format!("Quorate's agent does not have {method} {:?}: {}", request.path, advice(parts, api.client.mode())),
        )),
    }
}

/// Returns what to do in place of a call that the agent lacks.
fn advice(path: &[&str], mode: Mode) -> String {
    match path {
        ["agent", "service" | "check", ..] | ["catalog", "register" | "deregister"] => format!(
            "it registers no services and runs no checks. Start the service with \
             `quorate run --check URL --mode {mode} --group SERVICE --member HOST:PORT -- PROGRAM`"
        ),
        ["txn"] => "there are no transactions. Write one key at a time, with ?cas=".to_owned(),
        ["session", "list" | "node", ..] => {
            format!("sessions are leases, which `quorate lease list --mode {mode}` shows")
        }
        ["acl", ..] => "tokens come from `quorate credential new`".to_owned(),
        _ => "docs/coming-from-consul.md lists the calls that it has".to_owned(),
    }
}

fn ready(api: &ConsulApi) -> Result<HttpResponse, ApiError> {
    // A copy that is out of date still serves, so it is no reason to take the agent away.
    api.catalogs.services.read().check_complete().map_err(|why| ApiError::new(503, why.to_string()))?;
    Ok(plain(200, "text/plain", "ok\n"))
}

fn metrics(api: &ConsulApi, admission: &Admission) -> HttpResponse {
    let (metrics, state) = (&api.metrics, api.catalogs.services.read());
    let (services, instances) = state.counts();
    metrics.services.set(services as i64);
    metrics.instances.set(instances as i64);
    metrics.is_complete.set(state.check_complete().is_ok().into());
    metrics.is_current.set(state.is_current().into());
    metrics.blocking_queries.set(admission.blocking_queries() as i64);
    plain(200, OPEN_METRICS, metrics.text())
}

/// Describes the agent. Programs read their datacenter and the name of their machine here.
fn describe(api: &ConsulApi, request: &ConsulRequest) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let (datacenter, name) = (api.config.datacenter.as_str(), &api.config.node_name);
    Ok(request.json(&json!({
        "Config": { "Datacenter": datacenter, "NodeName": name, "Server": false, "Version": env!("CARGO_PKG_VERSION") },
        "DebugConfig": {},
        "Member": { "Name": name, "Tags": { "dc": datacenter } },
        "Meta": { "quorate-mode": api.client.mode() },
    })))
}

/// Names the leader, or nobody. Scripts wait for this before they write, so in `ap` it is any
/// server that answers.
async fn leader(api: &ConsulApi, request: &ConsulRequest) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    // No server checks the access token of this caller, so all such callers share one queue.
    let _turn = api.limits.requests.wait(&AccessToken::default()).await?;
    let cluster = api.client.call(Call::cluster()).await?;
    let leader = if api.client.mode() == Mode::Ap { Some(cluster.node) } else { cluster.leader };
    let address = cluster.nodes.iter().find(|node| Some(node.id) == leader).map_or("", |node| &node.peer);
    Ok(request.json(&address))
}

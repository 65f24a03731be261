//! The list of endpoints.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::LOCATION;
use hyper::{Method, Request};
use quorate_api::Mode;
use quorate_api::path::quote;

use super::api::{ConsulApi, hash};
use super::local::{self, HealthSelector};
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, empty, plain};
use super::services::{self, Listing};
use super::{about, reads, register, sessions, writes};
use crate::health::HealthStatus;
use crate::listener::{Activity, Admission};

/// Handles one request.
pub(super) async fn route(
    api: &ConsulApi,
    admission: &Arc<Admission>,
    request: Request<Incoming>,
) -> Result<HttpResponse, ApiError> {
    match request.uri().path() {
        "/livez" => return Ok(plain(200, "text/plain", "ok\n")),
        "/readyz" => return about::ready(api),
        "/metrics" => return Ok(about::metrics(api, admission)),
        _ => {}
    }
    let uri = request.uri().clone();
    let request = &ConsulRequest::read(request, admission.clone(), &api.config).await?;
    if let Some(response) = redirect(request, uri.query()) {
        return Ok(response);
    }

    let path = request.path.strip_prefix("/v1/").unwrap_or_default();
    if path.starts_with("kv") || path.starts_with("session/") {
        let caller = hash(&request.token);
        admission.begin(if request.is_for_prefix() {
            Activity::Prefix(caller)
        } else {
            Activity::Key(caller)
        });
        api.check_own_rights(&request.token).await?;
    } else if path.starts_with("agent/") {
        admission.begin(Activity::Key(hash(&request.token)));
    } else {
        admission.begin(Activity::Public);
    }
    if let Some(key) = path.strip_prefix("kv/").or((path == "kv").then_some("")) {
        return match request.method {
            Method::GET => reads::get(api, request, key).await,
            Method::PUT => writes::put(api, request, key).await,
            Method::DELETE => writes::delete(api, request, key).await,
            _ => Err(ApiError::new(
                405,
                format!("method {} not allowed: use GET, PUT or DELETE", request.method),
            )),
        };
    }
    let list = |listing| services::list(api, request, listing);
    match (request.method.as_str(), &path.splitn(3, '/').collect::<Vec<_>>()[..]) {
        (_, ["agent", ..]) => Box::pin(route_agent(api, request, path)).await,
        ("GET", ["status", "leader"]) => about::leader(api, request).await,
        ("GET", ["status", "peers"]) => about::peers(api, request).await,
        ("GET", ["catalog", "datacenters"]) => {
            request.allow(&[])?;
            Ok(request.json(&[api.config.datacenter.as_str()]))
        }
        ("GET", ["catalog", "services"]) => list(Listing::Services).await,
        ("GET", ["catalog", "nodes"]) => list(Listing::Nodes).await,
        ("GET", ["catalog", "node", node]) => list(Listing::Node(node)).await,
        ("GET", ["health", "node", node]) => list(Listing::NodeChecks(node)).await,
        ("GET", ["catalog", "service", service]) => list(Listing::Instances(service)).await,
        ("GET", ["health", "service", service]) => list(Listing::Health(service)).await,
        ("GET", ["health", "checks", service]) => list(Listing::Checks(service)).await,
        ("GET", ["health", "state", state]) => list(Listing::ChecksInState(state)).await,
        ("PUT", ["session", "create"]) => sessions::create(api, request).await,
        ("PUT", ["session", "renew", id]) => sessions::renew(api, request, id).await,
        ("PUT", ["session", "destroy", id]) => sessions::destroy(api, request, id).await,
        ("GET", ["session", "info", id]) => sessions::info(api, request, id).await,
        (_, parts) => Err(not_implemented(api, request, parts)),
    }
}

/// Responds to a request below `agent/`. An id is the rest of the path, and may contain slashes.
async fn route_agent(
    api: &ConsulApi,
    request: &ConsulRequest,
    path: &str,
) -> Result<HttpResponse, ApiError> {
    let parts = path.split('/').collect::<Vec<_>>();
    let rest = |from: usize| parts[from..].join("/");
    let heartbeat =
        |status| async move { register::heartbeat(api, request, &rest(3), status).await };
    match (request.method.as_str(), &parts[1..]) {
        ("PUT", ["service", "register"]) => register::add_service(api, request).await,
        ("PUT", ["service", "deregister", ..]) => {
            register::remove_service(api, request, &rest(3)).await
        }
        ("PUT", ["service", "maintenance", ..]) => {
            register::maintenance(api, request, Some(&rest(3))).await
        }
        ("PUT", ["maintenance"]) => register::maintenance(api, request, None).await,
        ("PUT", ["check", "register"]) => register::add_check(api, request).await,
        ("PUT", ["check", "deregister", ..]) => {
            register::remove_check(api, request, &rest(3)).await
        }
        ("PUT", ["check", "pass", ..]) => heartbeat(Some(HealthStatus::Passing)).await,
        ("PUT", ["check", "warn", ..]) => heartbeat(Some(HealthStatus::Warning)).await,
        ("PUT", ["check", "fail", ..]) => heartbeat(Some(HealthStatus::Critical)).await,
        ("PUT", ["check", "update", ..]) => heartbeat(None).await,
        (
            method,
            ["maintenance"]
            | ["service", "register"]
            | ["service", "deregister" | "maintenance", _, ..]
            | ["check", "register" | "deregister" | "pass" | "warn" | "fail" | "update", ..],
        ) => Err(ApiError::new(405, format!("method {method} not allowed: use PUT"))),
        ("GET", ["self"]) => about::describe(api, request),
        ("GET", ["services"]) => local::services(api, request).await,
        ("GET", ["checks"]) => local::checks(api, request).await,
        ("GET", ["service", ..]) => local::service(api, request, &rest(2)).await,
        ("GET", ["health", "service", "id", ..]) => {
            local::health(api, request, HealthSelector::Id(&rest(4))).await
        }
        ("GET", ["health", "service", "name", ..]) => {
            local::health(api, request, HealthSelector::Name(&rest(4))).await
        }
        _ => Err(not_implemented(api, request, &parts)),
    }
}

fn not_implemented(api: &ConsulApi, request: &ConsulRequest, parts: &[&str]) -> ApiError {
    let advice = advice(parts, api.client.mode());
    ApiError::new(
        501,
        format!("Quorate's agent does not support {} {:?}: {advice}", request.method, request.path),
    )
}

/// Returns the suggested alternative to an unsupported endpoint.
fn advice(path: &[&str], mode: Mode) -> String {
    match path {
        ["catalog", "register" | "deregister"] => {
            "use agent/service/register, or start the service with `quorate run --check URL`"
                .to_owned()
        }
        ["agent", "members"] => {
            "agents do not know each other. Use catalog/nodes, or `quorate cluster`".to_owned()
        }
        ["txn"] => "there are no transactions. Write one key at a time, with ?cas=".to_owned(),
        ["session", "list" | "node", ..] => {
            format!("sessions are leases, which `quorate lease list --mode {mode}` shows")
        }
        ["acl", ..] => "create access tokens with `quorate credential new`".to_owned(),
        _ => "docs/coming-from-consul.md lists the supported endpoints".to_owned(),
    }
}

/// Redirects a path that has empty, `.` or `..` segments to its canonical form, as Consul does.
fn redirect(request: &ConsulRequest, query: Option<&str>) -> Option<HttpResponse> {
    let mut segments = Vec::new();
    for segment in request.path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    if request.path.ends_with('/') || segments.is_empty() {
        segments.push("");
    }
    if request.path.split('/').skip(1).eq(segments.iter().copied()) {
        return None;
    }

    let mut location =
        segments.iter().map(|segment| format!("/{}", quote(segment))).collect::<String>();
    location.extend(query.into_iter().flat_map(|query| ["?", query]));
    // After a 301, clients repeat a PUT as a GET or without its body, and report success.
    let mut response = empty(if request.method == Method::PUT { 307 } else { 301 });
    response.headers_mut().insert(LOCATION, location.try_into().ok()?);
    Some(response)
}

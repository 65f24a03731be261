//! Builds axum's router from the routes of all resources, and wraps it in [`HttpApi`], through
//! which connections, peers and the node itself send requests.
//!
//! There are two kinds of routes. A *node route*, such as `/v1/cluster`, is served at the path that
//! it declares. A *mode route* works on one of the two registries, and is served at three paths:
//!
//! ```text
//! declared   /names/{name}
//! served     /v1/cp/names/{name}    the Raft registry
//!            /v1/ap/names/{name}    the gossip registry
//!            /v1/names/{name}       the server's default mode
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, Uri};
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::MethodRouter;
use futures_util::FutureExt;
use quorate_api::{Code, Mode, ProblemBody, RelayedBody, header};
use tower_service::Service;

use super::endpoint::Endpoint;
use super::handlers::{
    batch, cluster, credentials, groups, health, leases, locks, lookup, messages, names, nodes,
    page, relay, semaphores, shared_streams, watch,
};
use super::middleware::admit_and_count;
use super::request_error::RequestError;
use super::route::Route;
use super::{ApiContext, HttpConfig, openapi, origins};
use crate::limits::{OpenConnections, Resource};
use crate::service::Principal;

/// Builds the API.
pub fn router(state: HttpConfig) -> HttpApi {
    let mode_routes = mode_routes();
    let mut node_routes = node_routes();
    let description = openapi::describe(&mode_routes, &node_routes);

    // These two routes are served, but are not part of the description.
    node_routes.push(Route::get("/", page::serve_page));
    node_routes.push(Route::get("/openapi.json", openapi::serve_description));

    let paths = group_by_path(&mode_routes, &node_routes, state.default_mode);
    let context = Arc::new(ApiContext::new(state, paths.keys().cloned().collect(), description));
    let router = build_router(&context, &paths);
    HttpApi { context, router }
}

/// Returns the routes that exist once for each mode.
fn mode_routes() -> Vec<Route> {
    let resources = [
        names::routes(),
        locks::routes(),
        semaphores::routes(),
        groups::routes(),
        leases::routes(),
        batch::routes(),
        lookup::routes(),
        watch::routes(),
        shared_streams::routes(),
        messages::routes(),
    ];
    resources.into_iter().flatten().collect()
}

/// Returns the routes of the node as a whole.
fn node_routes() -> Vec<Route> {
    let resources = [
        cluster::routes(),
        nodes::routes(),
        credentials::routes(),
        relay::routes(),
        health::routes(),
    ];
    resources.into_iter().flatten().collect()
}

/// The routes of each full path, one for each method, with the mode that they serve there. A node
/// route has no mode.
type RoutesByPath<'a> = BTreeMap<String, Vec<(&'a Route, Option<Mode>)>>;

/// Groups the routes by the full paths at which they are served.
fn group_by_path<'a>(
    mode_routes: &'a [Route],
    node_routes: &'a [Route],
    default_mode: Mode,
) -> RoutesByPath<'a> {
    let mut paths = RoutesByPath::new();
    for (prefix, mode) in [("/v1/cp", Mode::Cp), ("/v1/ap", Mode::Ap), ("/v1", default_mode)] {
        for route in mode_routes {
            paths.entry(format!("{prefix}{}", route.path)).or_default().push((route, Some(mode)));
        }
    }

    for route in node_routes {
        paths.entry(route.path.to_owned()).or_default().push((route, None));
    }
    paths
}

/// Builds axum's router. Every handler is wrapped in the middleware, and so is every fallback.
fn build_router(context: &Arc<ApiContext>, paths: &RoutesByPath) -> Router {
    let middleware = |endpoint| from_fn_with_state(Arc::new(endpoint), admit_and_count);
    let fallback_endpoint = |counter, template: &str| Endpoint {
        context: context.clone(),
        counter,
        template: template.to_owned(),
        params: Vec::new(),
        takes_body: false,
        mode: None,
    };

    // The context has one request counter for each path, in the order of `paths`.
    let mut router = Router::new();
    for (counter, (path, routes)) in paths.iter().enumerate() {
        let fallback = wrong_method.layer(middleware(fallback_endpoint(Some(counter), path)));
        let mut methods = MethodRouter::new().fallback(fallback);

        for (route, mode) in routes {
            let endpoint = Endpoint {
                context: context.clone(),
                counter: Some(counter),
                template: path.clone(),
                params: route.params.clone(),
                takes_body: route.operation.request_body.is_some(),
                mode: *mode,
            };
            methods = methods.merge(route.handler.clone().route_layer(middleware(endpoint)));
        }
        router = router.route(path, methods);
    }

    let fallback = unknown_path.layer(middleware(fallback_endpoint(None, "")));
    router.fallback(fallback).with_state(context.clone())
}

/// Rejects a path that no route has.
async fn unknown_path(uri: Uri) -> RequestError {
    let path = uri.path();
    let mut detail = format!("{path} is not a path of this API; /openapi.json lists them");

    // A key may contain slashes, which split it into several segments unless they are encoded.
    let mut keys = ["/names/", "/groups/"].into_iter().filter_map(|kind| path.split_once(kind));
    if keys.any(|(_, key)| key.contains('/')) {
        detail += ". Write a / inside a name, group or member as %2F";
    }
    RequestError { code: Code::NoSuchRoute, detail: detail.into() }
}

/// Rejects a method that the path does not have. axum adds the `Allow` header.
async fn wrong_method(method: Method, uri: Uri) -> RequestError {
    let detail = format!(
        "{} does not support {method}; the Allow header lists the supported methods",
        uri.path()
    );
    RequestError { code: Code::MethodNotAllowed, detail: detail.into() }
}

/// The whole API. [`super::serve_with`] serves it on a listener.
#[derive(Clone)]
pub struct HttpApi {
    context: Arc<ApiContext>,
    router: Router,
}

/// The resources that the clients of a server hold at the moment, for tests that look for leaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientInsight {
    pub connections: u64,
    pub streams: u64,
    pub requests: usize,
    /// The bytes of request bodies and of unsent responses.
    pub bytes: usize,
    /// The number of tenants' windows (limits on work in progress, protocol M7) that a request uses
    /// or waits for.
    pub windows: usize,
}

impl HttpApi {
    /// Handles a request from a connection or from within the process. This is not an `async fn`,
    /// because its future would then hold a second copy of the request.
    pub fn respond(&self, request: Request) -> impl Future<Output = Response> + use<> {
        // A router is always ready, so it needs no `poll_ready`.
        self.router.clone().call(request).map(|Ok(response)| response)
    }

    /// Handles a `GET` that a peer has relayed. Returns `None` if that path may not be relayed.
    pub fn respond_to_relayed(
        &self,
        path: &str,
        caller: &Principal,
    ) -> Option<impl Future<Output = RelayedBody> + use<>> {
        let mut request = relay::relayed_request(path)?;

        // The request has no access token, so it carries its principal directly.
        request.extensions_mut().insert(caller.clone());
        let responding = self.respond(request);

        Some(async {
            let (head, body) = responding.await.into_parts();
            let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
            let revision = head.headers.get(header::REVISION).and_then(|value| value.to_str().ok());
            RelayedBody {
                status: head.status.as_u16(),
                revision: revision.map(str::to_owned),
                body: String::from_utf8_lossy(&body).into_owned(),
            }
        })
    }

    /// Requests `/readyz` without a connection. The error is the reason in the response.
    pub async fn check_ready(&self) -> Result<(), String> {
        let request =
            Request::get("/readyz?timeout_ms=1500").body(Body::empty()).expect("the path is valid");
        let response = self.respond(request).await;
        if response.status().is_success() {
            return Ok(());
        }

        let body =
            to_bytes(response.into_body(), usize::MAX).await.map_err(|error| error.to_string())?;
        let problem: ProblemBody =
            serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        Err(problem.detail.unwrap_or(problem.title).into_owned())
    }

    /// Returns the resources that clients hold at the moment.
    pub fn insight(&self) -> ClientInsight {
        let taken = |resource| self.context.limits.usage(resource).0;
        let tenants = self.connections().usage();
        ClientInsight {
            connections: tenants.iter().map(|tenant| tenant.connections).sum(),
            streams: tenants.iter().map(|tenant| tenant.streams).sum(),
            requests: taken(Resource::Requests),
            bytes: taken(Resource::BodyBytes) + taken(Resource::ResponseBytes),
            windows: self.context.windows.used_len(),
        }
    }

    pub(super) fn connections(&self) -> Arc<OpenConnections> {
        self.context.state.service.connections().clone()
    }

    pub(super) fn cluster_id(&self) -> &str {
        &self.context.state.cluster_id
    }

    /// Ends all watches and inboxes, because the server stops.
    pub(super) fn end_streams(&self) {
        self.context.streams.end_all();
    }

    /// Rejects a `Host` that is not a name of this server, which may be a DNS rebinding attack. A
    /// server with credentials accepts any name, because the attacker's web page has no access
    /// token.
    pub(super) fn check_host(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), RequestError> {
        if self.context.state.service.requires_tokens() {
            return Ok(());
        }
        origins::check_host(&self.context.state, uri, headers)
    }
}

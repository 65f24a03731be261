//! The table of routes: finds the endpoint of a request by its path and method.
//!
//! This uses axum's path matcher directly. axum's router allocates for each request, which added an
//! eighth to the instructions of an `ap` lookup.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use quorate_api::Mode;

use super::dispatch::{Destination, Endpoint, RequestSource};
use super::rejection::Rejection;
use super::route::Route;
use super::{
    ApiContext, HttpState, admission, batch, cluster, groups, health, leases, messages, names,
    nodes, openapi, page, watch,
};
use crate::service::OpenConnections;

/// Builds the API.
pub fn router(state: HttpState) -> HttpApi {
    let of_modes = [
        names::routes,
        groups::routes,
        leases::routes,
        batch::routes,
        watch::routes,
        messages::routes,
    ];
    let of_modes = of_modes.iter().flat_map(|routes| routes()).collect::<Vec<_>>();
    let of_node = [cluster::routes, nodes::routes, health::routes]
        .iter()
        .flat_map(|routes| routes())
        .collect::<Vec<_>>();
    let undescribed = [
        Route::new(Method::GET, "/", |request, _| Box::pin(page::show(request))),
        Route::new(Method::GET, "/openapi.json", |request, _| Box::pin(openapi::show(request))),
    ];
    let mut paths = BTreeMap::<String, Vec<(&Route, Option<Mode>)>>::new();
    for (prefix, mode) in [("/v1/cp", Mode::Cp), ("/v1/ap", Mode::Ap), ("/v1", state.default_mode)]
    {
        for route in &of_modes {
            paths.entry(format!("{prefix}{}", route.path)).or_default().push((route, Some(mode)));
        }
    }
    for route in of_node.iter().chain(&undescribed) {
        paths.entry(route.path.to_owned()).or_default().push((route, None));
    }
    let description = openapi::describe(&of_modes, &of_node);
    let context = Arc::new(ApiContext::new(state, paths.keys().cloned().collect(), description));
    let endpoint =
        |counter, destination| Endpoint { context: context.clone(), counter, destination };
    let mut router = matchit::Router::new();
    for (counter, (path, routes)) in paths.iter().enumerate() {
        let allowed = allow_header(routes.iter().map(|(route, _)| &route.method));
        let other = endpoint(Some(counter), Destination::WrongMethod(allowed));
        let mut methods = Vec::new();
        for (Route { method, handler, params, .. }, mode) in routes {
            let route = Destination::Route {
                handler: *handler,
                template: path.clone(),
                params: params.clone(),
                mode: *mode,
            };
            methods.push((method.clone(), endpoint(Some(counter), route)));
        }
        router
            .insert(path, PathEndpoints { methods, other })
            .expect("no two paths of the API match one request");
    }
    let no_route = Arc::new(endpoint(None, Destination::NoRoute));
    HttpApi { context, router: Arc::new(router), no_route }
}

/// The endpoints of one path.
struct PathEndpoints {
    methods: Vec<(Method, Endpoint)>,
    other: Endpoint,
}

impl PathEndpoints {
    /// Returns the endpoint for a method. HEAD uses the GET endpoint, and the server omits the
    /// body.
    fn find(&self, method: &Method) -> &Endpoint {
        let method = if *method == Method::HEAD { &Method::GET } else { method };
        self.methods
            .iter()
            .find(|(known, _)| known == method)
            .map_or(&self.other, |(_, endpoint)| endpoint)
    }
}

fn allow_header<'m>(methods: impl Iterator<Item = &'m Method>) -> HeaderValue {
    let names =
        methods.map(|method| if method == Method::GET { "GET,HEAD" } else { method.as_str() });
    HeaderValue::try_from(names.collect::<Vec<_>>().join(",")).expect("methods are visible ASCII")
}

/// The whole API. [`super::serve_with`] serves it on a listener.
#[derive(Clone)]
pub struct HttpApi {
    context: Arc<ApiContext>,
    router: Arc<matchit::Router<PathEndpoints>>,
    no_route: Arc<Endpoint>,
}

impl HttpApi {
    /// Handles one request.
    #[cfg(test)]
    pub async fn respond<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: axum::body::HttpBody<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<axum::BoxError>,
    {
        self.respond_from(request.map(Body::new), None).await
    }

    /// Requests `/readyz` without a connection. The error is the reason in the response.
    pub async fn check_ready(&self) -> Result<(), String> {
        let request =
            Request::get("/readyz?timeout_ms=1500").body(Body::empty()).expect("the path is valid");
        let response = self.respond_from(request, None).await;
        if response.status().is_success() {
            return Ok(());
        }
        let body = axum::body::to_bytes(response.into_body(), usize::MAX)
            .await
            .map_err(|error| error.to_string())?;
        let problem: quorate_api::ProblemBody =
            serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        Err(problem.detail.unwrap_or(problem.title).into_owned())
    }

    /// Handles a request from a connection or from within the process. This is not an `async fn`,
    /// because its future would then hold a second copy of the request.
    pub(super) fn respond_from(
        &self,
        request: Request<Body>,
        from: Option<RequestSource<'_>>,
    ) -> impl Future<Output = Response<Body>> {
        let path = self.router.at(request.uri().path()).ok().map(|found| found.value);
        let endpoint = path.map_or(&*self.no_route, |path| path.find(request.method()));
        endpoint.respond(request, from)
    }

    pub(super) fn connections(&self) -> Arc<OpenConnections> {
        self.context.state.service.connections().clone()
    }

    pub(super) fn cluster_id(&self) -> &str {
        &self.context.state.cluster_id
    }

    pub(super) fn end_streams(&self) {
        self.context.streams.end();
    }

    /// Rejects a Host that is not a name of this server. With credentials any name is accepted,
    /// because an attacker's web page has no access token.
    pub(super) fn check_host(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), Rejection> {
        match self.context.state.service.anybody() {
            None => Ok(()),
            Some(_) => admission::check_host(&self.context.state, uri, headers),
        }
    }
}

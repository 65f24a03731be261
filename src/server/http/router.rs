//! The table of routes: finds the endpoint of a request by its path and method.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response};
use axum::routing::{MethodFilter, any};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use quorate_api::Mode;

use super::dispatch::{Destination, Endpoint};
use super::rejection::Rejection;
use super::route::Route;
use super::{
    ApiContext, HttpState, admission, batch, cluster, groups, health, leases, messages, names, nodes, openapi, page,
    watch,
};

/// Builds the API.
pub fn router(state: HttpState) -> HttpApi {
    let of_modes = [names::routes, groups::routes, leases::routes, batch::routes, watch::routes, messages::routes];
    let of_modes = of_modes.iter().flat_map(|routes| routes()).collect::<Vec<_>>();
    let of_node =
        [cluster::routes, nodes::routes, health::routes].iter().flat_map(|routes| routes()).collect::<Vec<_>>();
    let undescribed = [
        Route::new(Method::GET, "/", |request, _| Box::pin(page::show(request))),
        Route::new(Method::GET, "/openapi.json", |request, _| Box::pin(openapi::show(request))),
    ];
    let mut paths = BTreeMap::<String, Vec<(&Route, Option<Mode>)>>::new();
    for (prefix, mode) in [("/v1/cp", Mode::Cp), ("/v1/ap", Mode::Ap), ("/v1", state.default_mode)] {
        for route in &of_modes {
            paths.entry(format!("{prefix}{}", route.path)).or_default().push((route, Some(mode)));
        }
    }
    for route in of_node.iter().chain(&undescribed) {
        paths.entry(route.path.to_owned()).or_default().push((route, None));
    }
    let description = openapi::describe(&of_modes, &of_node);
    let context = Arc::new(ApiContext::new(state, paths.keys().cloned().collect(), description));
    // A plain handler for each endpoint, and no layers or extractors: each of those would allocate
    // for every request.
    let endpoint = |counter, destination| {
        let endpoint = Arc::new(Endpoint { context: context.clone(), counter, destination });
        move |request: Request<Body>| async move { endpoint.answer(request).await }
    };
    let mut router = Router::new().fallback(endpoint(None, Destination::NoRoute));
    for (counter, (path, routes)) in paths.iter().enumerate() {
        // With `fallback` in place of `any`, axum would add `Allow` to refusals and preflights too.
        let allowed = allow_header(routes.iter().map(|(route, _)| &route.method));
        let mut methods = any(endpoint(Some(counter), Destination::WrongMethod(allowed)));
        for (Route { method, handler, params, .. }, mode) in routes {
            let filter = MethodFilter::try_from(method.clone()).expect("routes have standard methods");
            let route =
                Destination::Route { handler: *handler, template: path.clone(), params: params.clone(), mode: *mode };
            methods = methods.on(filter, endpoint(Some(counter), route));
        }
        router = router.route(path, methods);
    }
    // Without `with_state`, axum would make a service of the handler for every request.
    HttpApi { context, router: TowerToHyperService::new(router.with_state(())) }
}

/// Returns the value of the `Allow` header. axum answers HEAD with the handler of GET.
fn allow_header<'m>(methods: impl Iterator<Item = &'m Method>) -> HeaderValue {
    let names = methods.map(|method| if method == Method::GET { "GET,HEAD" } else { method.as_str() });
    HeaderValue::try_from(names.collect::<Vec<_>>().join(",")).expect("methods are visible ASCII")
}

/// The whole API. It answers single requests, or those of a listener with [`super::serve()`].
#[derive(Clone)]
pub struct HttpApi {
    context: Arc<ApiContext>,
    router: TowerToHyperService<Router>,
}

impl HttpApi {
    /// Answers one request.
    pub async fn answer<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<axum::BoxError>,
    {
        let Ok(response) = self.router.call(request).await;
        response
    }

    pub(super) fn end_streams(&self) {
        self.context.streams.end();
    }

    /// Refuses a Host that is no name of this server. With credentials every name will do: a
    /// foreign web page has none.
    pub(super) fn check_host(&self, headers: &HeaderMap) -> Result<(), Rejection> {
        match self.context.state.service.anybody() {
            None => Ok(()),
            Some(_) => admission::check_host(&self.context.state, headers),
        }
    }
}

//! The table of routes, and the way of a request from admission to its handler.

use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::header::{ACCESS_CONTROL_REQUEST_METHOD, HeaderMap, HeaderName, ORIGIN};
use axum::http::request::Parts;
use axum::http::{Method, Request, Response};
use matchit::Router;
use quorate_api::{Code, Mode, header};
use utoipa::openapi::path::{HttpMethod, Operation, Paths};

use super::admission::{self, Permit, Resource};
use super::auth::{self, CurrentCredentials, Principal};
use super::mode_api::ModeApi;
use super::openapi::{self, Schemas};
use super::request::HttpRequest;
use super::response::{Rejection, is_command, method_not_allowed, no_such_route};
use super::{ApiContext, HttpState, batch, cluster, groups, health, leases, messages, names, nodes, page, watch};

const NODE: HeaderName = HeaderName::from_static(header::NODE);
/// The longest answer that is not counted: its connection has a buffer of this size anyway.
const SHORT_ANSWER_LEN: u64 = 4 * 1024;

type ResponseFuture<'a> = Pin<Box<dyn Future<Output = Response<Body>> + Send + 'a>>;

/// Answers a request. The argument is the API of the path's mode.
type Handler = for<'a> fn(&'a ModeApi, HttpRequest) -> ResponseFuture<'a>;

/// Builds the API.
pub fn router(state: HttpState) -> HttpApi {
    let (of_modes, of_node) = (mode_handlers(), node_handlers());
    let mut routes = Routes::default();
    let prefixes = [("/v1/cp", Mode::Cp), ("/v1/ap", Mode::Ap), ("/v1", state.default_mode)];
    for (path, method, handler) in of_modes.all {
        for (prefix, mode) in prefixes {
            routes.add(format!("{prefix}{path}"), mode, method.clone(), handler);
        }
    }
    let undescribed: [(&str, Handler); 2] = [
        ("/", |api, request| Box::pin(page::show(&api.context, request))),
        ("/openapi.json", |api, _| Box::pin(async { openapi::show(&api.context) })),
    ];
    let undescribed = undescribed.map(|(path, handler)| (path.to_owned(), Method::GET, handler));
    for (path, method, handler) in of_node.all.into_iter().chain(undescribed) {
        routes.add(path, state.default_mode, method, handler);
    }
    let mut document = openapi::Document::new();
    document.add_for_modes(of_modes.schemas, of_modes.paths);
    document.add(of_node.schemas, of_node.paths);
    let context = Arc::new(ApiContext::new(state, routes, document.finish()));
    let modes = [Mode::Cp, Mode::Ap].map(|mode| ModeApi::new(mode, context.clone()));
    HttpApi { context, modes: Arc::new(modes), credentials: None }
}

/// Collects handlers, each with its description by `#[utoipa::path]`. `$context` is their first
/// argument.
macro_rules! handlers {
    ($api:ident => $context:expr; $($handler:path),* $(,)?) => {{
        let mut handlers = Handlers::default();
        let mut schemas = Vec::new();
        $(
            let (path, operation, methods) = utoipa_axum::routes!(@resolve_types $handler : schemas);
            handlers.add(path, methods, operation, |$api, request| Box::pin($handler($context, request)));
        )*
        handlers.schemas = schemas;
        handlers
    }};
}

fn mode_handlers() -> Handlers {
    handlers![api => api;
        names::list, names::whereis, names::register, names::unregister,
        groups::list, groups::members, groups::membership, groups::join, groups::leave, groups::http_sd,
        leases::list, leases::create, leases::keep_alive_each, leases::status, leases::revoke, leases::keep_alive,
        batch::apply, watch::watch, messages::send, messages::publish, messages::inbox,
    ]
}

fn node_handlers() -> Handlers {
    handlers![api => &api.context;
        cluster::status, nodes::add, nodes::promote, nodes::remove, nodes::transfer_leader, nodes::snapshot,
        nodes::backup, cluster::conflicts, cluster::acknowledge,
        cluster::faults, cluster::set_faults, cluster::clear_faults, cluster::probe,
        health::livez, health::readyz, health::metrics,
    ]
}

/// The whole API. It answers single requests, or those of a listener with [`super::serve()`].
#[derive(Clone)]
pub struct HttpApi {
    context: Arc<ApiContext>,
    /// The APIs of `cp` and `ap`, in this order.
    modes: Arc<[ModeApi; 2]>,
    credentials: Option<CurrentCredentials>,
}

impl HttpApi {
    /// Requires a credential for everything that is not public.
    pub fn with_credentials(mut self, credentials: CurrentCredentials) -> Self {
        self.credentials = Some(credentials);
        self
    }

    pub(super) fn end_streams(&self) {
        self.context.streams.end();
    }

    /// Answers one request.
    pub async fn answer<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: HttpBody<Data = axum::body::Bytes> + Send + 'static,
        B::Error: Into<axum::BoxError>,
    {
        let (head, body) = request.into_parts();
        let (method, route) = (head.method.clone(), self.context.routes.find(head.uri.path()));
        let origin = head.headers.get(ORIGIN).cloned();
        let is_known = origin.as_ref().is_some_and(|origin| admission::is_known_origin(&self.context.state, origin));
        let mut response = match self.admit(&head, is_known) {
            Ok((caller, permit)) => {
                let is_public = auth::is_public(head.uri.path());
                let request = HttpRequest {
                    method: head.method,
                    uri: head.uri,
                    headers: head.headers,
                    body: Body::new(body),
                    caller: caller.clone(),
                    permit,
                };
                let response = self.dispatch(request, route).await;
                // Public answers share their text, however many callers read it.
                if is_public { response } else { self.limit_answer(response, &caller, &method) }
            }
            Err(refused) => *refused,
        };
        if let Some(origin) = origin.filter(|_| is_known) {
            admission::share_with(response.headers_mut(), &origin);
        }
        response.headers_mut().insert(NODE, self.context.node.clone());
        let code = response.extensions().get::<Code>().copied();
        self.context.requests.count(route, method.as_str(), response.status().as_u16(), code);
        if code == Some(Code::Overloaded) {
            self.context.state.meter.overloaded.inc();
        }
        response
    }

    /// Identifies the caller of a request and takes a permit, or returns the refusal.
    fn admit(&self, head: &Parts, origin_is_known: bool) -> Result<(Principal, Permit), Box<Response<Body>>> {
        let Parts { method, uri, headers, extensions, .. } = head;
        if headers.contains_key(ORIGIN) {
            if !origin_is_known {
                return Err(Box::new(admission::foreign_origin().respond(method)));
            }
            if method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
                return Err(Box::new(admission::preflight()));
            }
        }
        let caller = match self.credentials.as_ref().map(|known| known.load().authenticate(headers)) {
            // Code that calls this API within the process may have named the caller.
            None => extensions.get::<Principal>().cloned().unwrap_or_else(Principal::anybody),
            Some(Ok(known)) => known,
            Some(Err(_)) if auth::is_public(uri.path()) => Principal::unknown(),
            Some(Err(error)) => return Err(Box::new(error.respond(method))),
        };
        let permit = Permit::new(&self.context.limits, &caller);
        match permit.take_or_refuse(Resource::Requests, 1) {
            Err(rejection) if !admission::is_unlimited(uri.path()) => Err(Box::new(rejection.respond(method))),
            Ok(()) | Err(_) => Ok((caller, permit)),
        }
    }

    /// Calls the handler of a request's route and method.
    fn dispatch(&self, request: HttpRequest, route: Option<usize>) -> ResponseFuture<'_> {
        let Some(route) = route.map(|place| &self.context.routes.all[place]) else {
            return Box::pin(ready(no_such_route(&request)));
        };
        let [cp, ap] = &*self.modes;
        match route.handler(&request.method) {
            Some(handler) => handler(if route.mode == Mode::Cp { cp } else { ap }, request),
            None => Box::pin(ready(method_not_allowed(&request, route.allowed()))),
        }
    }

    /// Counts the bytes of a long answer until it is sent. Refuses a query if there is no room.
    fn limit_answer(&self, response: Response<Body>, caller: &Principal, method: &Method) -> Response<Body> {
        let Some(len) = response.body().size_hint().exact().filter(|len| *len > SHORT_ANSWER_LEN) else {
            return response;
        };
        let permit = Permit::new(&self.context.limits, caller);
        // A command may have been applied, so the response must not claim that it was not.
        if !permit.take(Resource::AnswerBytes, len as usize) && !is_command(method) {
            return Rejection::overloaded("callers have yet to read other answers; try again in a moment")
                .respond(method);
        }
        permit.attach(response)
    }

    /// Refuses a Host that is no name of this server. With credentials every name will do: a
    /// foreign web page has none.
    pub(super) fn check_host(&self, headers: &HeaderMap) -> Result<(), Rejection> {
        match self.credentials {
            Some(_) => Ok(()),
            None => admission::check_host(&self.context.state, headers),
        }
    }
}

/// Handlers with their paths, methods and descriptions.
#[derive(Default)]
struct Handlers {
    schemas: Schemas,
    paths: Paths,
    all: Vec<(String, Method, Handler)>,
}

impl Handlers {
    fn add(&mut self, path: String, methods: Vec<HttpMethod>, operation: Operation, handler: Handler) {
        for method in &methods {
            let method = match method {
                HttpMethod::Get => Method::GET,
                HttpMethod::Put => Method::PUT,
                HttpMethod::Post => Method::POST,
                HttpMethod::Delete => Method::DELETE,
                HttpMethod::Options | HttpMethod::Head | HttpMethod::Patch | HttpMethod::Trace => {
                    unreachable!("no handler is for such a method")
                }
            };
            self.all.push((path.clone(), method, handler));
        }
        self.paths.add_path_operation(path, methods, operation);
    }
}

/// All routes of the API.
#[derive(Default)]
pub(super) struct Routes {
    all: Vec<Route>,
    /// The index of each path in `all`.
    places: Router<usize>,
}

/// The handlers of one path.
struct Route {
    path: String,
    mode: Mode,
    handlers: Vec<(Method, Handler)>,
}

impl Routes {
    fn add(&mut self, path: String, mode: Mode, method: Method, handler: Handler) {
        if let Some(route) = self.all.iter_mut().find(|route| route.path == path) {
            route.handlers.push((method, handler));
            return;
        }
        self.places.insert(&path, self.all.len()).expect("no two paths of the API match one request");
        self.all.push(Route { path, mode, handlers: vec![(method, handler)] });
    }

    /// Returns the index of the route for a path.
    fn find(&self, path: &str) -> Option<usize> {
        self.places.at(path).ok().map(|found| *found.value)
    }

    /// Returns the paths of all routes, in the order of their indexes.
    pub fn paths(&self) -> impl Iterator<Item = String> {
        self.all.iter().map(|route| route.path.clone())
    }
}

impl Route {
    /// Returns the handler of a method. HEAD has that of GET; the server leaves the body out.
    fn handler(&self, method: &Method) -> Option<Handler> {
        let method = if *method == Method::HEAD { &Method::GET } else { method };
        self.handlers.iter().find(|(known, _)| known == method).map(|(_, handler)| *handler)
    }

    /// Returns the value of the `Allow` header.
    fn allowed(&self) -> String {
        let name = |method: &Method| if *method == Method::GET { "GET,HEAD" } else { method.as_str() }.to_owned();
        self.handlers.iter().map(|(method, _)| name(method)).collect::<Vec<_>>().join(",")
    }
}

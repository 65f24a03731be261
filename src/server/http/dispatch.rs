//! Dispatches a request through admission control to its handler, and adds the common response
//! headers.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::header::{ACCESS_CONTROL_REQUEST_METHOD, HeaderName, HeaderValue, ORIGIN};
use axum::http::request::Parts;
use axum::http::{Method, Request, Response};
use quorate_api::{Code, Mode, header};

use super::admission::{self, Permit, Resource};
use super::params::Param;
use super::rejection::Rejection;
use super::request::HttpRequest;
use super::response::{discard_body, is_command, method_not_allowed, no_such_route};
use super::route::Handler;
use super::{ApiContext, auth};
use crate::service::{ConnectionTicket, Principal};

const MODE: HeaderName = HeaderName::from_static(header::MODE);
const NODE: HeaderName = HeaderName::from_static(header::NODE);
/// Responses up to this size are not charged, because their connection has a buffer of this size
/// anyway.
const SHORT_RESPONSE_LEN: u64 = 4 * 1024;

/// The connection over which a request has come.
#[derive(Clone, Copy)]
pub(super) struct RequestSource<'a> {
    pub address: Option<IpAddr>,
    pub ticket: &'a ConnectionTicket,
}

/// The target of a routed request. Requests without a route also have an endpoint, because they
/// pass admission control and are counted like all others.
pub(super) struct Endpoint {
    pub context: Arc<ApiContext>,
    /// The index of the path's request counters, or `None` for an unknown path.
    pub counter: Option<usize>,
    pub destination: Destination,
}

pub(super) enum Destination {
    Route {
        handler: Handler,
        template: String,
        params: Vec<Param>,
        /// `None` for routes that do not belong to a mode.
        mode: Option<Mode>,
    },
    /// The path has only the methods in this `Allow` header.
    WrongMethod(HeaderValue),
    NoRoute,
}

impl Endpoint {
    pub async fn respond(
        &self,
        request: Request<Body>,
        from: Option<RequestSource<'_>>,
    ) -> Response<Body> {
        let context = &*self.context;
        let (head, mut body) = request.into_parts();
        let origin = head.headers.get(ORIGIN);
        let is_known =
            origin.is_some_and(|origin| admission::is_known_origin(&context.state, origin));
        let mut response = match self.admit(&head, from, is_known) {
            Ok((caller, permit)) => {
                let response = self.call(&head, &mut body, &caller, &permit).await;
                // A batch has reserved room for its response, which must not count twice.
                drop(permit);
                let response = self.limit_response(response, &head, &caller);
                match response.extensions().get() {
                    Some(Code::Forbidden) => context.state.service.rejected_clients().add(&caller),
                    Some(Code::Overloaded) => {
                        context.state.service.connections().note_rejection(&caller)
                    }
                    Some(_) | None => {}
                }
                response
            }
            Err(rejected) => *rejected,
        };
        discard_body(&head, &mut body, &mut response).await;
        if let Some(origin) = origin.filter(|_| is_known) {
            admission::share_with(response.headers_mut(), origin);
        }
        response.headers_mut().insert(NODE, context.node.clone());
        let code = response.extensions().get::<Code>().copied();
        context.requests.count(
            self.counter,
            head.method.as_str(),
            response.status().as_u16(),
            code,
        );
        if code == Some(Code::Overloaded) {
            context.state.service.meter().overloaded.inc();
        }
        response
    }

    /// Authenticates a request and takes a permit, or returns the rejection.
    fn admit(
        &self,
        head: &Parts,
        from: Option<RequestSource<'_>>,
        origin_is_known: bool,
    ) -> Result<(Principal, Permit), Box<Response<Body>>> {
        let Parts { method, uri, headers, .. } = head;
        if headers.contains_key(ORIGIN) {
            if !origin_is_known {
                return Err(Box::new(admission::foreign_origin().respond(method)));
            }
            if method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
                return Err(Box::new(admission::preflight()));
            }
        }
        self.context
            .cluster_id
            .check(headers)
            .map_err(|rejection| Box::new(rejection.respond(method)))?;
        let address = from.and_then(|from| from.address);
        let caller = match auth::authenticate(&self.context.state.service, head) {
            Ok(caller) => caller.at(address),
            // These requests are bounded by the connection limit. If they were charged,
            // unauthenticated clients could exhaust the request limit.
            Err(_) if auth::is_public(uri.path()) => {
                return Ok((
                    Principal::unknown(),
                    Permit::new(&self.context.limits, &Principal::unknown()),
                ));
            }
            Err(error) => {
                self.context
                    .state
                    .service
                    .rejected_clients()
                    .add(&Principal::unknown().at(address));
                return Err(Box::new(error.respond(method)));
            }
        };
        let permit = Permit::new(&self.context.limits, &caller);
        let admitted = match from.is_none_or(|from| from.ticket.admit(&caller)) {
            true => permit.take_or_reject(Resource::Requests, 1),
            false => Err(Rejection::overloaded(
                "this node has reached its connection limit; the request was not processed",
            )),
        };
        match admitted {
            Err(rejection) if !admission::is_unlimited(uri.path()) => {
                self.context.state.service.connections().note_rejection(&caller);
                Err(Box::new(rejection.respond(method)))
            }
            Ok(()) | Err(_) => Ok((caller, permit)),
        }
    }

    async fn call(
        &self,
        head: &Parts,
        body: &mut Body,
        caller: &Principal,
        permit: &Permit,
    ) -> Response<Body> {
        let (handler, template, declared, path_mode) = match &self.destination {
            Destination::Route { handler, template, params, mode } => {
                (handler, template, params, *mode)
            }
            Destination::WrongMethod(allowed) => return method_not_allowed(head, allowed),
            Destination::NoRoute => return no_such_route(head),
        };
        if path_mode.is_some()
            && let Some(why) = self.context.state.service.suspension()
        {
            return Rejection { code: Code::Starting, detail: why.into() }.respond(&head.method);
        }
        let mode = path_mode.unwrap_or(self.context.state.default_mode);
        let request =
            HttpRequest { context: &self.context, head, caller, permit, mode, template, declared };
        let mut response = handler(&request, body)
            .await
            .unwrap_or_else(|rejection| rejection.respond(&head.method));
        if let Some(mode) = path_mode {
            response.headers_mut().insert(MODE, HeaderValue::from_static(mode.as_str()));
        }
        response
    }

    /// Counts the bytes of a long response until it is sent. Rejects a query if there is no room.
    fn limit_response(
        &self,
        response: Response<Body>,
        head: &Parts,
        caller: &Principal,
    ) -> Response<Body> {
        let len = response.body().size_hint().exact();
        // Public responses share one buffer, regardless of how many clients read them.
        let Some(len) =
            len.filter(|len| *len > SHORT_RESPONSE_LEN && !auth::is_public(head.uri.path()))
        else {
            return response;
        };
        let permit = Permit::new(&self.context.limits, caller);
        // A command may have been applied, so the response must not claim that it was not.
        if !permit.take(Resource::ResponseBytes, len as usize) && !is_command(&head.method) {
            return Rejection::overloaded(
                "too many responses are waiting to be read by clients; try again in a moment",
            )
            .respond(&head.method);
        }
        permit.attach(response)
    }
}

//! The middleware around every handler.
//!
//! Before the handler, *admission control* decides whether the request may run. It checks, in this
//! order:
//!
//! - the origin of a request from a web page (403)
//! - the cluster that the client expects (421)
//! - the access token (401)
//! - the limits on memory, connections, requests and CPU time (429)
//! - that the node has not suspended its registries (503)
//!
//! Limits are shared fairly among *tenants*. A tenant is a credential, or else a client address.
//! Three values keep track of what a tenant holds:
//!
//! - A [`ConnectionTicket`] is one connection's place among the open connections.
//! - A [`Permit`] holds the resources that are *charged* to one request or response, and releases
//!   them when it is dropped.
//! - A credential's *usage* is the sum of its permits. A client that does not compete with other
//!   credentials has none, and only the node's total limits its permits.
//!
//! CPU time is shared in *turns*. A turn is the permission to poll a connection once, and its time
//! is charged to the connection's tenant. Connections queue for turns only while the node is busy.
//! A tenant is *congested* if many of its requests have queued for long (protocol M6).
//!
//! Some paths are exempt from some checks:
//!
//! | exempt from | paths |
//! |---|---|
//! | the access token | `/livez`, `/readyz`, `/`, `/openapi.json` |
//! | the limits on connections and requests | `/livez`, `/readyz`, `/v1/faults`, `/metrics` |
//! | rejection for congestion | `/livez`, `/readyz`, `/v1/faults`, keep-alives, watches |
//!
//! After the handler, the middleware charges a long response until it is sent, adds the common
//! headers, and counts the request for the metrics.

use std::sync::Arc;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{Request, State};
use axum::http::Method;
use axum::http::header::{ACCESS_CONTROL_REQUEST_METHOD, HeaderName, HeaderValue, ORIGIN};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::FutureExt;
use quorate_api::{Code, header};

use super::auth::AuthError;
use super::endpoint::{Admitted, Endpoint, RequestSource, take_or_reject};
use super::request_error::RequestError;
use super::response::{close_after, is_command};
use super::unread_body::UnreadBody;
use super::{auth, origins};
use crate::limits::{ConnectionTicket, Permit, Resource, Tenant, WorkClass};
use crate::service::Principal;

const MODE: HeaderName = HeaderName::from_static(header::MODE);
const NODE: HeaderName = HeaderName::from_static(header::NODE);

/// Responses up to this size are not charged, because their connection has a buffer of this size
/// anyway.
const SHORT_RESPONSE_LEN: u64 = 4 * 1024;

/// A longer body, together with its head, may grow the buffers of its connection.
const SHORT_BODY_LEN: u64 = 6 * 1024;

/// Runs the handler if the request is admitted, and then completes and counts the response.
pub(super) async fn admit_and_count(
    State(endpoint): State<Arc<Endpoint>>,
    mut request: Request,
    next: Next,
) -> Response {
    let context = &*endpoint.context;
    let method = request.method().clone();
    let known_origin = match request.headers().get(ORIGIN) {
        Some(origin) if origins::is_known_origin(&context.state, origin) => Some(origin.clone()),
        Some(_) | None => None,
    };

    // A rejected request, or its handler, may leave a part of the body unread.
    let unread = UnreadBody::share(&mut request);

    let mut response = match endpoint.admit(&request, known_origin.is_some()) {
        Ok((caller, permit)) => {
            // The connection got its current turn before this request's tenant was known. On a busy
            // node, wait for a turn that is charged to that tenant.
            if let Some(source) = request.extensions().get::<Arc<RequestSource>>() {
                source.turns.job(WorkClass::Request).turn().await;
            }

            let admitted =
                Arc::new(Admitted { endpoint: endpoint.clone(), caller: caller.clone(), permit });
            request.extensions_mut().insert(admitted.clone());
            let response = next.run(request).await;

            // A batch has reserved memory for its response on the request's permit. Release that
            // before the real response is charged, or it would count twice.
            drop(admitted);
            endpoint.complete_response(response, &method, &caller)
        }
        Err(rejected) => *rejected,
    };

    // The remaining steps apply to rejected requests too.
    if let Some(unread) = unread {
        unread.discard(&mut response).await;
    }
    if let Some(origin) = &known_origin {
        origins::add_cors_headers(response.headers_mut(), origin);
    }
    response.headers_mut().insert(NODE, context.node.clone());

    let code = response.extensions().get::<Code>().copied();
    context.requests.count(endpoint.counter, method.as_str(), response.status().as_u16(), code);
    if code == Some(Code::Overloaded) {
        context.state.service.meter().overloaded.inc();
    }
    response
}

impl Endpoint {
    /// Returns the client and the permit of a request, or the response that rejects it.
    fn admit(
        &self,
        request: &Request,
        origin_is_known: bool,
    ) -> Result<(Principal, Permit), Box<Response>> {
        let service = &self.context.state.service;
        let method = request.method();
        let headers = request.headers();
        let reject = |error: RequestError| Box::new(error.respond(method));

        // A browser sends its preflight without an access token, so origins are handled first.
        if headers.contains_key(ORIGIN) {
            if !origin_is_known {
                return Err(reject(origins::foreign_origin_error()));
            }
            if method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
                return Err(Box::new(origins::preflight_response()));
            }
        }

        // A client that has reached the wrong cluster must fail over, and would not after a 401.
        self.context.cluster_id.check(headers).map_err(reject)?;

        let source = request.extensions().get::<Arc<RequestSource>>();
        let address = source.and_then(|source| source.address);
        let caller = match auth::authenticate(service, request) {
            Ok(caller) => caller.at(address),
            // A public path needs no access token. Such a request is not charged, or
            // unauthenticated clients could exhaust the request limit. The connection limit still
            // bounds it.
            Err(_) if auth::is_public(&self.template) => {
                return Ok((Principal::unknown(), Permit::new(&self.context.limits, None)));
            }
            Err(error) => {
                let rejected = service.rejected_clients();
                match &error {
                    AuthError::Unavailable(_) => {}
                    AuthError::Expired(name) => rejected.add_expired(name.clone(), address),
                    AuthError::Missing | AuthError::Invalid => {
                        rejected.add(&Principal::unknown().at(address));
                    }
                }
                return Err(Box::new(error.respond(method)));
            }
        };

        let tenant = caller.tenant();
        if !self.has_memory_for_body(request, &tenant) {
            service.connections().note_rejection(&tenant);
            let mut response = reject(RequestError::overloaded(
                "this client's connections have no memory left for a long request; try again in a \
                 moment",
            ));
            // Waiting for the rest of the body would take the memory that is missing.
            close_after(&mut response);
            return Err(response);
        }

        let permit = Permit::new(&self.context.limits, caller.usage());
        if let Err(error) = self.charge_request(&permit, source, &tenant) {
            service.connections().note_rejection(&tenant);
            return Err(reject(error));
        }

        // A node that may have formed a second cluster serves neither mode (protocol T11).
        if self.mode.is_some()
            && let Some(reason) = service.suspension()
        {
            return Err(reject(RequestError { code: Code::Starting, detail: reason.into() }));
        }
        Ok((caller, permit))
    }

    /// Returns whether the connection's buffers may grow for the declared body (protocol M5).
    fn has_memory_for_body(&self, request: &Request, tenant: &Tenant) -> bool {
        request.body().size_hint().lower() <= SHORT_BODY_LEN
            || is_unlimited(&self.template)
            || self.context.state.service.connections().has_room_to_grow(tenant)
    }

    /// Charges a request to its tenant. Rejects the request if the tenant has used up its share of
    /// connections or requests (protocol M5), or of the CPU (protocol M6).
    fn charge_request(
        &self,
        permit: &Permit,
        source: Option<&Arc<RequestSource>>,
        tenant: &Tenant,
    ) -> Result<(), RequestError> {
        // A request to an unlimited path is charged too, but proceeds even if that fails.
        let ticket = source.map(|source| &source.ticket);
        if let Err(error) = take_connection_and_request(permit, ticket, tenant)
            && !is_unlimited(&self.template)
        {
            return Err(error);
        }

        // A request that the node sends to itself has no connection, and does not queue for the
        // CPU.
        let Some(source) = source else { return Ok(()) };
        source.turns.attribute_to(tenant);
        if source.turns.is_congested(WorkClass::Request)
            && is_rejected_when_congested(&self.template)
        {
            return Err(RequestError::congested());
        }
        Ok(())
    }

    /// Turns a handler's response into the one that the client gets.
    fn complete_response(
        &self,
        mut response: Response,
        method: &Method,
        caller: &Principal,
    ) -> Response {
        // A handler's error is only a placeholder so far, because its body depends on the method.
        if let Some(error) = response.extensions().get::<RequestError>() {
            response = error.respond(method);
        }
        if let Some(mode) = self.mode {
            response.headers_mut().insert(MODE, HeaderValue::from_static(mode.as_str()));
        }

        let response = self.charge_response(response, method, caller);

        // Record the handler's rejections for the operator. Admission control records its own.
        let service = &self.context.state.service;
        match response.extensions().get() {
            Some(Code::Forbidden) => service.rejected_clients().add(caller),
            Some(Code::Overloaded) => service.connections().note_rejection(&caller.tenant()),
            Some(_) | None => {}
        }
        response
    }

    /// Charges a long response to its client until it is sent. If that exceeds the limit, the
    /// response to a query is replaced with a 429.
    fn charge_response(&self, response: Response, method: &Method, caller: &Principal) -> Response {
        // A stream has no exact length, and is charged to its connection instead.
        let Some(len) = response.body().size_hint().exact() else { return response };

        // Public responses share one buffer, regardless of how many clients read them.
        if len <= SHORT_RESPONSE_LEN || auth::is_public(&self.template) {
            return response;
        }

        // A command may have been applied, so its response is sent even beyond the limit.
        let permit = Permit::new(&self.context.limits, caller.usage());
        let is_within_share = permit.take(Resource::ResponseBytes, len as usize);
        // The list of credentials has no pages, and can exceed any share. It is sent alone.
        let (unsent, _) = self.context.limits.usage(Resource::ResponseBytes);
        let is_alone = unsent == len as usize && self.template == "/v1/credentials";
        let is_charged = is_within_share || is_alone;
        let is_query = !is_command(method) || self.template.ends_with("/lookup");
        if !is_charged && is_query {
            let detail =
                "too many responses are waiting to be read by clients; try again in a moment";
            return RequestError::overloaded(detail).respond(method);
        }

        // The bytes own the permit, so the charge ends when hyper drops them.
        response.map(|body| {
            let bytes = to_bytes(body, usize::MAX).now_or_never().and_then(Result::ok);
            Body::from(permit.attach(bytes.expect("the body is in memory")))
        })
    }
}

/// Attributes the connection to a tenant, and charges one request to it (protocol M5).
fn take_connection_and_request(
    permit: &Permit,
    ticket: Option<&ConnectionTicket>,
    tenant: &Tenant,
) -> Result<(), RequestError> {
    if ticket.is_some_and(|ticket| !ticket.admit(tenant)) {
        return Err(RequestError::overloaded(
            "this server has reached its connection limit; the request was not processed",
        ));
    }
    take_or_reject(permit, Resource::Requests, 1)?;

    // Several machines may share a credential, and a running request cannot be evicted. When the
    // credential's share is nearly used, keep the rest for its other machines, by rejecting the
    // address that has the most connections.
    if permit.is_share_nearly_used(Resource::Requests)
        && ticket.is_some_and(|ticket| ticket.is_from_largest_address(tenant))
    {
        return Err(RequestError::overloaded(
            "this address has too many requests in progress; the request was not processed",
        ));
    }
    Ok(())
}

/// Returns whether a path is exempt from the limits on requests and connections, so that an
/// overloaded node can still be monitored, and its injected faults removed.
fn is_unlimited(path: &str) -> bool {
    matches!(path, "/livez" | "/readyz" | "/metrics" | "/v1/faults")
}

/// Returns whether requests to a path are rejected while their tenant has too many that wait for
/// the CPU. The exempt paths wait instead, because a rejection would do more harm: a rejected
/// keep-alive, for example, can cost a client its lease.
///
/// `/metrics` is not exempt, although it is unlimited. Other tenants can fill the node's limits,
/// but only a scraper's own tenant can congest its queue, and a rejected scrape loses just one
/// sample.
fn is_rejected_when_congested(path: &str) -> bool {
    let is_exempt = matches!(path, "/livez" | "/readyz" | "/v1/faults")
        || path.ends_with("/keepalive")
        || path.ends_with("/watch");
    !is_exempt
}

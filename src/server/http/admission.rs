//! Admission control: allowed origins and hosts, and limits on the resources that clients hold.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, HOST, HeaderMap, HeaderValue, VARY,
};
use axum::http::{Response, StatusCode, Uri};
use futures_util::FutureExt;
use quorate_api::Code;
use quorate_api::host::{is_allowed, is_same_name, without_port};
use tokio::sync::watch;

use super::HttpState;
use super::request_error::RequestError;
use crate::service::{OpenConnections, Principal, StreamTicket, Usage};

const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];
const EXPOSED_HEADERS: &str = "ETag, Retry-After, Location, Quorate-Mode, Quorate-Node, \
    Quorate-Revision, Quorate-Peers, Quorate-Acks, Quorate-Staleness-Ms, Quorate-Cluster-Id, \
    Quorate-Sure, Quorate-Reserved";

/// The resources of a node that are limited by amount.
#[derive(Clone, Copy, Debug)]
pub(super) enum Resource {
    Requests,
    /// Bytes of received request bodies.
    BodyBytes,
    /// Bytes of unsent responses.
    ResponseBytes,
}

/// A node's limits, and the total usage of all clients.
///
/// These are not semaphores, because a semaphore takes a lock on each release, and because health
/// checks and responses to commands may exceed a limit.
#[derive(Debug)]
pub(super) struct Limits {
    max: [usize; 3],
    taken: Usage,
}

impl Limits {
    /// Limits bodies and responses separately, so that unread responses do not stop commands.
    pub fn new(requests: usize, bytes: usize) -> Arc<Self> {
        Arc::new(Self { max: [requests, bytes, bytes], taken: Usage::default() })
    }

    /// Returns the amount taken of a resource, and its limit.
    pub fn usage(&self, resource: Resource) -> (usize, usize) {
        let at = resource as usize;
        (self.taken.0[at].load(Ordering::Relaxed), self.max[at])
    }
}

/// The resources that a request or a response has taken. They are released when it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    limits: Arc<Limits>,
    caller: Principal,
    taken: Usage,
}

impl Permit {
    pub fn new(limits: &Arc<Limits>, caller: &Principal) -> Self {
        Self { limits: limits.clone(), caller: caller.clone(), taken: Usage::default() }
    }

    /// Returns the client that this permit charges.
    pub fn caller(&self) -> &Principal {
        &self.caller
    }

    /// Charges an amount, even over the limit, and returns whether it is within the limit. A
    /// running request cannot be evicted, so a credential may use only half of what the other
    /// credentials leave free.
    pub fn take(&self, resource: Resource, amount: usize) -> bool {
        let at = resource as usize;
        let add = |usage: &Usage| usage.0[at].fetch_add(amount, Ordering::Relaxed) + amount;
        add(&self.taken);
        let max = self.limits.max[at];
        let all = add(&self.limits.taken);
        let own = self.caller.usage().map_or(0, add);
        all <= max && own <= (max - all.saturating_sub(own)).div_ceil(2)
    }

    /// Takes an amount, or rejects the request.
    pub fn take_or_reject(&self, resource: Resource, amount: usize) -> Result<(), RequestError> {
        match self.take(resource, amount) {
            true => Ok(()),
            false => Err(RequestError::overloaded(
                "the request was not processed; try again in a moment",
            )),
        }
    }

    /// Keeps the permit until the response has been sent or its connection has ended.
    pub fn attach(self, response: Response<Body>) -> Response<Body> {
        let (head, body) = response.into_parts();
        let bytes = to_bytes(body, usize::MAX)
            .now_or_never()
            .and_then(Result::ok)
            .expect("the body is in memory");
        Response::from_parts(
            head,
            Body::from(Bytes::from_owner(PermittedBytes { bytes, _permit: self })),
        )
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for (at, taken) in self.taken.0.iter_mut().enumerate() {
            let taken = *taken.get_mut();
            // Most requests have no body and a short response.
            if taken > 0 {
                for usage in [Some(&self.limits.taken), self.caller.usage()].into_iter().flatten() {
                    usage.0[at].fetch_sub(taken, Ordering::Relaxed);
                }
            }
        }
    }
}

/// A response with its permit. The connection drops both after the last byte.
struct PermittedBytes {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for PermittedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The kinds of streams.
#[derive(Clone, Copy, Debug)]
pub(super) enum StreamKind {
    Watch,
    Inbox,
}

/// A server's open streams, which last until the server stops or the client disconnects.
pub(super) struct Streams {
    connections: Arc<OpenConnections>,
    max: usize,
    /// One counter for each kind of stream. The reference count is the number of open streams plus
    /// one.
    open: [Arc<()>; 2],
    stop: watch::Sender<bool>,
}

/// A permit for one open stream.
pub(super) struct StreamPermit {
    stop: watch::Receiver<bool>,
    pub ticket: StreamTicket,
    _open: Arc<()>,
}

impl Streams {
    pub fn new(connections: Arc<OpenConnections>, max: usize) -> Self {
        Self { connections, max, open: Default::default(), stop: watch::Sender::new(false) }
    }

    /// Returns a permit for one more stream, or rejects the request.
    pub fn acquire(
        &self,
        kind: StreamKind,
        caller: &Principal,
    ) -> Result<StreamPermit, RequestError> {
        let ticket = self.connections.open_stream(caller, self.max);
        let ticket = ticket.ok_or_else(|| {
            RequestError::overloaded("this server has reached its limit of open streams")
        })?;
        Ok(StreamPermit {
            stop: self.stop.subscribe(),
            ticket,
            _open: self.open[kind as usize].clone(),
        })
    }

    /// Returns the number of open streams of a kind.
    pub fn open(&self, kind: StreamKind) -> usize {
        Arc::strong_count(&self.open[kind as usize]) - 1
    }

    /// Ends all open streams. Streams that are opened later end immediately.
    pub fn end(&self) {
        self.stop.send_replace(true);
    }
}

impl StreamPermit {
    /// Waits until the server stops. Safe to cancel.
    pub async fn ended(&mut self) {
        // An error means that the server is gone.
        let _ = self.stop.wait_for(|stop| *stop).await;
    }
}

/// Returns whether a path is exempt from the limits on requests and connections, so that health
/// checks and healing faults work under overload.
pub(super) fn is_unlimited(path: &str) -> bool {
    matches!(path, "/livez" | "/readyz" | "/metrics" | "/v1/faults")
}

/// Returns whether requests to a path are rejected while their client has too many that wait for
/// the CPU. Rejecting the others would do more harm than letting them wait.
pub(super) fn may_shed(path: &str) -> bool {
    !(matches!(path, "/livez" | "/readyz" | "/v1/faults")
        || path.ends_with("/keepalive")
        || path.ends_with("/watch"))
}

/// Returns whether web pages from this origin are allowed: `--allow-origin` and the nodes' own
/// origins.
///
/// The request's Host is not trusted, because of DNS rebinding. Requests from other origins are
/// rejected, whereas tower-http's CORS layer would execute them and only hide the responses.
pub(super) fn is_known_origin(state: &HttpState, origin: &HeaderValue) -> bool {
    let Ok(origin) = origin.to_str() else { return false };
    let same = |known: &str| known.trim_end_matches('/').eq_ignore_ascii_case(origin);
    let is_node = |url: &str| {
        same(url) || (is_loopback(url) && LOOPBACK.iter().any(|name| same(&with_host(url, name))))
    };
    state.allow_origins.iter().any(|known| same(known))
        || state.service.node_urls().any(|(_, url)| is_node(&url))
}

pub(super) fn foreign_origin() -> RequestError {
    let detail = "start the server with --allow-origin to allow requests from that origin";
    RequestError { code: Code::ForeignOrigin, detail: detail.into() }
}

/// Rejects a Host that is not a name of this server, to prevent DNS rebinding.
///
/// Health checks and metrics are exempt, because they contain no entries and probes use arbitrary
/// host names.
pub(super) fn check_host(
    state: &HttpState,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(), RequestError> {
    let host = uri.host().or_else(|| headers.get(HOST)?.to_str().ok().map(without_port));
    let Some(host) = host.map(|host| host.trim_end_matches('.')) else { return Ok(()) };
    let is_in = |url: &str| split_url(url).is_some_and(|(_, known, _)| is_same_name(known, host));
    if is_allowed(host, &state.allow_hosts)
        || matches!(uri.path(), "/livez" | "/readyz" | "/metrics")
        || state.service.node_urls().any(|(_, url)| is_in(&url))
    {
        return Ok(());
    }
    let detail =
        format!("if {host} is a name of this server, start the server with --allow-host {host}");
    Err(RequestError { code: Code::UnknownHost, detail: detail.into() })
}

/// Responds to a CORS preflight request.
pub(super) fn preflight() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(
        ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE"),
    );
    headers.insert(
        ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static(
            "Authorization, Content-Type, If-Match, If-None-Match, Last-Event-ID, \
             Quorate-Heartbeats, Quorate-Cluster-Id",
        ),
    );
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    response
}

/// Adds the CORS headers that let pages from this origin read the response.
pub(super) fn share_with(headers: &mut HeaderMap, origin: &HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED_HEADERS));
    headers.append(VARY, HeaderValue::from_static("Origin"));
}

/// Returns the scheme, host and port of a URL. The port may be empty.
fn split_url(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    let host = without_port(authority);
    Some((scheme, host, authority[host.len()..].trim_start_matches(':')))
}

fn is_loopback(url: &str) -> bool {
    split_url(url).is_some_and(|(_, host, _)| LOOPBACK.contains(&host))
}

fn with_host(url: &str, host: &str) -> String {
    match split_url(url) {
        Some((scheme, _, "")) => format!("{scheme}://{host}"),
        Some((scheme, _, port)) => format!("{scheme}://{host}:{port}"),
        None => String::new(),
    }
}

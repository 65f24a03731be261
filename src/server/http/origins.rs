//! The origins and host names from which browsers may send requests.

use axum::body::Body;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, HOST, HeaderMap, HeaderValue, VARY,
};
use axum::http::{Response, StatusCode, Uri};
use quorate_api::Code;
use quorate_api::host::{is_allowed, is_same_name, without_port};

use super::HttpState;
use super::request_error::RequestError;

const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];
const EXPOSED_HEADERS: &str = "ETag, Retry-After, Location, Quorate-Mode, Quorate-Node, \
    Quorate-Revision, Quorate-Peers, Quorate-Acks, Quorate-Staleness-Ms, Quorate-Cluster-Id, \
    Quorate-Sure, Quorate-Reserved";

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

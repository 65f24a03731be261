//! Protects the API from malicious web pages.
//!
//! A browser runs scripts from any site, and they can reach a server on the user's machine or
//! private network. Two checks stop them:
//!
//! - **Origin.** A page from `https://evil.example` calls `http://localhost:7401`. The browser
//!   names the page in the `Origin` header, and the server rejects an origin that it does not know.
//!   Known origins get the CORS headers that let their pages read the response.
//! - **Host.** In *DNS rebinding*, the attacker points `evil.example` at the server's address, so
//!   the browser believes that the page calls its own site, and may omit `Origin`. The `Host`
//!   header still says `evil.example`, and the server rejects a name that is not its own.

use axum::body::Body;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, HOST, HeaderMap, HeaderValue, VARY,
};
use axum::http::{Response, StatusCode, Uri};
use quorate_api::Code;
use quorate_api::host::{is_allowed, is_same_name, without_port};

use super::HttpConfig;
use super::request_error::RequestError;

/// The names of the loopback address.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];

/// The response headers that a page from another origin may read.
const EXPOSED_HEADERS: &str = "ETag, Retry-After, Location, Quorate-Mode, Quorate-Node, \
    Quorate-Revision, Quorate-Peers, Quorate-Acks, Quorate-Staleness-Ms, Quorate-Cluster-Id, \
    Quorate-Sure, Quorate-Reserved, Quorate-Incarnation";

/// Returns whether web pages from this origin are allowed: `--allow-origin` and the nodes' own
/// origins.
///
/// An origin that merely equals the request's `Host` is not allowed, because of DNS rebinding.
/// tower-http's CORS layer would not do: it executes foreign requests, and only hides responses.
pub(super) fn is_known_origin(state: &HttpConfig, origin: &HeaderValue) -> bool {
    let Ok(origin) = origin.to_str() else { return false };
    state.allow_origins.iter().any(|allowed| is_same_origin(allowed, origin))
        || state.service.node_urls().any(|(_, url)| is_origin_of_node(&url, origin))
}

/// Returns whether a page from this origin was served by the node with this URL.
fn is_origin_of_node(url: &str, origin: &str) -> bool {
    if is_same_origin(url, origin) {
        return true;
    }

    // A user may open the page of a local node under any name of the loopback address.
    is_loopback(url) && LOOPBACK.iter().any(|host| is_same_origin(&with_host(url, host), origin))
}

fn is_same_origin(url: &str, origin: &str) -> bool {
    url.trim_end_matches('/').eq_ignore_ascii_case(origin)
}

/// Rejects a request from a web page whose origin is not allowed.
pub(super) fn foreign_origin_error() -> RequestError {
    let detail = "start the server with --allow-origin to allow requests from that origin";
    RequestError { code: Code::ForeignOrigin, detail: detail.into() }
}

/// Rejects a Host that is not a name of this server, to prevent DNS rebinding.
///
/// Health checks and metrics are exempt, because they contain no entries and probes use arbitrary
/// host names.
pub(super) fn check_host(
    state: &HttpConfig,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(), RequestError> {
    // A browser always names a host, so a request without one does not come from a web page.
    let Some(host) = requested_host(uri, headers) else { return Ok(()) };
    let host = host.trim_end_matches('.');

    if is_allowed(host, &state.allow_hosts)
        || matches!(uri.path(), "/livez" | "/readyz" | "/metrics")
        || state.service.node_urls().any(|(_, url)| has_host(&url, host))
    {
        return Ok(());
    }

    let detail =
        format!("if {host} is a name of this server, start the server with --allow-host {host}");
    Err(RequestError { code: Code::UnknownHost, detail: detail.into() })
}

/// Returns the host that a request names, without its port. An absolute URL overrides the header.
fn requested_host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    if let Some(host) = uri.host() {
        return Some(host);
    }
    let header = headers.get(HOST)?.to_str().ok()?;
    Some(without_port(header))
}

/// Responds to a CORS preflight: the `OPTIONS` request by which a browser asks which methods and
/// headers a page may use. The browser may cache the response for 10 minutes.
pub(super) fn preflight_response() -> Response<Body> {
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
             Quorate-Heartbeats, Quorate-Cluster-Id, Quorate-Epoch, Quorate-Hidden",
        ),
    );
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    response
}

/// Adds the CORS headers that let pages from this origin read the response.
pub(super) fn add_cors_headers(headers: &mut HeaderMap, origin: &HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED_HEADERS));
    headers.append(VARY, HeaderValue::from_static("Origin"));
}

/// The parts of a URL that make up its origin.
struct UrlParts<'a> {
    scheme: &'a str,
    host: &'a str,
    /// Empty if the URL has no port.
    port: &'a str,
}

fn split_url(url: &str) -> Option<UrlParts<'_>> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    let host = without_port(authority);
    let port = authority[host.len()..].trim_start_matches(':');
    Some(UrlParts { scheme, host, port })
}

fn has_host(url: &str, host: &str) -> bool {
    split_url(url).is_some_and(|parts| is_same_name(parts.host, host))
}

fn is_loopback(url: &str) -> bool {
    split_url(url).is_some_and(|parts| LOOPBACK.contains(&parts.host))
}

/// Returns the origin of a URL, with its host replaced.
fn with_host(url: &str, host: &str) -> String {
    match split_url(url) {
        Some(UrlParts { scheme, port: "", .. }) => format!("{scheme}://{host}"),
        Some(UrlParts { scheme, port, .. }) => format!("{scheme}://{host}:{port}"),
        None => String::new(),
    }
}

//! The route by which a client asks one server about another.
//!
//! The other server cannot verify who has asked, so it responds as it would to a credential without
//! permissions, and only to the requests that `quorate cluster` needs.
//!
//! All relayed requests share one connection, and the limits of one credential at the other server.
//! Only the relaying server can therefore keep a tenant from using them up (protocol T14).

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::uri::PathAndQuery;
use quorate_api::{Code, NodeId, RelayedBody};
use tokio::time::Instant;

use super::nodes::{NODE, node_id_in_path};
use super::params::{Kind, Param, TIMEOUT, timeout_in_query};
use super::request::HttpRequest;
use super::request_error::RequestError;
use super::response::{node_failure_response, ok_json};
use super::route::{HandlerResult, NODE_FAILURES, Route};
use crate::limits::WindowKind;
use crate::service::RelayedRequest;

/// The least that a request is charged, which allows a tenant 32 of them for each member.
const REQUEST_BYTES_MIN: usize = 4 * 1024;

/// The time that a response may take beyond the other server's timeout.
const NETWORK_ALLOWANCE: Duration = Duration::from_secs(1);

/// The paths that may be relayed. The first one is the default.
const PATHS: [&str; 4] = ["/v1/cluster", "/v1/cluster/self-check", "/readyz", "/v1/ap/groups"];

const PATH: Param = Param::query(
    "path",
    Kind::Text,
    "`/v1/cluster` (the default), `/v1/cluster/self-check`, `/readyz` or `/v1/ap/groups`, with its \
     query string.",
);

pub fn routes() -> Vec<Route> {
    vec![relay_route()]
}

fn relay_route() -> Route {
    Route::get("/v1/cluster/nodes/{id}/relay", relay)
        .named("cluster", "relay", "Sends a `GET` to another server over the peer port.")
        .description("That server responds as it would to a credential without permissions.")
        .params(&[NODE, PATH, TIMEOUT])
        .json_response::<RelayedBody>(200, "The other server's response.")
        .problems(&[NODE_FAILURES, &[Code::NodeUnknown]])
}

async fn relay(request: HttpRequest) -> HandlerResult {
    let node = node_id_in_path(&request)?;
    let mut params = request.params()?;
    let deadline = params.deadline()?;
    let path = params.take(&PATH).unwrap_or(PATHS[0].into());
    let Some(inner) = relayed_request(&path) else {
        return Err(RequestError::malformed(format!("path must be one of {}", PATHS.join(", "))));
    };
    check_member(&request, node)?;

    // The other server knows no tenants, so each one is limited here (protocol T14).
    let window = WindowKind::RelayedBytes { to: node };
    let bytes = path.len().max(REQUEST_BYTES_MIN);
    let windows = &request.context().windows;
    let permit = windows.reserve(window, request.caller().tenant(), bytes, deadline).await;
    let permit = permit.ok_or_else(RequestError::congested)?;

    // An overdue response can close the connection that all clients share. The response is
    // therefore not due before the other server's own timeout, however short this request's
    // deadline is.
    let due =
        deadline.max(Instant::now() + timeout_in_query(inner.uri().query()) + NETWORK_ALLOWANCE);
    let relayed = RelayedRequest { to: node, path: path.into_owned(), due, room: permit };
    match request.service().relay(request.caller(), relayed, deadline).await? {
        Ok(response) => Ok(ok_json(&response)),
        Err(reason) => Ok(node_failure_response(&reason)),
    }
}

/// Returns the request for a path with its query string, unless that path may not be relayed.
pub(super) fn relayed_request(path: &str) -> Option<Request> {
    let path = path.parse::<PathAndQuery>().ok()?;
    if !PATHS.contains(&path.path()) {
        return None;
    }
    Request::get(path).body(Body::empty()).ok()
}

/// Rejects an id that is not a member, unless this server does not know the members yet.
fn check_member(request: &HttpRequest, node: NodeId) -> Result<(), RequestError> {
    let status = request.service().status(request.caller())?;
    if status.nodes.is_empty() || node == status.node || status.member(node).is_some() {
        return Ok(());
    }
    let detail = format!("there is no server {node}").into();
    Err(RequestError { code: Code::NodeUnknown, detail })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_paths_are_relayed() {
        assert!(relayed_request("/readyz?mode=cp").is_some());
        for path in ["", "/v1/cluster/backup", "/v1/cluster/nodes/2/relay", "/v1/ap/groups/web"] {
            assert!(relayed_request(path).is_none(), "{path}");
        }
    }

    #[test]
    fn the_timeout_is_read_as_the_other_server_reads_it() {
        for (query, seconds) in [("", 2), ("r=1&timeout_ms=9000", 9), ("timeout%5fms=%39000", 9)] {
            assert_eq!(timeout_in_query(Some(query)), Duration::from_secs(seconds), "{query}");
        }
    }
}

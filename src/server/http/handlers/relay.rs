//! Lets a client query a server that it cannot reach, through one that it can.
//!
//! `quorate cluster` needs every server's view, but may know only a load balancer. If it sends `GET
//! /v1/cluster/nodes/3/relay?path=/readyz` to server 1, then server 1 sends `GET /readyz` to server
//! 3 over the peer port, and returns that response wrapped in JSON.
//!
//! The target server cannot verify who has asked. It therefore serves only a few paths, as it would
//! to a credential without permissions. For the same reason it cannot tell the relaying server's
//! clients apart, so the relaying server has to keep one of them from crowding out the others
//! (protocol T14).

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::uri::PathAndQuery;
use quorate_api::{Code, NodeId, RelayedBody};
use tokio::time::Instant;

use super::nodes::{NODE, node_id_in_path};
use crate::http::params::{Kind, Param, TIMEOUT, timeout_in_query};
use crate::http::request::HttpRequest;
use crate::http::request_error::RequestError;
use crate::http::response::{node_failure_response, ok_json};
use crate::http::route::{HandlerResult, NODE_FAILURES, Route};
use crate::limits::WindowKind;
use crate::service::RelayedRequest;

/// The minimum size at which a relayed request is counted. It lets a tenant have at most 32
/// requests in progress to each target.
const REQUEST_BYTES_MIN: usize = 4 * 1024;

/// The time that a response may take beyond the target's own timeout.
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

    // Each tenant (a credential, or else a client address) has a window for each target, which
    // limits the bytes of its requests in progress.
    let window = WindowKind::RelayedBytes { to: node };
    let bytes = path.len().max(REQUEST_BYTES_MIN);
    let windows = &request.context().windows;
    let permit = windows.reserve(window, request.caller().tenant(), bytes, deadline).await;
    let permit = permit.ok_or_else(RequestError::congested)?;

    // If a response is not back when it is `due`, the connection to the target may be closed, and
    // all clients share that connection. A client must not cause this with a short deadline, so the
    // response is never due before the target's own timeout.
    let due =
        deadline.max(Instant::now() + timeout_in_query(inner.uri().query()) + NETWORK_ALLOWANCE);
    let relayed = RelayedRequest { to: node, path: path.into_owned(), due, room: permit };
    match request.service().relay(request.caller(), relayed, deadline).await? {
        Ok(response) => Ok(ok_json(&response)),
        Err(reason) => Ok(node_failure_response(&reason)),
    }
}

/// Builds the `GET` for a path with its query string. Returns `None` if the path may not be
/// relayed.
pub(in crate::http) fn relayed_request(path: &str) -> Option<Request> {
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

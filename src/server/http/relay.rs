//! The route by which a client asks one server about another.
//!
//! The other server cannot verify who has asked, so it responds as it would to a credential without
//! permissions, and only to the requests that `quorate cluster` needs.

use axum::body::Body;
use axum::extract::Request;
use axum::http::uri::PathAndQuery;
use quorate_api::{RelayedBody, write};

use super::nodes::{NODE, path_id};
use super::params::{Kind, Param, TIMEOUT};
use super::request::HttpRequest;
use super::request_error::RequestError;
use super::response::{json, node_failure};
use super::route::{HandlerResult, NODE_FAILURES, Route};

const PATHS: [&str; 4] = ["/v1/cluster", "/v1/cluster/self-check", "/readyz", "/v1/ap/groups"];
const PATH: Param = Param::query(
    "path",
    Kind::Text,
    "`/v1/cluster` (the default), `/v1/cluster/self-check`, `/readyz` or `/v1/ap/groups`, with its \
     query string.",
);

pub fn routes() -> Vec<Route> {
    let route = Route::get("/v1/cluster/nodes/{id}/relay", relay)
        .named("cluster", "relay", "Sends a `GET` to another server over the peer port.")
        .description("That server responds as it would to a credential without permissions.")
        .params(&[NODE, PATH, TIMEOUT])
        .json_response::<RelayedBody>(200, "The other server's response.")
        .problems(&[NODE_FAILURES]);
    vec![route]
}

/// Returns the request for a path with its query string, unless that path may not be relayed.
pub(super) fn relayed_request(path: &str) -> Option<Request> {
    let path = path.parse::<PathAndQuery>().ok().filter(|it| PATHS.contains(&it.path()))?;
    Request::get(path).body(Body::empty()).ok()
}

async fn relay(request: HttpRequest) -> HandlerResult {
    let node = path_id(&request)?;
    let mut params = request.params()?;
    let deadline = params.deadline()?;
    let path = params.take(&PATH).unwrap_or(PATHS[0].into());
    if relayed_request(&path).is_none() {
        return Err(RequestError::malformed(format!("path must be one of {}", PATHS.join(", "))));
    }

    Ok(match request.service().relay(request.caller(), node, &path, deadline).await? {
        Ok(response) => json(200, write::bytes(1_024, &response)),
        Err(reason) => node_failure(&reason),
    })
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
}

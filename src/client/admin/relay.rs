//! Asks a member of the cluster that is not among the client's endpoints.
//!
//! The client could connect to the URL that the member advertises. But a member may advertise any
//! URL, so the access token must not be sent there (protocol T14). Instead, the client wraps its
//! request in a request to one of its endpoints, which *relays* it over the peer port.

use futures_util::future::select_ok;
use hyper::{HeaderMap, Method};
use quorate_api::path::quote;
use quorate_api::{ClusterStatus, NodeId, NodeStatus, RelayedBody, header};

use crate::client::Client;
use crate::error::{Cause, IoError};
use crate::transport::call::{Call, NO_BODY, ask_node};
use crate::transport::connection::Response;
use crate::transport::options::CallOptions;
use crate::transport::server_client::ServerClient;

impl Client {
    /// Returns the status of a member that is not among the endpoints. The endpoints ask that
    /// member over the peer port.
    pub async fn member_status(&self, member: &NodeStatus) -> Result<ClusterStatus, Cause> {
        let endpoints: Vec<&ServerClient> = self.servers().endpoints().collect();
        let reached = reach_member(&endpoints, member, self.options()).await?;
        Ok(reached.status)
    }
}

/// A member that has responded.
pub(super) struct ReachedMember<'a> {
    pub route: MemberRoute<'a>,
    /// The cluster as this member sees it.
    pub status: ClusterStatus,
}

/// Asks a member for its status through all of `relays` concurrently. The first relay to succeed
/// becomes the member's route.
pub(super) async fn reach_member<'a>(
    relays: &[&'a ServerClient],
    member: &NodeStatus,
    options: &CallOptions,
) -> Result<ReachedMember<'a>, Cause> {
    if relays.is_empty() {
        return Err(unreachable("no endpoint responds"));
    }

    let mut attempts = Vec::new();
    for relay in relays {
        let route = MemberRoute { relay, member: member.id };
        attempts.push(Box::pin(async move {
            let status = route.call(Call::cluster(), options).await?;
            Ok::<_, Cause>(ReachedMember { route, status })
        }));
    }
    let (reached, _slower_attempts) = select_ok(attempts).await?;
    Ok(reached)
}

/// A member, and the server that relays requests to it.
#[derive(Clone, Copy)]
pub(super) struct MemberRoute<'a> {
    pub relay: &'a ServerClient,
    pub member: NodeId,
}

impl MemberRoute<'_> {
    /// Sends a `GET` to the member, once.
    pub async fn call<T>(
        self,
        call: Call<'_, T, Cause>,
        options: &CallOptions,
    ) -> Result<T, Cause> {
        // Wrap the request. The member's own timeout has to leave time for the way back.
        let inner_options = CallOptions { timeout: options.timeout / 5 * 4, ..options.clone() };
        let inner_path = (call.request)(&inner_options)?.path;
        let path = format!("/v1/cluster/nodes/{}/relay?path={}&", self.member, quote(&inner_path));
        let outer = ask_node::<RelayedBody>(Method::GET, path, NO_BODY);

        // The relay's own failure, such as `starting`, must not be mistaken for the member's.
        let Ok(relayed) = self.relay.call(outer, options).await else {
            return Err(unreachable("no response through the endpoints"));
        };

        // Unwrap the member's response, so that it is parsed like a direct one.
        let mut headers = HeaderMap::new();
        if let Some(text) = relayed.revision
            && let Ok(revision) = text.parse()
        {
            headers.insert(header::REVISION, revision);
        }
        let response =
            Response { status: relayed.status, headers, body: relayed.body.into(), stream: None };
        (call.read)(&response)
    }
}

fn unreachable(reason: &'static str) -> Cause {
    Cause::Unreachable(IoError::other(reason))
}

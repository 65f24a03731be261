//! Asks a member that is not among the endpoints, through a server that is.
//!
//! A member may advertise any URL, so the access token must not be sent there.

use futures_util::future::select_ok;
use hyper::{HeaderMap, Method};
use quorate_api::path::quote;
use quorate_api::{ClusterStatus, Code, NodeId, NodeStatus, RelayedBody, header};

use super::call::{Call, ask_node};
use super::client::Client;
use super::connection::Response;
use super::error::{Cause, IoError};
use super::options::CallOptions;
use super::server_client::ServerClient;

const OLD_RELEASE: &str = "release 0.4.0 and older cannot relay requests between servers";

/// The way to one member.
#[derive(Clone, Copy)]
pub(super) struct MemberRoute<'a> {
    pub server: &'a ServerClient,
    /// The member's id, unless `server` is the member itself, and its release cannot relay.
    relayed_to: Option<NodeId>,
}

impl Client {
    /// Returns the status of a member that is not among the endpoints. The endpoints ask that
    /// member over the peer port, which servers of release 0.4.0 cannot do.
    pub async fn member_status(&self, member: &NodeStatus) -> Result<ClusterStatus, Cause> {
        let endpoints = Vec::from_iter(self.servers().endpoints());
        Ok(MemberRoute::find(&endpoints, member, self.options()).await?.1)
    }
}

impl<'a> MemberRoute<'a> {
    /// Returns the route to the member that has responded with this status. The requests still name
    /// that member, because the endpoint may be a load balancer.
    pub fn at_endpoint(server: &'a ServerClient, status: &ClusterStatus) -> Self {
        let version = status.member(status.node).and_then(|member| member.version);
        Self {
            server,
            relayed_to: (version >= Some(RelayedBody::SINCE_VERSION)).then_some(status.node),
        }
    }

    /// Returns a member's status, and the route through the server that has relayed it first.
    pub async fn find(
        relays: &[&'a ServerClient],
        member: &NodeStatus,
        options: &CallOptions,
    ) -> Result<(Self, ClusterStatus), Cause> {
        if member.version.is_some_and(|version| version < RelayedBody::SINCE_VERSION) {
            return Err(unreachable(OLD_RELEASE));
        }
        if relays.is_empty() {
            return Err(unreachable("no endpoint responds"));
        }

        let mut attempts = Vec::new();
        for server in relays {
            let route = Self { server, relayed_to: Some(member.id) };
            attempts.push(Box::pin(async move {
                route.call(Call::cluster(), options).await.map(|status| (route, status))
            }));
        }
        Ok(select_ok(attempts).await?.0)
    }

    /// Sends a `GET` once. A failure of the relaying server is never reported as the member's own.
    pub async fn call<T>(
        self,
        call: Call<'_, T, Cause>,
        options: &CallOptions,
    ) -> Result<T, Cause> {
        let Some(member) = self.relayed_to else { return self.server.call(call, options).await };

        // The member's own timeout has to leave time for the way back.
        let inner = CallOptions { timeout: options.timeout * 4 / 5, ..options.clone() };
        let inner_path = (call.request)(&inner)?.path;
        let path = format!("/v1/cluster/nodes/{member}/relay?path={}&", quote(&inner_path));
        let outer = ask_node::<RelayedBody>(Method::GET, path, None::<()>);
        let relayed = self.server.call(outer, options).await.map_err(|cause| match cause {
            Cause::Rejected { code: Code::NoSuchRoute, .. } => unreachable(OLD_RELEASE),
            _ => unreachable("no response through the endpoints"),
        })?;

        let mut headers = HeaderMap::new();
        if let Some(revision) = relayed.revision.and_then(|text| text.parse().ok()) {
            headers.insert(header::REVISION, revision);
        }
        (call.read)(&Response { status: relayed.status, headers, body: relayed.body.into() })
    }
}

fn unreachable(reason: &'static str) -> Cause {
    Cause::Unreachable(IoError::other(reason))
}

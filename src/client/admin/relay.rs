//! Asks a member that is not among the endpoints, through a server that is.
//!
//! A member may advertise any URL, so the access token must not be sent there.

use futures_util::future::select_ok;
use hyper::{HeaderMap, Method};
use quorate_api::path::quote;
use quorate_api::{ClusterStatus, NodeId, NodeStatus, RelayedBody, header};

use crate::client::Client;
use crate::error::{Cause, IoError};
use crate::transport::call::{Call, ask_node};
use crate::transport::connection::Response;
use crate::transport::options::CallOptions;
use crate::transport::server_client::ServerClient;

/// The way to one member.
#[derive(Clone, Copy)]
pub(crate) struct MemberRoute<'a> {
    pub server: &'a ServerClient,
    member: NodeId,
}

impl Client {
    /// Returns the status of a member that is not among the endpoints. The endpoints ask that
    /// member over the peer port.
    pub async fn member_status(&self, member: &NodeStatus) -> Result<ClusterStatus, Cause> {
        let endpoints = Vec::from_iter(self.servers().endpoints());
        Ok(MemberRoute::find(&endpoints, member, self.options()).await?.1)
    }
}

impl<'a> MemberRoute<'a> {
    /// Returns the route to the member that has responded with this status. The requests still name
    /// that member, because the endpoint may be a load balancer.
    pub fn at_endpoint(server: &'a ServerClient, status: &ClusterStatus) -> Self {
        Self { server, member: status.node }
    }

    /// Returns a member's status, and the route through the server that has relayed it first.
    pub async fn find(
        relays: &[&'a ServerClient],
        member: &NodeStatus,
        options: &CallOptions,
    ) -> Result<(Self, ClusterStatus), Cause> {
        if relays.is_empty() {
            return Err(unreachable("no endpoint responds"));
        }

        let mut attempts = Vec::new();
        for server in relays {
            let route = Self { server, member: member.id };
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
        // The member's own timeout has to leave time for the way back.
        let inner = CallOptions { timeout: options.timeout * 4 / 5, ..options.clone() };
        let inner_path = (call.request)(&inner)?.path;
        let path = format!("/v1/cluster/nodes/{}/relay?path={}&", self.member, quote(&inner_path));
        let outer = ask_node::<RelayedBody>(Method::GET, path, None::<()>);
        let relayed = self.server.call(outer, options).await;
        let relayed = relayed.map_err(|_| unreachable("no response through the endpoints"))?;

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

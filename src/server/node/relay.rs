//! Carries a client's requests about a member over the peer port (protocol T14).
//!
//! The client then needs no route to that member, and its access token stays with its endpoints.
//! A request is the path of a `GET`, and a response is a [`RelayedBody`] in JSON.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use quorate_api::{NodeId, NodeStatus, PeerState, RelayedBody, write};
use tokio::time::Instant;

use crate::http::HttpApi;
use crate::net::rpc::{self, LateResponse, RpcClients};
use crate::net::transport::{PeerTransport, Purpose};
use crate::service::{Principal, Rights};

/// Maximum number of requests that wait for the connection to one member.
const QUEUE_LEN_MAX: usize = 256;

/// Sends and serves the relayed requests of one node.
pub struct Relay {
    transport: PeerTransport,
    peers: RpcClients,
    /// All relayed requests share the limits of one credential, which may access no key.
    caller: Principal,
    /// The reference is weak, because the API owns this value.
    api: OnceLock<Weak<HttpApi>>,
}

impl Relay {
    pub fn new(transport: PeerTransport) -> Self {
        let late = LateResponse::ClosesSilentConnection;
        let peers = RpcClients::new(transport.clone(), Purpose::Relay, QUEUE_LEN_MAX, late);
        let rights = Rights::none("relayed".parse().expect("the name is valid"));
        // The self-check needs a writer, which the relaying node has verified. No key can begin
        // with this prefix.
        let caller = Principal::with(Rights { write: vec!["\0".to_owned()], ..rights });
        Self { transport, peers, caller, api: OnceLock::new() }
    }

    /// Responds to the requests about this node, until the future is dropped.
    pub fn serve(&self, api: HttpApi) -> impl Future<Output = ()> + use<> {
        let api = Arc::new(api);
        assert!(self.api.set(Arc::downgrade(&api)).is_ok(), "one API, set once");
        let caller = self.caller.clone();
        rpc::serve(self.transport.accept(Purpose::Relay), move |_, path| {
            let responding = api.respond_to_relayed(str::from_utf8(path).ok()?, &caller)?;
            Some(async { Bytes::from(write::bytes(1_024, &responding.await)) })
        })
    }

    /// Returns the response of one of these members, which must be ordered by id.
    pub async fn request(
        &self,
        mut members: Vec<NodeStatus>,
        to: NodeId,
        path: &str,
        deadline: Instant,
    ) -> Option<RelayedBody> {
        // Behind a load balancer, a client cannot choose the node that it asks.
        if to == self.transport.identity().node {
            let responding = self.api.get()?.upgrade()?.respond_to_relayed(path, &self.caller)?;
            return Some(responding.await);
        }

        members.retain(|member| member.state != PeerState::Me && member.responds());
        let index = members.iter().position(|member| member.id == to)?;
        let clients =
            self.peers.connect(members.into_iter().map(|member| (member.id, member.peer)));
        let response = clients[index].ask(path.to_owned().into(), deadline).await.ok()?;
        serde_json::from_slice(&response).ok()
    }
}

//! Relays a client's requests to another member over the peer port (protocol T14).
//!
//! Some requests are about one particular member, such as whether it is ready. The client may have
//! no route to that member, and should not send its access token to an address that it has not
//! configured. So it asks one of its own endpoints, which checks its rights and relays the request:
//!
//! ```text
//! client --HTTP--> node 1 --peer port: "/readyz?mode=cp"--> node 3
//! ```
//!
//! The relayed request is just the path of a `GET`. Node 3 passes it to its own HTTP API, which
//! allows only a few paths, and responds with a [`RelayedBody`] in JSON.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use quorate_api::{NodeId, NodeStatus, PeerState, Permissions, RelayedBody, write};
use quorate_table::Rights;
use tokio::time::Instant;

use crate::http::HttpApi;
use crate::net::identity::Purpose;
use crate::net::rpc::{self, LateResponse, RpcClients};
use crate::net::transport::PeerTransport;
use crate::service::Principal;

/// Maximum number of requests that wait for the connection to one member.
const QUEUE_LEN_MAX: usize = 256;
/// The initial capacity of a response's buffer, in bytes.
const RESPONSE_CAPACITY: usize = 1_024;
/// A key prefix that no valid key begins with.
const UNUSED_PREFIX: &str = "\0";

/// Both ends of the relay on one node: it sends requests to members, and serves theirs.
pub struct Relay {
    transport: PeerTransport,
    peers: RpcClients,
    /// The identity under which this node serves relayed requests, whose real client it does not
    /// know. All such requests therefore share the limits of one credential.
    caller: Principal,
    /// Set by [`Relay::serve`]. The reference is weak, because the API owns this relay.
    api: OnceLock<Weak<HttpApi>>,
}

impl Relay {
    pub fn new(transport: PeerTransport) -> Self {
        let on_late_response = LateResponse::ClosesSilentConnection;
        let peers =
            RpcClients::new(transport.clone(), Purpose::Relay, QUEUE_LEN_MAX, on_late_response);

        // The self-check commits a command, and so needs a caller with some right to write. The
        // relaying node has checked the real client's rights. A right to an unused prefix satisfies
        // the self-check without giving access to any data.
        let name = "relayed".parse().expect("the name is valid");
        let caller = Principal::with(Rights::new(
            name,
            Permissions { write: vec![UNUSED_PREFIX.to_owned()], ..Permissions::default() },
        ));

        Self { transport, peers, caller, api: OnceLock::new() }
    }

    /// Responds to the requests about this node, until the future is dropped. Panics if it is
    /// called twice.
    pub fn serve(&self, api: HttpApi) -> impl Future<Output = ()> + use<> {
        let api = Arc::new(api);
        let is_first_call = self.api.set(Arc::downgrade(&api)).is_ok();
        assert!(is_first_call, "one API, set once");

        let caller = self.caller.clone();
        rpc::serve(self.transport.accept(Purpose::Relay), move |_, request| {
            // For a path that is malformed or may not be relayed, `None` closes the connection.
            let path = str::from_utf8(request).ok()?;
            let responding = api.respond_to_relayed(path, &caller)?;
            Some(async { Bytes::from(write::bytes(RESPONSE_CAPACITY, &responding.await)) })
        })
    }

    /// Sends a request to the member `target`. Returns `None` if that node is unknown or down, or
    /// gives no valid response by the deadline. `members` must be ordered by id.
    pub async fn request(
        &self,
        mut members: Vec<NodeStatus>,
        target: NodeId,
        path: &str,
        deadline: Instant,
    ) -> Option<RelayedBody> {
        // The request may be about this node itself, because a client behind a load balancer cannot
        // choose the node that it asks.
        if target == self.transport.identity().node {
            let responding = self.api.get()?.upgrade()?.respond_to_relayed(path, &self.caller)?;
            return Some(responding.await);
        }

        members.retain(|member| member.state != PeerState::Me && member.responds());
        let index = members.iter().position(|member| member.id == target)?;

        // `connect` closes the connection to any member that is not passed to it, so it gets all
        // responding members and not just the target. It returns a client for each, ordered by id.
        debug_assert!(members.is_sorted_by_key(|member| member.id), "unordered: {members:?}");
        let addresses = members.into_iter().map(|member| (member.id, member.peer));
        let clients = self.peers.connect(addresses);

        let response = clients[index].ask(path.to_owned().into(), deadline).await.ok()?;
        serde_json::from_slice(&response).ok()
    }
}

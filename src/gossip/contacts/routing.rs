//! Chooses the route of a message to a peer, and the timeout for the response.
//!
//! The link between nodes 1 and 2 can fail while both still reach node 3. Node 1 then sends its
//! messages for node 2 to node 3, which *relays* them. Node 1 learns of that route when node 3's
//! pong mentions node 2 (see `pings.rs`), or when a message from node 2 arrives through node 3.
//!
//! After a timeout, node 1 forgets the route. It sends the next request both directly and through a
//! few random relays, and keeps the route by which the response arrives. It does so even if pongs
//! arrive directly, because a link can lose only large packets, but then only for a few seconds.

use quorate_api::NodeId;
use rand::RngExt;

use super::{Liveness, PeerContacts};
use crate::clock::Now;
use crate::effects::{Effect, Effects};
use crate::message::{Message, Relay};

/// The initial response timeout, unless two round trips take longer. It doubles after each timeout,
/// to allow for slow networks.
const RESPONSE_TIMEOUT_MS: u64 = 500;
const RESPONSE_TIMEOUT_MS_MAX: u64 = 4_000;
/// The number of doublings that take the shortest response timeout to the longest.
const DOUBLINGS_MAX: u32 = 3;
/// Maximum number of nodes that are asked in parallel to relay a message.
const RELAYS_MAX: usize = 3;
/// After a timeout, requests may avoid a link that carries pongs for this long.
const DETOUR_MS: u64 = 5_000;

impl PeerContacts {
    /// Returns the effect that sends a message, either directly or through a relay node.
    pub(crate) fn post(&self, to: NodeId, message: Message) -> Effect {
        match self.peers.get(&to).and_then(|peer| peer.via) {
            None => Effect::Send { to, relay: None, message },
            Some(via) => self.post_via(via, to, message),
        }
    }

    fn post_via(&self, via: NodeId, to: NodeId, message: Message) -> Effect {
        Effect::Send { to: via, relay: Some(Relay { from: self.me.node, to }), message }
    }

    /// Sends a request. If the last one to the peer timed out, also sends copies through some relay
    /// nodes. The response reveals which route works.
    pub(crate) fn post_by_any_route(
        &mut self,
        to: NodeId,
        message: Message,
        now: Now,
        effects: &mut Effects,
    ) {
        let Some(peer) = self.peers.get_mut(&to) else { return };

        // A relayed response sets the route just before the next request is sent. A long pull or a
        // stream of pushes would therefore keep its relay forever, whatever the pongs show.
        if peer.responds_directly(now) && now.ms >= peer.detour_until_ms {
            peer.via = None;
        }

        if peer.timeouts > 0 {
            for via in self.choose_relays(to) {
                effects.push(self.post_via(via, to, message.clone()));
            }
        }
        effects.push(self.post(to, message));
    }

    /// Chooses up to [`RELAYS_MAX`] random peers that may be able to relay a message to `to`.
    fn choose_relays(&mut self, to: NodeId) -> Vec<NodeId> {
        // A message is relayed only once, so a peer that needs a relay cannot be one.
        let mut relays = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.liveness == Liveness::Alive && peer.via.is_none())
            .map(|(node, _)| *node)
            .filter(|node| *node != to)
            .collect::<Vec<_>>();

        while relays.len() > RELAYS_MAX {
            let index = self.rng.random_range(0..relays.len());
            relays.swap_remove(index);
        }
        relays
    }

    /// Records the route of a peer's message, so that responses take the same route back.
    pub(crate) fn set_route(&mut self, node: NodeId, via: Option<NodeId>) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.via = via;
        }
    }

    /// Returns the timeout for the peer's next response.
    pub(crate) fn response_timeout_ms(&self, node: NodeId) -> u64 {
        let Some(peer) = self.peers.get(&node) else { return RESPONSE_TIMEOUT_MS };

        let initial_ms = RESPONSE_TIMEOUT_MS.max(2 * peer.window.round_trip_ms());
        let doublings = peer.timeouts.min(DOUBLINGS_MAX);
        (initial_ms << doublings).min(RESPONSE_TIMEOUT_MS_MAX)
    }

    /// Records that a peer has responded in time, which resets its response timeout.
    pub(crate) fn note_response(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.timeouts = 0;
        }
    }

    /// Records that a response timed out. The peer may be reachable only through other nodes.
    pub(crate) fn note_timeout(&mut self, node: NodeId, now: Now) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.timeouts += 1;
            peer.window.on_timeout();
            peer.via = None;
            peer.detour_until_ms = now.ms + DETOUR_MS;
        }
    }
}

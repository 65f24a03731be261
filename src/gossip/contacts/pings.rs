//! Sends pings, and builds and handles the pongs that respond to them (protocol A1).
//!
//! Each node pings every member five times a second. A pong has *heartbeats*, which say how long
//! ago its sender heard from each process. A pong from node 3 might say:
//!
//! | process | age | responds directly to node 3 |
//! |---|---|---|
//! | node 3 itself | 0 ms | yes |
//! | node 2 | 150 ms | yes, so node 3 can relay messages to it |
//! | a stopped process that still has lease timers | 8,000 ms | no |
//!
//! Pings and pongs are never relayed, because their purpose is to find out which links work.

use quorate_api::NodeId;

use super::PeerContacts;
use crate::clock::Now;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::version_vector::Incarnation;
use crate::effects::{Effect, Effects};
use crate::heartbeats::PING_PERIOD_MS;
use crate::message::{Heartbeat, Message, Ping};

impl PeerContacts {
    /// Pings all members, if it is time.
    pub(crate) fn ping_all(&mut self, now: Now, effects: &mut Effects) {
        if now.ms >= self.next_ping_ms {
            // A fixed schedule keeps a late tick from delaying all later pings.
            self.next_ping_ms = (now.ms + 1).next_multiple_of(PING_PERIOD_MS);
            effects.extend(self.members().map(|(node, _)| self.ping(node, now)));
        }
    }

    pub(crate) fn ping(&self, to: NodeId, now: Now) -> Effect {
        Effect::Send {
            to,
            relay: None,
            message: Message::Ping(Ping { incarnation: self.me.bits, sent_ms: now.ms }),
        }
    }

    /// Responds to a ping with heartbeats for this process, and for all others that respond to it
    /// or have lease timers.
    pub(crate) fn pong(&self, to: NodeId, ping: Ping, map: &ReplicatedMap, now: Now) -> Effect {
        // The receiver expects the sender's own heartbeat first.
        let last = map.version.get(self.me);
        let own = Heartbeat { incarnation: self.me, age_ms: 0, is_direct: true, last };
        let others = self
            .heartbeats
            .incarnations()
            .filter(|incarnation| *incarnation != self.me)
            .filter_map(|incarnation| self.heartbeat_of(incarnation, map, now));
        let heartbeats = std::iter::once(own).chain(others).collect();

        let is_sure = self.certainty.is_sure(now);
        Effect::Send { to, relay: None, message: Message::Pong { ping, is_sure, heartbeats } }
    }

    /// Returns the heartbeat that this node passes on for another process, if peers need it.
    fn heartbeat_of(
        &self,
        incarnation: Incarnation,
        map: &ReplicatedMap,
        now: Now,
    ) -> Option<Heartbeat> {
        let age_ms = self.heartbeats.silence_ms(incarnation, now)?;
        let is_direct = self.peers.get(&incarnation.node).is_some_and(|peer| {
            peer.incarnation == Some(incarnation) && peer.responds_directly(now)
        });

        // Peers need the age of an unreachable process only to decide when its lease timers stop
        // counting.
        if !is_direct && !map.timers.has_incarnation(incarnation) {
            return None;
        }
        Some(Heartbeat { incarnation, age_ms, is_direct, last: self.heartbeats.last(incarnation) })
    }

    /// Handles a pong. Its sender becomes the relay for peers that it hears and this node does not.
    pub(crate) fn on_pong(
        &mut self,
        from: NodeId,
        ping: Ping,
        is_sure: bool,
        heartbeats: &[Heartbeat],
        now: Now,
    ) {
        // A ping from this node's previous incarnation was timed by a different clock.
        if ping.incarnation != self.me.bits || ping.sent_ms > now.ms {
            return;
        }

        self.heartbeats.add(from, ping.sent_ms, heartbeats, now);

        for heartbeat in heartbeats.iter().filter(|heartbeat| heartbeat.is_direct) {
            let node = heartbeat.incarnation.node;
            let Some(peer) = self.peers.get_mut(&node) else { continue };

            if node == from {
                peer.note_pong(ping.sent_ms, is_sure, now);
            } else if !peer.responds_directly(now) {
                peer.via = Some(from);
            }
        }
    }
}

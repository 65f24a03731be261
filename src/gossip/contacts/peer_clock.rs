//! Notices that this node's clock has stood still, as it does while some hypervisors pause a
//! machine (protocol A1).
//!
//! A ping has its send time by the peer's monotonic clock. If it follows the peer's pong for a ping
//! of this node, it was sent later than that ping, which bounds how far the peer's clock can be
//! ahead of this node's. No delay of a message can make a later ping exceed that bound. If one
//! does, this node's clock has lost at least the excess.

use quorate_api::NodeId;

use super::PeerContacts;
use crate::clock::Now;
use crate::message::Ping;

/// A smaller loss is ignored. Peers hide a lease this much later than its own node ends it.
const LOSS_MS_MIN: i128 = 500;
/// Two clocks may drift apart by one part in this many.
const DRIFT_DIVISOR: i128 = 10;

/// What this node knows about the monotonic clock of a peer's process.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerClock {
    /// The send time of the peer's latest ping.
    latest_ms: u64,
    /// The last two readings. One alone could be wrong, if a pong has overtaken a ping.
    readings: [Option<Reading>; 2],
}

/// The peer's clock showed `peer_ms` no earlier than this node's showed `own_ms`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    own_ms: u64,
    peer_ms: u64,
}

impl PeerClock {
    /// Handles a ping, and returns the time that this node has lost. `responded_ms` is the send
    /// time of the last ping to which the peer has responded.
    fn on_ping(&mut self, peer_ms: u64, responded_ms: u64, now: Now) -> Option<u64> {
        if peer_ms <= self.latest_ms {
            return None;
        }
        self.latest_ms = peer_ms;

        let loss_since = |reading: Reading| {
            let own_elapsed = i128::from(now.ms) - i128::from(reading.own_ms);
            let peer_elapsed = i128::from(peer_ms) - i128::from(reading.peer_ms);
            peer_elapsed - own_elapsed - own_elapsed / DRIFT_DIVISOR
        };
        let [older, newer] = self.readings;
        let loss_ms = older.map(loss_since).min(newer.map(loss_since));
        if let Some(loss_ms @ LOSS_MS_MIN..) = loss_ms {
            return u64::try_from(loss_ms).ok();
        }

        // The pings that have queued up during a pause follow no new pong, so their losses add up.
        if newer.is_none_or(|newer| newer.own_ms < responded_ms) {
            self.readings = [newer, Some(Reading { own_ms: responded_ms, peer_ms })];
        }
        None
    }
}

impl PeerContacts {
    /// Returns the time for which this node's clock has stood still, if a ping reveals that, and
    /// makes all heartbeats that much older. Each loss is reported once.
    pub(crate) fn take_lost_ms(&mut self, from: NodeId, ping: Ping, now: Now) -> Option<u64> {
        let peer = self.peers.get_mut(&from)?;
        if peer.incarnation?.bits != ping.incarnation {
            return None;
        }
        let lost_ms = peer.clock.on_ping(ping.sent_ms, peer.responded_ms?, now)?;

        // The pings of the other peers must not reveal the same loss again.
        for peer in self.peers.values_mut() {
            for reading in peer.clock.readings.iter_mut().flatten() {
                reading.peer_ms = reading.peer_ms.saturating_add(lost_ms);
            }
        }
        self.heartbeats.age(lost_ms);
        Some(lost_ms)
    }
}

//! What the pongs that a node has received prove about other incarnations (protocol A1).

use std::collections::BTreeMap;

use quorate_api::NodeId;
use quorate_gossip::{Incarnation, Message, VersionVector};

/// An incarnation is down after this much silence.
pub const DOWN_AFTER_MS: u64 = 1_500;
/// A timer stays active for its TTL and this much silence.
pub const SILENCE_EXTRA_MS: u64 = 1_000;

#[derive(Default)]
pub struct Heard {
    pub incarnations: BTreeMap<Incarnation, LifeSigns>,
    /// The send time and the round trip of the latest ping that each peer has responded to.
    pub pongs: BTreeMap<NodeId, (u64, u64)>,
}

/// Times are by the node's own clock, and negative before its start.
pub struct LifeSigns {
    /// The latest time at which the incarnation certainly ran.
    pub ran_ms: i64,
    /// The same, according to itself or to a peer that it responds to directly.
    responded_ms: Option<i64>,
    mentioned_ms: u64,
    /// Its last operation at `ran_ms`, and at the end of its last silence.
    last: u64,
    awaited: u64,
}

impl Heard {
    pub fn add(&mut self, me: Incarnation, from: NodeId, message: &Message, now_ms: u64) {
        let Message::Pong { ping, heartbeats, .. } = message else { return };
        if ping.incarnation != me.bits {
            return;
        }
        if self.pongs.get(&from).is_none_or(|(sent_ms, _)| *sent_ms < ping.sent_ms) {
            self.pongs.insert(from, (ping.sent_ms, now_ms - ping.sent_ms));
        }

        for heartbeat in heartbeats {
            let ran_ms = ping.sent_ms as i64 - heartbeat.age_ms as i64;
            let silence_ms = self.silence_ms(heartbeat.incarnation, now_ms);
            let last = heartbeat.last;
            let first = LifeSigns { ran_ms, responded_ms: None, mentioned_ms: 0, last, awaited: 0 };
            let signs = self.incarnations.entry(heartbeat.incarnation).or_insert(first);
            if ran_ms >= signs.ran_ms {
                signs.ran_ms = ran_ms;
                signs.last = last;
            }
            let was_silent = silence_ms >= SILENCE_EXTRA_MS;
            signs.awaited = if was_silent { signs.last } else { signs.awaited.min(signs.last) };
            signs.responded_ms = signs.responded_ms.max(heartbeat.is_direct.then_some(ran_ms));
            signs.mentioned_ms = now_ms;
        }
    }

    /// Returns how long an incarnation has been silent, which is forever if it is unknown.
    pub fn silence_ms(&self, incarnation: Incarnation, now_ms: u64) -> u64 {
        let signs = self.incarnations.get(&incarnation);
        signs.map_or(u64::MAX, |signs| now_ms.saturating_sub_signed(signs.ran_ms))
    }

    /// Returns the incarnation of a node that responds, directly or through one peer.
    pub fn responding(&self, node: NodeId, now_ms: u64) -> Option<Incarnation> {
        let mut latest = None;
        for (incarnation, signs) in &self.incarnations {
            if incarnation.node == node {
                latest = latest.max(signs.responded_ms.map(|ms| (ms, *incarnation)));
            }
        }
        let (responded_ms, incarnation) = latest?;
        (now_ms.saturating_sub_signed(responded_ms) < DOWN_AFTER_MS).then_some(incarnation)
    }

    /// Returns whether a vector lacks operations that an incarnation made while it was silent.
    pub fn is_ahead(&self, incarnation: Incarnation, version: &VersionVector) -> bool {
        let signs = self.incarnations.get(&incarnation);
        signs.is_some_and(|signs| version.get(incarnation) < signs.awaited)
    }

    /// Awaits every operation that the node has heard of, after an interrupted catch-up.
    pub fn await_all(&mut self) {
        self.incarnations.values_mut().for_each(|signs| signs.awaited = signs.last);
    }

    /// Forgets the incarnations that a node need not remember: those without timers that no peer
    /// mentions any more.
    pub fn forget(&mut self, has_timers: impl Fn(Incarnation) -> bool, now_ms: u64) {
        self.incarnations
            .retain(|of, signs| now_ms < signs.mentioned_ms + DOWN_AFTER_MS || has_timers(*of));
    }
}

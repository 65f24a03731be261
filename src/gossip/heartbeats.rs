//! Tracks when each process was last known to be alive (protocol A1). This is a node's only
//! evidence for the liveness of its peers and of their leases.
//!
//! A node pings every member. Each pong has *heartbeats*, which say how long ago its sender heard
//! from each process, so a node also hears of processes that it cannot reach. For example, node 1
//! sends a ping at 1000 ms, and node 2's pong arrives at 1400 ms and says "I heard node 3 150 ms
//! ago". Node 1 records that node 3 was alive at 850 ms.
//!
//! The age is counted back from when the *ping was sent*, so the recorded time is never later than
//! the true time. Neither a pong that waited in a buffer nor a heartbeat that circulates among
//! peers can keep a dead process alive.
//!
//! A heartbeat also has the number of the process's last operation. When a silent process returns,
//! its heartbeat arrives before the operations that it made meanwhile, which may have ended lease
//! timers. Those operations are *awaited*: the timers do not count again until they have arrived.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::clock::Now;
use crate::crdt::version_vector::{Incarnation, VersionVector};
use crate::message::Heartbeat;

/// The interval at which each member is pinged.
pub const PING_PERIOD_MS: u64 = 200;
/// A process is down after this much silence. TCP can retransmit a segment twice in that time, and
/// the shortest lease stays live for another half second, in which its holder can fail over.
pub const DOWN_AFTER_MS: u64 = 1_500;
/// After its process was last heard, a lease timer counts for its TTL plus this margin, because the
/// process may have accepted a keep-alive since. A process that was silent for longer than the
/// margin also has its operations awaited when it returns.
pub const SILENCE_EXTRA_MS: u64 = 1_000;
/// Maximum number of processes tracked. Beyond that, indirect reports of new ones are ignored.
const PROCESSES_MAX: usize = 1_000;

/// The latest evidence that one process is alive. Times before this process started can be
/// negative.
///
/// Invariants, regardless of what peers report:
/// - No pong decreases `at_ms`, so a delayed one cannot make a process look silent.
/// - `in_reach_ms <= at_ms <= now`. A time in the future would keep a dead process alive.
/// - `awaited_operation <= last_operation`, so if a faulty peer invents an operation, the next
///   correct heartbeat cancels the wait for it.
#[derive(Clone, Copy, Debug, Default)]
struct LastHeard {
    /// The time at which the process was last heard, through any number of intermediate nodes.
    at_ms: i64,
    /// The time at which the process was last heard through at most one intermediate node, which is
    /// as far as messages are relayed.
    in_reach_ms: Option<i64>,
    /// The time at which a peer last mentioned the process.
    mentioned_ms: u64,
    /// The number of the process's last operation at `at_ms`.
    last_operation: u64,
    /// The operation number that this node must reach before it trusts the process's timers.
    awaited_operation: u64,
}

impl LastHeard {
    /// Records a heartbeat from the response to a ping that was sent at `sent_ms`.
    fn update(&mut self, heartbeat: &Heartbeat, sent_ms: u64, now: Now) {
        let at_ms = (sent_ms as i64).saturating_sub_unsigned(heartbeat.age_ms);
        let was_silent = now.ms.saturating_sub_signed(self.at_ms) >= SILENCE_EXTRA_MS;

        // Keep the operation number of the most recent heartbeat rather than the highest number.
        // Otherwise an operation that a faulty peer has invented would be awaited forever.
        if at_ms >= self.at_ms {
            self.at_ms = at_ms;
            self.last_operation = heartbeat.last;
        }

        // A process may have ended timers while it was silent. They must not become active again
        // before those operations have arrived (protocol A2).
        self.awaited_operation = if was_silent {
            self.last_operation
        } else {
            self.awaited_operation.min(self.last_operation)
        };

        if heartbeat.is_direct {
            self.in_reach_ms = self.in_reach_ms.max(Some(at_ms));
        }
        self.mentioned_ms = now.ms;
        debug_assert!(self.in_reach_ms <= Some(self.at_ms), "in reach but not heard: {self:?}");
    }
}

/// The latest heartbeat of each process that a peer has mentioned.
#[derive(Debug, Default)]
pub struct HeartbeatTable {
    heard: BTreeMap<Incarnation, LastHeard>,
}

impl HeartbeatTable {
    /// Records the heartbeats from a peer's response to a ping that was sent at `sent_ms`.
    pub fn add(&mut self, from: NodeId, sent_ms: u64, heartbeats: &[Heartbeat], now: Now) {
        debug_assert!(sent_ms <= now.ms, "ping sent at {sent_ms}, but it is only {}", now.ms);

        for (index, heartbeat) in heartbeats.iter().enumerate() {
            // A faulty peer can fill the table with invented processes. The sender's own
            // heartbeat is always recorded, so that a restarted peer can still come back.
            let is_sender = index == 0 && heartbeat.incarnation.node == from;
            let is_full = self.heard.len() >= PROCESSES_MAX;
            if is_full && !is_sender && !self.heard.contains_key(&heartbeat.incarnation) {
                continue;
            }

            let never_heard = LastHeard { at_ms: i64::MIN, ..LastHeard::default() };
            let heard = self.heard.entry(heartbeat.incarnation).or_insert(never_heard);
            heard.update(heartbeat, sent_ms, now);
        }
    }

    /// Makes all heartbeats older by a time that this node's clock has missed.
    pub fn age(&mut self, lost_ms: u64) {
        for heard in self.heard.values_mut() {
            heard.at_ms = heard.at_ms.saturating_sub_unsigned(lost_ms);
            heard.in_reach_ms = heard.in_reach_ms.map(|ms| ms.saturating_sub_unsigned(lost_ms));
        }
    }

    /// Returns how long a process has been silent, or `None` if no peer has mentioned it.
    pub fn silence_ms(&self, incarnation: Incarnation, now: Now) -> Option<u64> {
        self.heard.get(&incarnation).map(|heard| now.ms.saturating_sub_signed(heard.at_ms))
    }

    /// Returns whether a process is known to have been running at this time or later.
    pub fn was_heard_since(&self, incarnation: Incarnation, since_ms: u64) -> bool {
        self.heard.get(&incarnation).is_some_and(|heard| heard.at_ms >= since_ms as i64)
    }

    /// Returns the number of the last operation that a process is known to have made.
    pub fn last(&self, incarnation: Incarnation) -> u64 {
        self.heard.get(&incarnation).map_or(0, |heard| heard.last_operation)
    }

    /// Marks as awaited all operations that any process is known to have made so far.
    pub fn await_all(&mut self) {
        for heard in self.heard.values_mut() {
            heard.awaited_operation = heard.last_operation;
        }
    }

    /// Returns whether `version` lacks awaited operations of a process: those that it made while it
    /// was silent, or before [`await_all`](Self::await_all).
    pub fn lacks_awaited_operations(
        &self,
        incarnation: Incarnation,
        version: &VersionVector,
    ) -> bool {
        self.heard
            .get(&incarnation)
            .is_some_and(|heard| version.get(incarnation) < heard.awaited_operation)
    }

    /// Returns the node's incarnation that currently responds to this node or to one of its peers.
    pub fn responding(&self, node: NodeId, now: Now) -> Option<Incarnation> {
        // Right after a restart, both incarnations have responded lately. Incarnation ids have no
        // order in time, so the one that was heard last counts.
        let incarnations = Incarnation { node, bits: 0 }..=Incarnation { node, bits: u64::MAX };
        let (at_ms, incarnation) = self
            .heard
            .range(incarnations)
            .filter_map(|(incarnation, heard)| Some((heard.in_reach_ms?, *incarnation)))
            .max()?;

        let silence_ms = now.ms.saturating_sub_signed(at_ms);
        if silence_ms < DOWN_AFTER_MS { Some(incarnation) } else { None }
    }

    pub fn incarnations(&self) -> impl Iterator<Item = Incarnation> {
        self.heard.keys().copied()
    }

    /// Forgets the processes that this node does not need and that no peer mentions any more.
    pub fn forget(&mut self, is_needed: impl Fn(Incarnation) -> bool, now: Now) {
        self.heard.retain(|incarnation, heard| {
            now.ms < heard.mentioned_ms + DOWN_AFTER_MS || is_needed(*incarnation)
        });
    }
}

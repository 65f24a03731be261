//! Tracks whether this node is *sure*, or may be missing live entries (protocol A15).
//!
//! When a node is partitioned from the majority, clients renew their leases elsewhere. The leases
//! expire on the partitioned node, and it lists an empty group although all members are running.
//! The node cannot prevent that, but it can warn its clients by calling itself *unsure*.
//!
//! A node is unsure while it is starting, paused or without a majority. Here, a peer counts towards
//! that majority if it is alive and confirms this node's operations. The node stays unsure for
//! another 10 s, in which the live clients return and register again:
//!
//! ```text
//!  majority lost         majority regained         10 s later
//! ──────┼────────────────────────┼──────────────────────┼──────▶ time
//!  sure │         unsure         │        unsure        │ sure
//! ```

use crate::clock::Now;
use crate::heartbeats::DOWN_AFTER_MS;

/// The time for which a node stays unsure after the cause has passed. This is twice the clients'
/// longest renewal period, which is enough for live services to register again.
const UNSURE_FOR_MS: u64 = 10_000;

/// The state from which a node decides whether it is sure.
///
/// Invariants:
/// - A node that clients cannot use yet is unsure, and its 10 s have not started. That period
///   exists so that clients can return, so a slow start must not use it up.
/// - Only a starting process can skip the 10 s, by receiving the state of a sure peer. That state
///   is out of date once the process has lost its majority or was paused.
#[derive(Clone, Copy, Debug)]
pub struct Certainty {
    /// The time at which the node becomes sure, unless an update postpones it.
    sure_from_ms: u64,
    /// The time of the last update. A long gap since then reveals a pause.
    updated_ms: u64,
    /// True if clients could use the node at the last update.
    is_serving: bool,
    /// True if the node had a majority at the last update.
    has_majority: bool,
    /// True if this process has received the state of a sure peer.
    has_sure_state: bool,
}

impl Certainty {
    pub fn new(now: Now) -> Self {
        let sure_from_ms = now.ms + UNSURE_FOR_MS;
        Self {
            sure_from_ms,
            updated_ms: now.ms,
            is_serving: false,
            has_majority: false,
            has_sure_state: false,
        }
    }

    /// Returns whether the node is sure. A node that has just resumed from a pause is unsure, even
    /// before its next step.
    pub fn is_sure(&self, now: Now) -> bool {
        self.is_serving && now.ms >= self.sure_from_ms && !self.was_paused(now)
    }

    /// Returns whether the process has made no step for so long that its peers consider it down.
    fn was_paused(&self, now: Now) -> bool {
        now.ms >= self.updated_ms + DOWN_AFTER_MS
    }

    /// Records that this node has caught up with a sure peer. This has an effect only during
    /// startup.
    pub fn note_sure_state(&mut self) {
        self.has_sure_state = true;
    }

    /// Postpones the time at which the node becomes sure, as long as there is a cause. Call this in
    /// every step, because a gap counts as a pause. `is_serving` is true if clients can use the
    /// node.
    pub fn update(&mut self, has_majority: bool, is_serving: bool, now: Now) {
        // The node may have missed operations since it received the state of a sure peer.
        let was_paused = self.was_paused(now);
        let has_lost_majority = self.has_majority && !has_majority;
        if was_paused || has_lost_majority {
            self.has_sure_state = false;
        }

        if was_paused || !has_majority {
            // Leases may have expired here while their holders used other nodes.
            self.sure_from_ms = now.ms + UNSURE_FOR_MS;
        } else if !self.is_serving {
            // Clients have had no chance to return yet. There is no need to wait for them if a
            // sure peer has sent their entries.
            let wait_ms = if self.has_sure_state { 0 } else { UNSURE_FOR_MS };
            self.sure_from_ms = now.ms + wait_ms;
        }

        self.updated_ms = now.ms;
        self.is_serving = is_serving;
        self.has_majority = has_majority;
    }
}

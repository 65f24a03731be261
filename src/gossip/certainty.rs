//! Tracks whether this node is sure that it knows all live entries (protocol A15).

use crate::clock::Now;
use crate::heartbeats::DOWN_AFTER_MS;

/// Twice the clients' longest renewal period, which is enough for live services to re-register.
const UNSURE_FOR_MS: u64 = 10_000;

/// The time from which this node is sure.
///
/// Invariants:
/// - A node that clients cannot use is unsure, and its 10 s have not started. That period exists so
///   that clients can return, so a slow start must not use it up.
/// - Only a new process can skip the 10 s, by receiving the state of a sure peer. That state is out
///   of date once the process has lost its majority or was paused.
#[derive(Debug)]
pub struct Certainty {
    sure_from_ms: u64,
    /// The time of the last update, and the node's situation then.
    updated_ms: u64,
    is_serving: bool,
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

    /// Updates the state, and must be called in every step. `is_serving` says whether clients can
    /// use the node.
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

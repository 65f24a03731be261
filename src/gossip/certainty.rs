//! This node's certainty that it knows of the entries that are alive (protocol A15).

use crate::clock::Now;
use crate::heartbeats::DOWN_AFTER_MS;

/// Two of the clients' longest renewal periods: in this time live services are back.
const UNSURE_FOR_MS: u64 = 10_000;

/// The time from which this node is sure.
///
/// Always true:
/// - A node that clients cannot use is unsure, and its 10 s have not begun. They are the time in
///   which clients come back, so a slow start must not use them up.
/// - Only a new process can skip them, with the state of a sure peer. That state is out of date
///   once the process has lost its majority or was paused.
#[derive(Debug)]
pub struct Certainty {
    sure_from_ms: u64,
    /// The time of the last update, and the node's situation then.
    updated_ms: u64,
    is_serving: bool,
    has_majority: bool,
    /// True if this process has got the state of a sure peer.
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

    /// Returns whether the node is sure. One that has just woken from a pause is not, even before
    /// its next step.
    pub fn is_sure(&self, now: Now) -> bool {
        self.is_serving && now.ms >= self.sure_from_ms && !self.was_paused(now)
    }

    fn was_paused(&self, now: Now) -> bool {
        now.ms >= self.updated_ms + DOWN_AFTER_MS
    }

    /// Notes that this node has caught up with a peer that is sure. That counts only at the start.
    pub fn note_sure_state(&mut self) {
        self.has_sure_state = true;
    }

    /// Follows the node's situation. To be called in every step. `is_serving`: clients can use it.
    pub fn update(&mut self, has_majority: bool, is_serving: bool, now: Now) {
        let was_paused = self.was_paused(now);
        if was_paused || (self.has_majority && !has_majority) {
            self.has_sure_state = false;
        }
        if was_paused || !has_majority || (!self.is_serving && !self.has_sure_state) {
            self.sure_from_ms = now.ms + UNSURE_FOR_MS;
        } else if !self.is_serving {
            self.sure_from_ms = now.ms;
        }
        self.updated_ms = now.ms;
        self.is_serving = is_serving;
        self.has_majority = has_majority;
    }
}

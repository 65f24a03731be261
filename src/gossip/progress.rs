//! Distinguishes a peer whose link is full from one that is silent or catching up (protocol M7).
//!
//! Large writes slow down to the pace of the first kind of peer. They must not wait for the second
//! kind, or a fault at one node would make the others reject requests.

use std::ops::Range;

use crate::clock::Now;

/// A peer is stalled if it has confirmed nothing for a round trip plus this time. That is more than
/// a window of pushes adds to a round trip, and less than a write waits for room.
const STALLED_AFTER_MS: u64 = 300;
/// After a stall of this length, the peer has to catch up. A shorter one leaves only a backlog that
/// a write can wait for, and may just mean that the link is very full.
const CATCH_UP_AFTER_MS: u64 = 2 * STALLED_AFTER_MS;

/// One peer's progress through the operations of this process.
///
/// - Only the peer's progress restarts the wait for a confirmation. If further pushes did, a silent
///   peer would look steady for as long as clients write.
/// - A peer that was not alive, or has stalled for long, is not steady until it has caught up.
///   Otherwise large writes would wait behind its whole backlog.
#[derive(Clone, Debug, Default)]
pub struct PushProgress {
    /// Since when pushes have been in flight without the confirmation of any new operation.
    waiting_since_ms: Option<u64>,
    /// While the peer is catching up: the operations that it lacked when the current round began.
    catch_up_pass: Option<Range<u64>>,
}

impl PushProgress {
    /// Records that pushes were sent.
    pub fn on_pushed(&mut self, now: Now) {
        self.waiting_since_ms.get_or_insert(now.ms);
    }

    /// Records that the peer has applied some more of the pushes in flight.
    pub fn on_advanced(&mut self, now: Now) {
        self.waiting_since_ms = Some(now.ms);
    }

    /// Records that the peer has applied all pushes.
    pub fn on_confirmed(&mut self) {
        self.waiting_since_ms = None;
    }

    /// Follows a catch-up, given the numbers of the operations that the peer lacks now.
    ///
    /// Clients keep writing while a peer catches up, so that takes several rounds, as for a new
    /// server in Raft (Ongaro 2014, section 4.2.1). It ends with the first round that is no shorter
    /// than the last one. The peer then either has everything, or needs the writers to slow down.
    pub fn update(&mut self, backlog: Range<u64>, is_alive: bool, round_trip_ms: u64, now: Now) {
        // The catch-up begins anew for as long as the peer is absent or stalled.
        if !is_alive || self.has_waited(round_trip_ms + CATCH_UP_AFTER_MS, now) {
            self.catch_up_pass = Some(backlog);
            return;
        }

        // A pass lasts until the peer has applied all of its operations.
        let Some(pass) = &self.catch_up_pass else { return };
        if backlog.start < pass.end {
            return;
        }

        // Another pass follows only if the peer is gaining on the writers.
        let len = |range: &Range<u64>| range.end.saturating_sub(range.start);
        let has_shrunk = len(&backlog) < len(pass);
        self.catch_up_pass = if has_shrunk { Some(backlog) } else { None };
    }

    /// Returns whether the peer is working off pushes as fast as its link allows.
    pub fn is_steady(&self, round_trip_ms: u64, now: Now) -> bool {
        self.catch_up_pass.is_none()
            && self.waiting_since_ms.is_some()
            && !self.has_waited(round_trip_ms + STALLED_AFTER_MS, now)
    }

    fn has_waited(&self, time_ms: u64, now: Now) -> bool {
        self.waiting_since_ms.is_some_and(|since_ms| now.ms >= since_ms + time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_catch_up_lasts_while_its_rounds_get_shorter() {
        let now = Now { ms: 0, wall_ms: 0 };
        let mut progress = PushProgress::default();
        progress.on_pushed(now);
        progress.update(0..100, false, 0, now);
        for (lacking, is_steady) in
            [(50..140, false), (100..160, false), (160..190, false), (190..230, true)]
        {
            progress.update(lacking.clone(), true, 0, now);
            assert_eq!(progress.is_steady(0, now), is_steady, "{lacking:?}");
        }
        assert!(!progress.is_steady(0, Now { ms: STALLED_AFTER_MS, ..now }));
    }

    #[test]
    fn m7_a_peer_has_to_catch_up_after_a_silence_of_a_round_trip_plus_600_ms() {
        let at = |ms| Now { ms, wall_ms: 0 };
        for (silence_ms, counts_again) in [(739, true), (740, false)] {
            let mut progress = PushProgress::default();
            progress.on_pushed(at(0));
            // Further pushes are no sign of the peer's progress.
            progress.on_pushed(at(400));
            progress.update(0..100, true, 140, at(silence_ms));

            progress.on_advanced(at(silence_ms));
            progress.update(10..100, true, 140, at(silence_ms));
            assert_eq!(progress.is_steady(140, at(silence_ms)), counts_again, "{silence_ms} ms");
        }
    }
}

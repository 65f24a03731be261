//! Decides whether large writes should slow down for a peer (protocol M7).
//!
//! Clients can write faster than a link replicates, so large writes wait until the peers have
//! confirmed earlier ones. But they must not wait for a faulty peer, or a fault at one node would
//! make the others reject requests. A peer is in one of four states, and writes wait for it only in
//! the first:
//!
//! - *Steady:* pushes are in flight, and the peer keeps confirming them.
//! - *Idle:* no pushes are in flight.
//! - *Stalled:* the peer has confirmed nothing new for a round trip plus [`STALLED_AFTER_MS`].
//! - *Catching up:* the peer was not alive or has stalled for long, and is working off its
//!   *backlog*, the operations of this process that it lacks.
//!
//! Clients keep writing during a catch-up, so it takes several *passes*, as for a new server in
//! Raft (Ongaro 2014, section 4.2.1). Each pass delivers the backlog that existed when the pass
//! began. The catch-up ends when the backlog stops shrinking, for example after passes of 100, 60
//! and 30 operations leave a backlog of 40. The peer then either has everything, or needs the
//! writers to slow down.

use std::ops::Range;

use crate::clock::Now;

/// A peer is stalled if it has confirmed nothing new for a round trip plus this time.
///
/// The value lies between two bounds. It is longer than the usual delay on a link that is merely
/// full, so that a healthy peer does not count as stalled. It is shorter than the usual wait of a
/// large write, so that the write stops waiting for a faulty peer before it would be rejected.
const STALLED_AFTER_MS: u64 = 300;
/// A peer that has confirmed nothing new for a round trip plus this time has to catch up. After a
/// shorter stall, its backlog is small enough for a write to wait for it.
const CATCH_UP_AFTER_MS: u64 = 2 * STALLED_AFTER_MS;

/// One peer's progress through the operations of this process.
#[derive(Clone, Debug, Default)]
pub struct PushProgress {
    /// The time at which the wait for the next confirmation began. `None` while the peer is idle.
    waiting_since_ms: Option<u64>,
    /// The operation numbers of the current pass. `None` unless the peer is catching up.
    catch_up_pass: Option<Range<u64>>,
}

impl PushProgress {
    /// Records that pushes were sent. They do not restart a running wait, or a silent peer would
    /// look steady for as long as clients write.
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

    /// Begins, continues or ends a catch-up. `backlog` runs from the number of the last operation
    /// that the peer has applied to the number of the last one that this process has created.
    pub fn update(&mut self, backlog: Range<u64>, is_alive: bool, round_trip_ms: u64, now: Now) {
        // The first pass keeps growing for as long as the peer is absent or silent.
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

    /// Returns whether the peer is steady, so that large writes should wait for it.
    pub fn is_steady(&self, round_trip_ms: u64, now: Now) -> bool {
        self.catch_up_pass.is_none()
            && self.waiting_since_ms.is_some()
            && !self.has_waited(round_trip_ms + STALLED_AFTER_MS, now)
    }

    /// Returns whether pushes are in flight, and the peer has confirmed nothing new for this long.
    pub fn has_waited(&self, time_ms: u64, now: Now) -> bool {
        self.waiting_since_ms.is_some_and(|since_ms| now.ms >= since_ms + time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_catch_up_lasts_while_its_rounds_get_shorter() {
        let now = Now::from_ms(0, 0);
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
        let at = |ms| Now::from_ms(ms, 0);
        for (silence_ms, counts_again) in [(739, true), (740, false)] {
            let mut progress = PushProgress::default();
            progress.on_pushed(at(0));
            // Further pushes are not a sign of the peer's progress.
            progress.on_pushed(at(400));
            progress.update(0..100, true, 140, at(silence_ms));

            progress.on_advanced(at(silence_ms));
            progress.update(10..100, true, 140, at(silence_ms));
            assert_eq!(progress.is_steady(140, at(silence_ms)), counts_again, "{silence_ms} ms");
        }
    }
}

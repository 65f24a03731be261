//! Flow control: how much a node sends to a peer before it waits for the peer's response.
//!
//! Data reaches a peer in two ways. A node *pushes* its new operations, and the peer confirms them.
//! A peer that is behind *pulls*: it requests what it lacks, and each response is one *page*.
//!
//! One batch (128 KiB) for each round trip would leave a fast link to a distant peer mostly idle.
//! Many batches would fill the queue of a slow link, and delay the heartbeats until the peer looks
//! down. So each peer has a *window* of 1 to 16 batches that adapts to its link, as in TCP's slow
//! start.
//!
//! The node times the response to each full window. For example, if an idle round trip takes 140
//! ms:
//!
//! | response after | added delay | the window |
//! |---|---|---|
//! | 150 ms | 10 ms | doubles |
//! | 300 ms | 160 ms | stays the same |
//! | 400 ms | 260 ms | halves |
//! | a timeout | | returns to one batch |

use crate::clock::Now;

/// Limits the window to 16 batches. A larger page would take too long to build in one step.
const DOUBLINGS_MAX: u32 = 4;
/// The window doubles if a full window has added less than this to a round trip.
const GROW_BELOW_MS: u64 = 100;
/// The window halves if a full window has added more than this to a round trip.
const SHRINK_ABOVE_MS: u64 = 2 * GROW_BELOW_MS;
/// A window that has not been filled for this long is reset, because the link may have changed.
const IDLE_MS: u64 = 5_000;
/// The most by which one pong raises the estimate of the round trip.
const ROUND_TRIP_RISE_MS: u64 = 5;

/// The number of batches that a node sends to one peer at a time. Pushes and the responses to pulls
/// use the same size.
///
/// Only a full window is timed, because less data says nothing about the link's capacity. For
/// pushes, the time ends with the peer's confirmation. For a page of a pull, it ends with the
/// peer's next request.
#[derive(Clone, Debug, Default)]
pub struct SendWindow {
    /// The window has `1 << doublings` batches.
    doublings: u32,
    /// The time at which a full window was last timed.
    measured_at_ms: u64,
    /// The round trip of an idle link. `None` before the first pong.
    round_trip_ms: Option<u64>,
    /// The time at which the pushes in flight were sent, if they filled the window.
    full_push_at_ms: Option<u64>,
    /// The time at which the last page was sent, if it filled the window.
    full_page_at_ms: Option<u64>,
    /// The id of the peer's last pull request.
    pull_id: Option<u64>,
    /// True from a timeout until the next response to a full window. That response is not timed,
    /// because it may be for the original instead of the repetition (Karn's algorithm).
    skips_next_measurement: bool,
}

impl SendWindow {
    /// Shrinks an idle window to one batch, and returns how many batches may be sent now.
    pub fn update_size(&mut self, now: Now) -> usize {
        if now.ms >= self.measured_at_ms + IDLE_MS {
            self.doublings = 0;
        }
        1 << self.doublings
    }

    /// Returns the estimated round trip of an idle link, or 0 before the first pong.
    pub fn round_trip_ms(&self) -> u64 {
        self.round_trip_ms.unwrap_or(0)
    }

    /// Records the round trip of a ping. The estimate rises slowly, because the pong may have
    /// waited behind a full window. That delay would otherwise count as distance, and let the
    /// window grow.
    pub fn on_pong(&mut self, round_trip_ms: u64) {
        self.round_trip_ms = match self.round_trip_ms {
            Some(estimate_ms) => Some(round_trip_ms.min(estimate_ms + ROUND_TRIP_RISE_MS)),
            None => Some(round_trip_ms),
        };
    }

    /// Records that pushes were sent. `is_full` is true if more operations wait behind them.
    pub fn on_pushed(&mut self, is_full: bool, now: Now) {
        self.full_push_at_ms = is_full.then_some(now.ms);
    }

    /// Records that the peer has applied all pushes.
    pub fn on_confirmed(&mut self, now: Now) {
        if let Some(sent_at_ms) = self.full_push_at_ms.take() {
            self.resize(sent_at_ms, now);
        }
    }

    /// Records that the response to a pull request has filled the window.
    pub fn on_full_page(&mut self, now: Now) {
        self.full_page_at_ms = Some(now.ms);
    }

    /// Records a pull request. A peer repeats an id only after a timeout.
    pub fn on_pull(&mut self, id: u64, now: Now) {
        if self.pull_id == Some(id) {
            self.on_timeout();
        }
        self.pull_id = Some(id);

        if let Some(sent_at_ms) = self.full_page_at_ms.take() {
            self.resize(sent_at_ms, now);
        }
    }

    /// Shrinks the window to one batch, and discards the running measurements.
    pub fn on_timeout(&mut self) {
        self.doublings = 0;
        self.full_push_at_ms = None;
        self.full_page_at_ms = None;
        self.skips_next_measurement = true;
    }

    /// Resizes the window after the response to a full window that was sent at `sent_at_ms`.
    fn resize(&mut self, sent_at_ms: u64, now: Now) {
        if self.skips_next_measurement {
            self.skips_next_measurement = false;
            return;
        }

        // Distance alone must not keep the window small, so the idle round trip does not count.
        let added_ms = now.ms.saturating_sub(sent_at_ms + self.round_trip_ms());
        if added_ms < GROW_BELOW_MS {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        } else if added_ms > SHRINK_ABOVE_MS {
            self.doublings = self.doublings.saturating_sub(1);
        }
        self.measured_at_ms = now.ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now::from_ms(ms, 0)
    }

    #[test]
    fn the_window_grows_only_while_responses_are_prompt() {
        let mut window = SendWindow::default();
        window.on_pong(140);
        // This pong has waited behind a page.
        window.on_pong(400);
        let mut now_ms = 0;
        // Each row has the delay and the id of the next request, and the size of its response.
        for (delay_ms, id, batches) in [
            (150, 1, 2),
            (150, 2, 4),
            (300, 3, 4),
            (400, 4, 2),
            (150, 5, 4),
            (500, 5, 1),
            (1, 6, 1),
            (150, 7, 2),
            (150, 8, 4),
            (150, 9, 8),
            (150, 10, 16),
            (150, 11, 16),
        ] {
            window.on_full_page(at(now_ms));
            now_ms += delay_ms;
            window.on_pull(id, at(now_ms));
            assert_eq!(window.update_size(at(now_ms)), batches, "request {id}");
        }
        assert_eq!(window.update_size(at(now_ms + IDLE_MS)), 1);
    }
}

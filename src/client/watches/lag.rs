//! Measures how far a watch is behind its server (protocol M4). This module does no I/O.
//!
//! The server sends a heartbeat every 2 s, with its own clock and its *backlog*: the age of the
//! oldest event that it has not sent yet. The server cannot see what is queued in proxies and
//! socket buffers. That *delay* shows in heartbeats that arrive further apart than they were sent,
//! so the two clocks need not agree.
//!
//! For example, two heartbeats are sent 2 s apart and arrive 5 s apart, so the second one has a
//! delay of about 3 s. If it reports a backlog of 1.5 s, the *lag* is 4.5 s: the watch is behind.

use std::time::Duration;

use quorate_api::HeartbeatBody;
use tokio::time::Instant;

/// A watch is behind once it may lack a change of this age. The limit is below the 5 s for which a
/// service drains by default.
const BEHIND_AGE: Duration = Duration::from_secs(4);
/// A watch has caught up below this age. The gap keeps a steady lag from changing the result with
/// each heartbeat.
const CAUGHT_UP_AGE: Duration = BEHIND_AGE.saturating_sub(HeartbeatBody::PERIOD);
/// The server's clock may be slower than the client's by one part in this many.
const DRIFT_DIVISOR: u32 = 100;

/// The lag of a watch: the backlog and delay of the last heartbeat, plus the time since it arrived.
#[derive(Debug, Default)]
pub(super) struct LagMeter {
    /// `None` until the stream has had a heartbeat.
    last: Option<ReceivedHeartbeat>,
    is_behind: bool,
}

#[derive(Clone, Copy, Debug)]
struct ReceivedHeartbeat {
    body: HeartbeatBody,
    arrived: Instant,
    /// The time by which this heartbeat has travelled longer than the fastest one.
    delay: Duration,
}

impl ReceivedHeartbeat {
    fn lag(&self) -> Duration {
        self.delay + Duration::from_millis(self.body.lag_ms)
    }
}

impl LagMeter {
    /// Forgets the previous stream, whose clock says nothing about the next one.
    pub fn begin_stream(&mut self) {
        self.last = None;
    }

    /// Records a heartbeat that has just arrived. The first one of a stream counts as not delayed.
    pub fn record(&mut self, body: HeartbeatBody, now: Instant) {
        let mut delay = Duration::ZERO;
        if let Some(last) = self.last {
            let sent_apart =
                Duration::from_millis(body.elapsed_ms.saturating_sub(last.body.elapsed_ms));
            let arrived_apart = now - last.arrived;

            // Without this allowance, a slow server clock would add up to a large delay over time.
            let drift = sent_apart / DRIFT_DIVISOR;
            delay = (last.delay + arrived_apart).saturating_sub(sent_apart + drift);
        }
        self.last = Some(ReceivedHeartbeat { body, arrived: now, delay });
    }

    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Returns when the watch falls behind, unless a heartbeat arrives first.
    pub fn deadline(&self) -> Option<Instant> {
        if self.is_behind {
            return None;
        }
        let last = self.last?;
        Some(last.arrived + BEHIND_AGE.saturating_sub(last.lag()))
    }

    /// Decides whether the watch is behind now. Returns the result if it has changed.
    pub fn update(&mut self, now: Instant) -> Option<bool> {
        let limit = if self.is_behind { CAUGHT_UP_AGE } else { BEHIND_AGE };
        let is_behind = self.last.is_some_and(|last| last.lag() + (now - last.arrived) >= limit);
        if is_behind == self.is_behind {
            return None;
        }
        self.is_behind = is_behind;
        Some(is_behind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes heartbeats as the time of sending, the server's lag and the time of arrival. Returns
    /// the arrivals at which the watch has fallen behind or caught up.
    fn changes(heartbeats: impl IntoIterator<Item = (u64, u64, u64)>) -> Vec<(u64, bool)> {
        let began = Instant::now();
        let mut meter = LagMeter::default();
        let changes = heartbeats.into_iter().filter_map(|(elapsed_ms, lag_ms, arrived_ms)| {
            let now = began + Duration::from_millis(arrived_ms);
            meter.record(HeartbeatBody { elapsed_ms, lag_ms }, now);
            meter.update(now).map(|is_behind| (arrived_ms, is_behind))
        });
        changes.collect()
    }

    #[test]
    fn a_backlog_at_the_server_and_a_delay_on_the_way_add_up() {
        let heartbeats = [
            (0, 0, 0),
            (2_000, 0, 3_500),
            (4_000, 1_500, 7_000),
            (6_000, 0, 9_000),
            (8_000, 0, 9_001),
        ];
        assert_eq!(changes(heartbeats), [(7_000, true), (9_001, false)]);
    }

    #[test]
    fn a_slow_server_clock_is_not_mistaken_for_lag() {
        assert_eq!(changes((0..50_000).map(|at| (at * 2_000, 0, at * 2_002))), []);
    }

    #[test]
    fn a_watch_falls_behind_in_silence_unless_its_server_sends_no_heartbeats() {
        let now = Instant::now();
        let mut meter = LagMeter::default();
        meter.record(HeartbeatBody { elapsed_ms: 0, lag_ms: 0 }, now);
        assert_eq!(meter.deadline(), Some(now + BEHIND_AGE));
        assert_eq!(meter.update(now + BEHIND_AGE), Some(true));
        meter.begin_stream();
        assert_eq!(meter.update(now + BEHIND_AGE), Some(false));
        assert_eq!(meter.deadline(), None);
    }
}

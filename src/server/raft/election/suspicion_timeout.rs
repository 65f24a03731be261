//! Adapts failure detection to the network (protocol C13).
//!
//! A voter probes its leader after one and a half *suspicion timeouts* of silence, and campaigns if
//! the probe takes another one. That timeout follows the *gaps* between the frames on a leader's
//! links. With the default [`Timing`]:
//!
//! | the longest gap                     | timeout | for    | a silent leader is replaced after |
//! |-------------------------------------|---------|--------|-----------------------------------|
//! | up to 140 ms                        | 140 ms  |        | 350 ms                            |
//! | longer, but caused no campaign      | the gap | 10 s   | 2.5 times the gap, at most 1 s    |
//! | caused one, but ended within 1.6 s  | 400 ms  | 1 hour | 1 s                               |
//!
//! Only elections depend on this timeout. A wrong value costs one of them, and never any data.

use std::time::Duration;

use tokio::time::Instant;

use super::timing::Timing;

/// With this timeout, a voter outlasts a heartbeat interval and one TCP retransmission (200 ms).
const TIMEOUT_MIN: Duration = Duration::from_millis(140);
/// The time after its start in which a node has not measured enough.
const WARM_UP: Duration = Duration::from_secs(2);
/// The time for which a gap or a transfer raises the timeout.
const GAP_MEMORY: Duration = Duration::from_secs(10);
/// The same for a gap that has caused a needless campaign, which limits those to one an hour.
const NEEDLESS_CAMPAIGN_MEMORY: Duration = Duration::from_hours(1);

/// One node's suspicion timeout. It never exceeds `election_min`.
#[derive(Debug)]
pub struct SuspicionTimeout {
    shortest: Duration,
    longest: Duration,
    /// The value until `raised_until`. Afterwards, it is `shortest`.
    raised: Duration,
    raised_until: Instant,
}

impl SuspicionTimeout {
    pub fn new(timing: Timing, now: Instant) -> Self {
        let longest = timing.election_min;
        let shortest = TIMEOUT_MIN.max(timing.heartbeat * 7 / 5).min(longest);
        Self { shortest, longest, raised: longest, raised_until: now + WARM_UP }
    }

    /// Returns the value while all frames are punctual. No shorter gap matters.
    pub fn shortest(&self) -> Duration {
        self.shortest
    }

    pub fn at(&self, now: Instant) -> Duration {
        if now < self.raised_until { self.raised } else { self.shortest }
    }

    /// Records the time between two frames on a link to or from a leader.
    pub fn note_gap(&mut self, gap: Duration, now: Instant) {
        // No timeout would have outlasted a longer gap, so that was a real failure.
        if gap <= self.shortest || gap > self.longest * 4 {
            return;
        }

        if gap >= self.at(now) * 5 / 2 {
            self.raise(self.longest, now, NEEDLESS_CAMPAIGN_MEMORY);
        } else {
            self.raise(gap.min(self.longest), now, GAP_MEMORY);
        }
    }

    /// Records a leadership transfer. The old leader's heartbeats end there, and between regions it
    /// would fail a short probe while its successor is still storing entries.
    pub fn note_transfer(&mut self, now: Instant) {
        self.raise(self.longest, now, GAP_MEMORY);
    }

    fn raise(&mut self, timeout: Duration, now: Instant, memory: Duration) {
        self.raised = self.at(now).max(timeout);
        self.raised_until = self.raised_until.max(now + memory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c13_the_suspicion_timeout_follows_the_gaps_and_never_exceeds_the_election_timeout() {
        let ms = Duration::from_millis;
        let started = Instant::now();
        let now = started + WARM_UP;

        // The timeouts right after the gap, a minute later, and an hour later.
        for (gap_ms, expected) in [
            (120, [140, 140, 140]),
            (300, [300, 140, 140]),
            (350, [400, 400, 140]),
            (1_600, [400, 400, 140]),
            (5_000, [140, 140, 140]),
        ] {
            let mut timeout = SuspicionTimeout::new(Timing::default(), started);
            assert_eq!(timeout.at(started), ms(400));
            timeout.note_gap(ms(gap_ms), now);

            let after = [0, 60_000, 3_600_000].map(|later| timeout.at(now + ms(later)));
            assert_eq!(after, expected.map(ms), "a gap of {gap_ms} ms");
        }
    }
}

//! Decides when requests wait for each other, so that they can be sent as one batch.
//!
//! A pause saves work for a fleet, whose requests arrive at their own pace. It only slows down
//! clients that wait for each response before they send again, however many they are. The two look
//! alike until the pause is tried, so the timer tries it:
//!
//! 1. Requests are sent immediately, until they have been frequent for three seconds.
//! 2. Then batches are an interval apart. If the rate collapses, the clients were waiting for the
//!    batches, and the timer returns to step 1.
//! 3. Otherwise it returns after ten seconds, but only for long enough to measure the rate again.

/// Requests are frequent if an interval has at least this many.
const FREQUENT_MIN: usize = 4;
/// The time without frequent requests after which the timer starts afresh.
const IDLE_MS: u64 = 1_000;
/// The time for which frequent requests are sent immediately, before a pause is tried.
const PROMPT_MS: u64 = 3_000;
/// The longest time with pauses, because other clients may have arrived meanwhile.
const SPACED_MS: u64 = 10_000;
/// The rate has collapsed if it is below its peak without pauses, divided by this number.
const COLLAPSE_FACTOR: u64 = 4;

/// The timer of one stream of requests. The caller keeps the requests and sends them. All times are
/// milliseconds since an arbitrary epoch. No request waits for longer than one interval.
#[derive(Clone, Debug)]
pub struct BatchTimer {
    interval_ms: u64,
    phase: Phase,
    /// The beginning of the present interval, and the number of requests that were sent in it.
    interval_start_ms: u64,
    requests: usize,
    /// The most requests in one interval of the latest [`Phase::Prompt`].
    peak: usize,
    /// The last time at which requests were frequent, or were sent after a pause.
    busy_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// Requests are sent immediately, at least until this time.
    Prompt { until_ms: u64 },
    /// Batches are an interval apart. They have had this many requests since the phase began.
    Spaced { began_ms: u64, requests: u64 },
}

impl BatchTimer {
    pub fn new(interval_ms: u64) -> Self {
        let phase = Phase::Prompt { until_ms: 0 };
        Self { interval_ms, phase, interval_start_ms: 0, requests: 0, peak: 0, busy_ms: None }
    }

    /// Returns the time before which no batch is sent.
    pub fn due_ms(&self) -> u64 {
        match self.phase {
            Phase::Prompt { .. } => 0,
            Phase::Spaced { .. } => self.interval_start_ms + self.interval_ms,
        }
    }

    /// Records that `count` requests have been sent together.
    pub fn end_batch(&mut self, count: usize, now_ms: u64) {
        if self.busy_ms.is_none_or(|busy_ms| now_ms > busy_ms + IDLE_MS) {
            self.send_promptly(now_ms + PROMPT_MS);
        }
        if now_ms >= self.interval_start_ms + self.interval_ms {
            self.interval_start_ms = now_ms;
            self.requests = 0;
        }
        self.requests += count;

        match self.phase {
            Phase::Prompt { .. } if self.requests < FREQUENT_MIN => {}
            Phase::Prompt { until_ms } => {
                self.busy_ms = Some(now_ms);
                self.peak = self.peak.max(self.requests);
                if now_ms >= until_ms {
                    self.phase = Phase::Spaced { began_ms: now_ms, requests: 0 };
                    self.interval_start_ms = now_ms;
                }
            }

            Phase::Spaced { began_ms, requests } => {
                self.busy_ms = Some(now_ms);
                let requests = requests + count as u64;
                let intervals = ((now_ms - began_ms) / self.interval_ms).max(1);
                let has_collapsed = requests * COLLAPSE_FACTOR < self.peak as u64 * intervals;

                // Batches of one save nothing either.
                if has_collapsed || requests <= intervals {
                    self.send_promptly(now_ms + PROMPT_MS);
                } else if now_ms >= began_ms + SPACED_MS {
                    self.send_promptly(now_ms + 2 * self.interval_ms);
                } else {
                    self.phase = Phase::Spaced { began_ms, requests };
                }
            }
        }
    }

    fn send_promptly(&mut self, until_ms: u64) {
        self.phase = Phase::Prompt { until_ms };
        self.peak = 0;
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Simulates ten minutes in which requests arrive at random, at this rate a second. Returns the
    /// number of batches a second, and the longest time that a request waited.
    fn fleet(rate: u32) -> (usize, u64) {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut timer = BatchTimer::new(50);
        let mut batches = 0;
        let mut longest_ms = 0;
        let mut waiting = Vec::new();
        for now in 0..600_000 {
            if random.random_ratio(rate, 1_000) {
                waiting.push(now);
            }
            if !waiting.is_empty() && timer.due_ms() <= now {
                longest_ms = longest_ms.max(now - waiting[0]);
                timer.end_batch(waiting.len(), now);
                waiting.clear();
                batches += 1;
            }
        }
        (batches / 600, longest_ms)
    }

    #[test]
    fn the_requests_of_a_fleet_share_their_batches() {
        assert_eq!(fleet(5).1, 0);
        for rate in [100, 300, 1_000] {
            let (batches, longest_ms) = fleet(rate);
            assert!(batches <= 36, "{batches} batches a second for {rate} requests");
            assert!(longest_ms <= 50, "{longest_ms} ms");
        }
    }

    #[test]
    fn clients_that_wait_for_each_response_are_hardly_slowed_down() {
        for (clients, round_trip_ms) in [(1, 1), (1, 10), (2, 1), (64, 2), (64, 10)] {
            let mut timer = BatchTimer::new(50);
            let mut now = 0;
            let mut paused_ms = 0;
            while now < 60_000 {
                let pause_ms = timer.due_ms().saturating_sub(now);
                assert!(pause_ms == 0 || now >= PROMPT_MS);
                paused_ms += pause_ms;
                timer.end_batch(clients, now + pause_ms);
                now += pause_ms + round_trip_ms;
            }
            assert!(paused_ms <= 1_000, "{clients} clients wait for {paused_ms} ms of a minute");
        }
    }
}

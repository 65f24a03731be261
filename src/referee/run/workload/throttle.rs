//! Congestion control for `lin-kv`: adapts the request rate to what the cluster can take.
//!
//! A high rate finds more bugs. But a Raft that follows figure 2 of the paper literally repairs a
//! follower's log by one entry per round trip. At a constant high rate such a correct node never
//! recovers from its first backlog, and the rest of the run tests nothing. So the rate starts low,
//! rises with each success, and is halved while the whole cluster times out.
//!
//! An *outage* is a time in which no request succeeds. An outage that is too long for an election
//! is taken for a *backlog*, which means that the followers are still catching up. The clients plan
//! their requests at the full rate, and the throttle says which share of them to send.

use std::time::Duration;

/// The lowest rate, in requests per second.
const RATE_MIN: f64 = 10.0;
/// The highest rate during a long fault, because the minority has to catch up afterwards.
const LONG_FAULT_RATE: f64 = 20.0;
/// The rise of the rate after each success, in requests per second.
const INCREASE_PER_SUCCESS: f64 = 0.25;
/// The rate is halved at most once in this time, however many requests time out together.
const DECREASE_PERIOD: Duration = Duration::from_secs(1);
/// Requests that are sent this soon after the last success may just have gone to an old leader.
const FAILOVER: Duration = Duration::from_millis(2_500);
/// An outage that is longer than this is taken for a backlog, and not for an election.
const BACKLOG: Duration = Duration::from_secs(7);

/// The state of the congestion control. Rates are in requests per second, and times are measured
/// from the start of the run.
///
/// The rate never exceeds `rate_max`, because clients use their ratio as a probability.
pub struct Throttle {
    rate: f64,
    /// The rate at which the clients plan their requests.
    rate_max: f64,
    /// The rate never rises above this again. Each backlog lowers it.
    ceiling: f64,
    last_success: Duration,
    last_decrease: Duration,
    /// The longest outage that has ended.
    longest_outage: Duration,
}

impl Throttle {
    pub fn new(rate_max: u32) -> Self {
        let rate_max = f64::from(rate_max);
        Self {
            rate: RATE_MIN.min(rate_max),
            rate_max,
            ceiling: rate_max,
            last_success: Duration::ZERO,
            last_decrease: Duration::ZERO,
            longest_outage: Duration::ZERO,
        }
    }

    /// Returns the share of the planned requests that should be sent, from 0 to 1.
    pub fn share(&self, is_long_fault: bool) -> f64 {
        let rate = if is_long_fault { self.rate.min(LONG_FAULT_RATE) } else { self.rate };
        rate / self.rate_max
    }

    pub fn on_success(&mut self, now: Duration) {
        self.rate = (self.rate + INCREASE_PER_SUCCESS).min(self.ceiling);
        self.longest_outage = self.longest_outage(now);
        self.last_success = now;
    }

    /// Lowers the rate, unless a partition or a normal failover explains the timeout.
    pub fn on_timeout(&mut self, sent: Duration, now: Duration) {
        // Requests that still succeed elsewhere keep `last_success` recent during a partition.
        let is_explained = sent <= self.last_success + FAILOVER;
        let has_just_decreased = now < self.last_decrease + DECREASE_PERIOD;
        if is_explained || has_just_decreased {
            return;
        }

        self.rate = (self.rate / 2.0).max(RATE_MIN).min(self.rate_max);
        self.last_decrease = now;

        // Returning to the rate that caused a backlog would cause the next one.
        if self.has_backlog(sent) {
            self.ceiling = (self.ceiling / 2.0).max(LONG_FAULT_RATE).min(self.rate_max);
        }
    }

    /// Returns true if no request has succeeded for longer than an election usually takes.
    pub fn has_backlog(&self, now: Duration) -> bool {
        self.last_success + BACKLOG < now
    }

    /// Returns the longest time so far in which no request succeeded.
    pub fn longest_outage(&self, now: Duration) -> Duration {
        self.longest_outage.max(now.saturating_sub(self.last_success))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_falls_only_while_the_whole_cluster_times_out() {
        let at = Duration::from_secs;
        let mut throttle = Throttle::new(100);
        assert_eq!(throttle.share(false), 0.1);
        (0..1_000).for_each(|_| throttle.on_success(at(5)));
        throttle.on_timeout(at(6), at(8));
        assert_eq!([throttle.share(false), throttle.share(true)], [1.0, 0.2]);

        (0..50).for_each(|_| throttle.on_timeout(at(8), at(10)));
        assert_eq!(throttle.share(false), 0.5);
        (11..30).for_each(|now| throttle.on_timeout(at(now - 2), at(now)));
        assert_eq!(throttle.share(false), 0.1);
        assert_eq!(throttle.longest_outage(at(30)), at(25));

        (0..1_000).for_each(|_| throttle.on_success(at(31)));
        assert_eq!(throttle.share(false), 0.2);
    }
}

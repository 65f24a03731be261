//! The hybrid logical clock (Kulkarni et al. 2014, *Logical Physical Clocks*), and the time that
//! the runtime passes in.
//!
//! Timestamps decide which grant wins a conflict, and which metadata is the latest. Wall clocks
//! alone cannot do that, because they differ between nodes and can jump back. A hybrid clock
//! follows the wall clock where it can, but stays above the timestamps that it has issued or seen.
//!
//! A timestamp is the milliseconds since the Unix epoch, shifted left by 16 bits, plus a counter.
//! The counter carries into the milliseconds, so it never runs out. For example:
//!
//! | wall clock | event | timestamp (milliseconds, counter) |
//! |---|---|---|
//! | 1000 | issue a timestamp | (1000, 0) |
//! | 1000 | issue another one | (1000, 1) |
//! | 1000 | see the timestamp of a peer whose clock is ahead | (5000, 0) |
//! | 1000 | issue a timestamp | (5000, 1) |
//! | 1200 | issue a timestamp 200 ms later | (5200, 0) |

/// The current time, which the runtime passes to the core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time, from an arbitrary origin.
    pub ms: u64,
    /// Wall-clock time since the Unix epoch.
    pub wall_ms: u64,
}

/// Number of low bits used for the logical counter.
const COUNTER_BITS: u32 = 16;
/// Maximum accepted timestamp, in about the year 4199.
pub const TIME_MAX: u64 = 1 << 62;
/// The amount by which two millisecond clocks can differ through rounding alone.
const ROUNDING_MS: u64 = 2;

/// The hybrid logical clock of one node. Each timestamp is greater than all that the node has
/// issued, and all that it has seen up to the accepted maximum.
///
/// A clock that is ahead of the wall clock stays ahead, and keeps advancing in real time. If only
/// its counter advanced, a later grant on an idle node would look older than an earlier grant on a
/// busy node.
#[derive(Clone, Debug, Default)]
pub struct HybridClock {
    /// The highest timestamp so far. It never decreases, even if the wall clock does.
    last: u64,
    /// The monotonic time at which `last` was set.
    last_set_ms: u64,
}

impl HybridClock {
    /// Returns a clock that starts above this timestamp.
    pub fn above(stamp: u64) -> Self {
        Self { last: stamp.min(TIME_MAX), last_set_ms: 0 }
    }

    /// Issues the next timestamp.
    pub fn stamp(&mut self, now: Now) -> u64 {
        let next = self.last.saturating_add(1);
        self.advance_to(next.max(Self::time_of(now.wall_ms)), now)
    }

    /// Observes a timestamp that another node has issued. The timestamp is capped, so that a faulty
    /// peer cannot push this clock to the end of its range.
    pub fn observe(&mut self, stamp: u64, now: Now) {
        self.advance_to(self.last.max(stamp.min(TIME_MAX)), now);
    }

    /// Advances the clock to at least `stamp`, and returns its new value.
    fn advance_to(&mut self, stamp: u64, now: Now) -> u64 {
        debug_assert!(stamp >= self.last, "the clock goes back from {} to {stamp}", self.last);

        // Add the real time that has passed to the last timestamp. If the result is ahead of the
        // wall clock, it takes the wall clock's place.
        let elapsed_ms = now.ms.saturating_sub(self.last_set_ms);
        let projected_ms = (self.last >> COUNTER_BITS) + elapsed_ms;
        let is_ahead = projected_ms > now.wall_ms.saturating_add(ROUNDING_MS);

        self.last = if is_ahead { stamp.max(projected_ms << COUNTER_BITS) } else { stamp };
        self.last_set_ms = now.ms;
        self.last
    }

    /// Returns the first timestamp of a millisecond since the Unix epoch.
    pub fn time_of(ms: u64) -> u64 {
        ms.min(TIME_MAX >> COUNTER_BITS) << COUNTER_BITS
    }

    /// Returns the latest timestamp that this clock has issued or seen.
    pub fn last(&self) -> u64 {
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64, wall_ms: u64) -> Now {
        Now { ms, wall_ms }
    }

    #[test]
    fn a_wall_clock_that_jumps_back_never_stalls_the_clock() {
        let mut hlc = HybridClock::default();
        let first = hlc.stamp(at(0, 1_000_000));
        let mut last = first;
        for _ in 0..200_000 {
            let next = hlc.stamp(at(0, 5));
            assert!(next > last);
            last = next;
        }
        // 65,536 stamps carry into the wall part.
        assert_eq!(last >> COUNTER_BITS, (first >> COUNTER_BITS) + 3);
        assert_eq!(hlc.stamp(at(0, 2_000_000)) >> COUNTER_BITS, 2_000_000);
    }

    #[test]
    fn a_time_is_above_every_time_seen() {
        let mut hlc = HybridClock::default();
        hlc.observe(77 << COUNTER_BITS, at(9, 3));
        assert_eq!(hlc.stamp(at(9, 3)), (77 << COUNTER_BITS) + 1);
        hlc.observe(u64::MAX, at(9, 3));
        assert_eq!(hlc.stamp(at(9, 3)), TIME_MAX + 1);
    }

    #[test]
    fn a_clock_that_is_ahead_keeps_time() {
        let day_ms = 86_400_000;
        let mut hlc = HybridClock::default();
        hlc.stamp(at(0, 2 * day_ms));
        // The clock advances by an hour per hour, whether it is idle or issues many timestamps.
        assert_eq!(hlc.stamp(at(3_600_000, day_ms)) >> COUNTER_BITS, 2 * day_ms + 3_600_000);
        for n in 0..100_000 {
            hlc.stamp(at(3_600_000 + 36 * n, day_ms));
        }
        assert_eq!(hlc.stamp(at(7_200_000, day_ms)) >> COUNTER_BITS, 2 * day_ms + 7_200_000);
        assert_eq!(hlc.stamp(at(7_200_000, 3 * day_ms)) >> COUNTER_BITS, 3 * day_ms);
    }
}

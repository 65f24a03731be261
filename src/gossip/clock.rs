//! The hybrid logical clock (Kulkarni et al. 2014, *Logical Physical Clocks*), and the time that
//! the runtime passes in.
//!
//! Timestamps decide which grant wins a conflict, and which metadata is the latest. Wall clocks
//! alone cannot do that, because they differ between nodes and can jump back. A hybrid clock
//! follows the wall clock where it can, but stays above the timestamps that it has issued or seen.
//!
//! A timestamp is the time since the Unix epoch, in *ticks* of 1/65,536 ms. A client can write at
//! two nodes within one millisecond, so whole milliseconds could not order its writes. For example:
//!
//! | wall clock | event | timestamp (milliseconds, ticks) |
//! |---|---|---|
//! | 1000 | issue a timestamp | (1000, 0) |
//! | 1000 | issue another one | (1000, 1) |
//! | 1000 | see the timestamp of a peer whose clock is ahead | (5000, 0) |
//! | 1000 | issue a timestamp | (5000, 1) |
//! | 1200.5 | issue a timestamp 200.5 ms later | (5200, 32768) |

/// The current time, which the runtime passes to the core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time, from an arbitrary origin.
    pub ms: u64,
    /// Wall-clock time since the Unix epoch.
    pub wall_ms: u64,
    /// The microseconds that have passed since `ms` began.
    pub extra_us: u16,
    /// The microseconds that have passed since `wall_ms` began.
    pub wall_extra_us: u16,
}

impl Now {
    /// Returns the time of clocks that count whole milliseconds.
    pub fn from_ms(ms: u64, wall_ms: u64) -> Self {
        Self { ms, wall_ms, extra_us: 0, wall_extra_us: 0 }
    }
}

/// Number of low bits for the ticks within a millisecond.
const TICK_BITS: u32 = 16;
/// Maximum accepted timestamp, in about the year 4199.
pub const TIME_MAX: u64 = 1 << 62;

/// The wall clock has jumped if it has gained this much at a time. Less is drift or rounding.
const JUMP_MS_MIN: u64 = 5;

/// The hybrid logical clock of one node. Each timestamp is greater than all that the node has
/// issued, and all that it has seen up to the accepted maximum.
///
/// A clock that is ahead of the wall clock stays ahead, and keeps advancing in real time. If it
/// only counted, a later grant on an idle node would look older than an earlier grant on a busy
/// node.
#[derive(Clone, Debug, Default)]
pub struct HybridClock {
    /// The highest timestamp so far. It never decreases, even if the wall clock does.
    last: u64,
    /// The most by which a timestamp of a peer or of the wall clock has been ahead of the monotonic
    /// time, in ticks.
    offset: Option<i64>,
}

impl HybridClock {
    /// Returns a clock that starts above this timestamp, at the monotonic time 0.
    pub fn above(stamp: u64) -> Self {
        let last = stamp.min(TIME_MAX);
        Self { last, offset: Some(last as i64) }
    }

    /// Issues the next timestamp.
    pub fn stamp(&mut self, now: Now) -> u64 {
        let next = self.last.saturating_add(1);
        self.observe(ticks(now.wall_ms, now.wall_extra_us), now);
        self.last = self.last.max(next);
        self.last
    }

    /// Observes a timestamp that another node has issued. The timestamp is capped, so that a faulty
    /// peer cannot push this clock to the end of its range.
    pub fn observe(&mut self, stamp: u64, now: Now) {
        self.raise(stamp, now);
        self.last = self.reading(now);
    }

    /// Keeps up with the wall clock between two timestamps. Returns whether it has jumped ahead.
    pub(crate) fn follow_wall(&mut self, now: Now) -> bool {
        let before = self.reading(now);
        self.raise(ticks(now.wall_ms, now.wall_extra_us), now);
        self.reading(now) >= before + Self::time_of(JUMP_MS_MIN)
    }

    /// Makes the clock run on from this timestamp, unless it is further already.
    fn raise(&mut self, stamp: u64, now: Now) {
        let offset = stamp.min(TIME_MAX) as i64 - ticks(now.ms, now.extra_us) as i64;
        self.offset = self.offset.max(Some(offset));
    }

    /// Returns the clock's current time, without issuing a timestamp.
    pub(crate) fn reading(&self, now: Now) -> u64 {
        let monotonic = ticks(now.ms, now.extra_us);
        self.last.max(self.offset.map_or(0, |offset| monotonic.saturating_add_signed(offset)))
    }

    /// Returns the first timestamp of a millisecond since the Unix epoch.
    pub fn time_of(ms: u64) -> u64 {
        ms.min(TIME_MAX >> TICK_BITS) << TICK_BITS
    }

    /// Returns the latest timestamp that this clock has issued or seen.
    pub fn last(&self) -> u64 {
        self.last
    }
}

fn ticks(ms: u64, extra_us: u16) -> u64 {
    HybridClock::time_of(ms) + (u64::from(extra_us) << TICK_BITS) / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64, wall_ms: u64) -> Now {
        Now::from_ms(ms, wall_ms)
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
        assert_eq!(last >> TICK_BITS, (first >> TICK_BITS) + 3);
        assert_eq!(hlc.stamp(at(0, 2_000_000)) >> TICK_BITS, 2_000_000);
    }

    #[test]
    fn a_time_is_above_every_time_seen() {
        let mut hlc = HybridClock::default();
        hlc.observe(77 << TICK_BITS, at(9, 3));
        assert_eq!(hlc.stamp(at(9, 3)), (77 << TICK_BITS) + 1);
        hlc.observe(u64::MAX, at(9, 3));
        assert_eq!(hlc.stamp(at(9, 3)), TIME_MAX + 1);
    }

    #[test]
    fn two_clocks_order_writes_within_one_millisecond() {
        // The second node's wall clock is behind, and it has heard of the first node's clock.
        for behind_us in [0, 300, 5_000_000] {
            let now = |us: u64, behind_us: u64| {
                let wall_us = 9_000_000 + us - behind_us;
                let [extra_us, wall_extra_us] = [us, wall_us].map(|us| (us % 1_000) as u16);
                Now { ms: us / 1_000, wall_ms: wall_us / 1_000, extra_us, wall_extra_us }
            };
            let mut first = HybridClock::default();
            let mut second = HybridClock::default();
            second.observe(first.stamp(now(0, 0)), now(50, behind_us));

            for us in (1_000..20_000).step_by(270) {
                assert!(first.stamp(now(us, 0)) < second.stamp(now(us + 100, behind_us)), "{us}");
            }
        }
    }

    #[test]
    fn a_clock_that_is_ahead_keeps_time() {
        let day_ms = 86_400_000;
        let mut hlc = HybridClock::default();
        hlc.stamp(at(0, 2 * day_ms));
        // The clock advances by an hour per hour, whether it is idle or issues many timestamps.
        assert_eq!(hlc.stamp(at(3_600_000, day_ms)) >> TICK_BITS, 2 * day_ms + 3_600_000);
        for n in 0..100_000 {
            hlc.stamp(at(3_600_000 + 36 * n, day_ms));
        }
        assert_eq!(hlc.stamp(at(7_200_000, day_ms)) >> TICK_BITS, 2 * day_ms + 7_200_000);
        assert_eq!(hlc.stamp(at(7_200_000, 3 * day_ms)) >> TICK_BITS, 3 * day_ms);
    }
}

//! The wall clock and the time since boot, behind a trait so that a simulation can control them.
//!
//! Ordinary timeouts use tokio's monotonic clock instead, which may stop while the machine is
//! suspended.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// A source of time. Simulations have their own.
pub trait Clock: Send + Sync + 'static {
    /// Returns the milliseconds since the Unix epoch, which may jump in either direction.
    fn wall_ms(&self) -> u64;

    /// Returns the milliseconds since the machine booted, including any time in suspension.
    fn boot_ms(&self) -> u64;
}

/// The machine's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn wall_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }

    fn boot_ms(&self) -> u64 {
        // On Linux, the monotonic clock stops while the machine is suspended.
        #[cfg(target_os = "linux")]
        let now = clock_gettime(ClockId::Boottime);
        #[cfg(not(target_os = "linux"))]
        let now = clock_gettime(ClockId::Monotonic);

        now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000
    }
}

//! The wall clock and the time since boot, behind a trait so that a simulation can control them.
//!
//! Ordinary timeouts use tokio's monotonic clock instead, which may stop while the machine is
//! suspended.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// A source of time. Simulations have their own.
pub trait Clock: Send + Sync + 'static {
    /// Returns the time since the Unix epoch, which may jump in either direction.
    fn wall(&self) -> Duration;

    /// Returns the time since the machine booted, including any time in suspension.
    fn boot(&self) -> Duration;

    fn wall_ms(&self) -> u64 {
        self.wall().as_millis() as u64
    }

    fn boot_ms(&self) -> u64 {
        self.boot().as_millis() as u64
    }
}

/// The machine's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn wall(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    fn boot(&self) -> Duration {
        // On Linux, the monotonic clock stops while the machine is suspended.
        #[cfg(target_os = "linux")]
        let now = clock_gettime(ClockId::Boottime);
        #[cfg(not(target_os = "linux"))]
        let now = clock_gettime(ClockId::Monotonic);

        Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
    }
}

//! The clock by which a client measures the validity of its leases.
//!
//! On Linux, [`std::time::Instant`] stops while the machine is suspended, but the servers keep
//! counting. A holder that used it would wake up and rely on a lease that has long expired.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
// On other systems, the monotonic clock may stop during suspend. On macOS it does not.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// An instant on a monotonic clock that keeps running while the machine is suspended. All processes
/// on a machine share this clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootInstant(Duration);

impl BootInstant {
    /// Reads the machine's clock, which is `CLOCK_BOOTTIME` on Linux.
    pub fn now() -> Self {
        let now = clock_gettime(CLOCK);
        Self(Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32))
    }

    /// Returns the instant at which the clock shows this reading.
    pub fn after_boot(time: Duration) -> Self {
        Self(time)
    }

    /// Returns the time that has passed since `earlier`, or zero if that instant is later.
    pub fn since(self, earlier: BootInstant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns the raw clock value, for use with system timers.
    pub fn since_boot(self) -> Duration {
        self.0
    }

    /// Returns the instant that is `time` later, saturating on overflow.
    #[must_use]
    pub fn plus(self, time: Duration) -> Self {
        Self(self.0.saturating_add(time))
    }
}

//! Limits the bytes that a leader has proposed and not applied yet (protocol C17).
//!
//! A request times out at its deadline, but its log entry remains. Heartbeats need no disk, so
//! without this limit a leader whose followers' disks hang would keep appending until it runs out
//! of memory.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::table::Reservation;

/// The size of the backlog. It fits the largest log command, or two group commits: one that is
/// being collected while the other is written.
pub const BACKLOG_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The part of the backlog that is kept for small commands. It holds the small commands that one
/// tenant may have in progress at one node (see `windows.rs`).
const SMALL_HEADROOM_BYTES: usize = 512 * 1024;

/// The part of the backlog that large commands may fill. The rest is reserved for small ones, and
/// has the size of a tenant's window.
const LARGE_BYTES_MAX: usize = BACKLOG_BYTES_MAX - SMALL_HEADROOM_BYTES;

/// One node's proposals whose outcome is not known yet.
///
/// Every proposal needs space in `all`. A large one first needs space in `large`, so a flood of
/// large proposals queues there, and small ones pass it.
///
/// - Space is held only by permits, which release it when they are dropped. A request that is
///   cancelled while it waits therefore leaks none.
/// - `large` is always acquired before `all`, so two proposals cannot wait for each other.
/// - A proposal is charged at most the size of a semaphore, or else it would wait forever.
pub struct Backlog {
    all: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

/// The space reserved for one proposal. It must be held until the entry is applied or discarded.
pub struct BacklogPermit {
    _all: OwnedSemaphorePermit,
    _large: Option<OwnedSemaphorePermit>,
}

/// The space reserved for one proposal in the backlog, and also in the table if that is nearly
/// full.
pub type ProposalPermit = (BacklogPermit, Option<Reservation>);

impl Default for Backlog {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)),
            large: Arc::new(Semaphore::new(LARGE_BYTES_MAX)),
        }
    }
}

impl Backlog {
    /// Returns the reserved bytes, and those of large proposals among them.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn reserved(&self) -> (usize, usize) {
        let all = BACKLOG_BYTES_MAX - self.all.available_permits();
        let large = LARGE_BYTES_MAX - self.large.available_permits();
        (all, large)
    }

    /// Reserves space for a proposal, if it is available now.
    pub fn try_reserve(&self, bytes: usize, is_large: bool) -> Option<BacklogPermit> {
        let large = if is_large {
            Some(try_acquire(&self.large, bytes.min(LARGE_BYTES_MAX))?)
        } else {
            None
        };

        // If this fails, the space in `large` is released again.
        let all = try_acquire(&self.all, bytes.min(BACKLOG_BYTES_MAX))?;
        Some(BacklogPermit { _all: all, _large: large })
    }

    /// Waits until there is space for a proposal. Large proposals are served in order of arrival,
    /// and so are small ones.
    pub async fn reserve(&self, bytes: usize, is_large: bool) -> BacklogPermit {
        let large = if is_large {
            Some(acquire(&self.large, bytes.min(LARGE_BYTES_MAX)).await)
        } else {
            None
        };

        let all = acquire(&self.all, bytes.min(BACKLOG_BYTES_MAX)).await;
        BacklogPermit { _all: all, _large: large }
    }
}

fn try_acquire(semaphore: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    semaphore.clone().try_acquire_many_owned(bytes as u32).ok()
}

async fn acquire(semaphore: &Arc<Semaphore>, bytes: usize) -> OwnedSemaphorePermit {
    semaphore.clone().acquire_many_owned(bytes as u32).await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    const KIB: usize = 1024;

    #[test]
    fn c17_large_commands_fill_three_quarters_of_the_backlog_and_small_ones_the_rest() {
        for may_wait in [false, true] {
            let backlog = Backlog::default();
            let reserve = |bytes, is_large| match may_wait {
                true => backlog.reserve(bytes, is_large).now_or_never(),
                false => backlog.try_reserve(bytes, is_large),
            };
            let large = [1_024, 512].map(|kib| reserve(kib * KIB, true).unwrap());
            assert!(reserve(3 * KIB, true).is_none());

            let small = Vec::from_iter((0..512).map(|_| reserve(KIB, false).unwrap()));
            assert!(reserve(1, false).is_none());

            drop((large, small));
            assert_eq!(backlog.reserved(), (0, 0));
        }
    }

    #[test]
    fn c17_a_small_command_passes_the_large_ones_that_wait() {
        let backlog = Backlog::default();
        let in_flight = backlog.try_reserve(1_200 * KIB, true).unwrap();
        let mut waiting = pin!(backlog.reserve(1_200 * KIB, true));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(backlog.try_reserve(KIB, false).is_some());

        drop(in_flight);
        assert!(waiting.now_or_never().is_some());
    }
}

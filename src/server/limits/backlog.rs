//! Limits the leader's *backlog*: the bytes of the commands that it has proposed to Raft, but not
//! applied yet (protocol C17).
//!
//! A request times out at its deadline, but its log entry remains. If the followers' disks hang,
//! nothing commits, yet the leader stays in office, because heartbeats need no disk. Without a
//! limit, it would keep appending the clients' retries until it runs out of memory.
//!
//! A proposal therefore reserves its bytes first, and waits if the backlog is full. So that a lock
//! does not wait behind a flood of bulk writes, *large* proposals (above 2 KiB) may fill only a
//! quarter of the 2 MiB. A single one that is larger is admitted when no other large one is in
//! flight. For example, while a batch of 1 MiB is in flight, a second one waits, and a small
//! command passes it.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::table::Reservation;

/// The size of the backlog. It fits the largest log command, or two groups of commands: one that is
/// being collected while the other is written to disk.
pub const BACKLOG_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The part of the backlog that large commands may fill. A small command follows these bytes to
/// each follower, which takes 42 ms for each at 100 Mbit/s.
const LARGE_BYTES_MAX: usize = 512 * 1024;

/// The space for one node's proposals, as two semaphores with one permit for each byte.
///
/// Every proposal needs space in `all`. A large one first needs space in `large`, so a flood of
/// large proposals queues there, and leaves the queue of `all` short.
///
/// - Space is held only by permits, which release it when they are dropped. A request that is
///   cancelled while it waits therefore leaks none.
/// - `large` is always acquired before `all`, so two proposals cannot wait for each other.
/// - A proposal never asks a semaphore for more than its total size, or else it would wait forever.
pub struct Backlog {
    all: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

/// The space reserved for one proposal. It must be held until the entry is applied or discarded.
pub struct BacklogPermit {
    _all: OwnedSemaphorePermit,
    _large: Option<OwnedSemaphorePermit>,
}

/// Everything that is reserved for one proposal: its space in the backlog, and the memory that it
/// will add to the registry's table. The latter is `None` if the leader did not need to count it,
/// for example because the table is far from full.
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
    /// Returns the bytes that are reserved in `all` and in `large`, in that order.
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
    fn c17_large_commands_fill_a_quarter_of_the_backlog_and_small_ones_the_rest() {
        for may_wait in [false, true] {
            let backlog = Backlog::default();
            let reserve = |bytes, is_large| match may_wait {
                true => backlog.reserve(bytes, is_large).now_or_never(),
                false => backlog.try_reserve(bytes, is_large),
            };
            let large = [384, 128].map(|kib| reserve(kib * KIB, true).unwrap());
            assert!(reserve(3 * KIB, true).is_none());

            let small = Vec::from_iter((0..1_536).map(|_| reserve(KIB, false).unwrap()));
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

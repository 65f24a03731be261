//! Holds a node at the instant at which a power failure does the most damage.
//!
//! At a random instant a node has usually synced all that it has written, and a power failure is no
//! worse than a kill. The most is at stake just before the sync of a file that has grown: a file
//! system loses the new part of that file, but may keep what was overwritten in the old part.
//!
//! A [`SyncBlocker`] intercepts every sync of its node to find that instant. The referee arms the
//! blocker, waits until it is blocking, kills the node, discards the unsynced data of its disk, and
//! resets the blocker for the node's next process.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use anyhow::Context;
use parking_lot::Mutex;

use super::spawner::ChildSpawner;
use super::syscalls::{SYNC_CALLS, Syscall, SyscallDecision, intercept};

/// Blocks the syncs of a node, beginning with the next sync of a file that has grown.
#[derive(Clone, Default)]
pub struct SyncBlocker {
    /// Shared with the thread that decides the intercepted calls.
    state: Arc<Mutex<BlockerState>>,
}

/// The state of a blocker. Once one sync is blocked, all later syncs are blocked too until a reset,
/// so that no other thread of the node can make anything durable before the power fails.
#[derive(Default)]
struct BlockerState {
    /// True if the next sync of a file that has grown is to be blocked.
    is_armed: bool,
    /// True if such a sync has been blocked.
    is_blocking: bool,
    /// The length in bytes of each file at its last sync, by inode.
    synced_lengths: BTreeMap<u64, u64>,
}

impl SyncBlocker {
    /// Returns a blocker that is not armed, and the spawner for the processes of its node.
    pub fn new() -> anyhow::Result<(Self, ChildSpawner)> {
        let blocker = Self::default();
        let state = blocker.state.clone();
        let spawner = intercept(&SYNC_CALLS, move |call| state.lock().decide(call)).context(
            "cannot intercept the syncs of a node: this needs Linux 5.5 or later, with seccomp",
        )?;
        Ok((blocker, spawner))
    }

    /// Makes the blocker stop the next sync of a file that has grown.
    pub fn arm(&self) {
        self.state.lock().is_armed = true;
    }

    /// Returns whether a sync is blocked. The node then has to be killed.
    pub fn is_blocking(&self) -> bool {
        self.state.lock().is_blocking
    }

    /// Lets the next process of the node sync again.
    pub fn reset(&self) {
        *self.state.lock() = BlockerState::default();
    }
}

impl BlockerState {
    fn decide(&mut self, call: &Syscall) -> SyscallDecision {
        // Lengths are recorded even before the blocker is armed, to have something to compare with.
        if let Ok(file) = fs::metadata(call.file()) {
            let previous_len = self.synced_lengths.insert(file.ino(), file.len());
            let has_grown = previous_len.is_some_and(|len| file.len() > len);
            if self.is_armed && has_grown {
                self.is_blocking = true;
            }
        }

        if self.is_blocking { SyscallDecision::Block } else { SyscallDecision::Run }
    }
}

//! The instant at which a node loses its power.
//!
//! At a random instant a node has usually synced all that it has written, and a power failure is no
//! worse than a kill. The most is at stake just before the sync of a file that has grown: a file
//! system loses the new part of that file, but may keep what was overwritten in the old part.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};

use anyhow::Context;

use super::lock;
use super::process::ChildSpawner;
use super::syscalls::{SYNC_CALLS, Syscall, SyscallDecision, intercept};

/// Blocks the syncs of a node, beginning with the next sync of a file that has grown.
#[derive(Clone, Default)]
pub struct SyncBlocker(Arc<Mutex<BlockerState>>);

#[derive(Default)]
struct BlockerState {
    is_armed: bool,
    is_blocking: bool,
    /// The length of each file at its last sync, by inode.
    synced_lengths: BTreeMap<u64, u64>,
}

impl SyncBlocker {
    /// Returns a blocker that is not armed, and the spawner for the processes of its node.
    pub fn new() -> anyhow::Result<(Self, ChildSpawner)> {
        let blocker = Self::default();
        let state = blocker.0.clone();
        let spawner = intercept(&SYNC_CALLS, move |call| lock(&state).decide(call)).context(
            "cannot intercept the syncs of a node: this needs Linux 5.5 or later, with seccomp",
        )?;
        Ok((blocker, spawner))
    }

    pub fn arm(&self) {
        lock(&self.0).is_armed = true;
    }

    /// Returns whether a sync is blocked. The node then has to be killed.
    pub fn is_blocking(&self) -> bool {
        lock(&self.0).is_blocking
    }

    /// Lets the next process of the node sync again.
    pub fn reset(&self) {
        *lock(&self.0) = BlockerState::default();
    }
}

impl BlockerState {
    fn decide(&mut self, call: &Syscall) -> SyscallDecision {
        if let Ok(file) = fs::metadata(call.file()) {
            let synced_len = self.synced_lengths.insert(file.ino(), file.len());
            let has_grown = synced_len.is_some_and(|len| file.len() > len);
            self.is_blocking |= self.is_armed && has_grown;
        }
        if self.is_blocking { SyscallDecision::Block } else { SyscallDecision::Run }
    }
}

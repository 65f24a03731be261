//! Disk faults that a test can inject, to see how the cluster copes with a slow or hanging disk.
//!
//! The log and the snapshots make their writes durable through a [`Barrier`]. A [`DiskFaultSwitch`]
//! wraps that barrier, and holds each sync back for `sync_delay_ms`, or for as long as `hang` is
//! set. The sync then runs as usual, so these faults lose no data.

use std::io;
use std::time::Duration;

use quorate_api::DiskFault;
use tokio::sync::watch;
use tokio::time::Instant;

use super::durable::Barrier;
use crate::env::Env;
use crate::env::disk::DiskFile;

/// The active disk fault. Clones share it, and a change also affects syncs in progress.
#[derive(Clone, Default)]
pub struct DiskFaultSwitch(watch::Sender<DiskFault>);

impl DiskFaultSwitch {
    pub fn get(&self) -> DiskFault {
        *self.0.borrow()
    }

    pub fn set(&self, fault: DiskFault) {
        self.0.send_replace(fault);
    }

    /// Wraps a barrier, so that the active fault delays each of its syncs.
    pub fn wrap(&self, env: &Env, barrier: Box<dyn Barrier>) -> Box<dyn Barrier> {
        Box::new(FaultyBarrier { env: env.clone(), switch: self.clone(), barrier })
    }

    /// Blocks the thread for as long as the fault holds a sync back.
    fn wait(&self, env: &Env) {
        let mut changes = self.0.subscribe();
        let began = Instant::now();

        // The fault may be changed or lifted during the wait, so check it again after each change.
        loop {
            let fault = *changes.borrow_and_update();
            let delay = Duration::from_millis(fault.sync_delay_ms);
            let remaining = delay.saturating_sub(began.elapsed());
            if !fault.hang && remaining.is_zero() {
                return;
            }

            let timeout = if fault.hang { None } else { Some(remaining) };
            env.block_for(timeout, changes.changed());
        }
    }
}

/// A barrier that waits for the active fault before each sync.
struct FaultyBarrier {
    env: Env,
    switch: DiskFaultSwitch,
    barrier: Box<dyn Barrier>,
}

impl Barrier for FaultyBarrier {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        self.switch.wait(&self.env);
        self.barrier.sync(file)
    }
}

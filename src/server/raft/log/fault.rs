//! The fault that a test has put on this node's disk. It acts on every sync of the log and of the
//! snapshots.

use std::fs::File;
use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use quorate_api::DiskFault;

use super::durable::Barrier;

/// The disk fault in force. Clones share it, and a change also counts for syncs under way.
#[derive(Clone, Default)]
pub struct DiskFaultSwitch(Arc<(Mutex<DiskFault>, Condvar)>);

impl DiskFaultSwitch {
    pub fn get(&self) -> DiskFault {
        *self.0.0.lock().expect("no panic while held")
    }

    pub fn set(&self, fault: DiskFault) {
        let (in_force, changed) = &*self.0;
        *in_force.lock().expect("no panic while held") = fault;
        changed.notify_all();
    }

    /// Returns a barrier that waits as the fault says, and then syncs with this one.
    pub fn wrap(&self, barrier: Box<dyn Barrier>) -> Box<dyn Barrier> {
        Box::new(FaultyBarrier { switch: self.clone(), barrier })
    }

    /// Blocks the thread for as long as the fault holds a sync back.
    fn wait(&self) {
        let (in_force, changed) = &*self.0;
        let began = Instant::now();
        let mut fault = in_force.lock().expect("no panic while held");
        loop {
            let left = Duration::from_millis(fault.sync_delay_ms).saturating_sub(began.elapsed());
            fault = match (fault.hang, left) {
                (true, _) => changed.wait(fault).expect("no panic while held"),
                (false, Duration::ZERO) => return,
                (false, left) => changed.wait_timeout(fault, left).expect("no panic while held").0,
            };
        }
    }
}

struct FaultyBarrier {
    switch: DiskFaultSwitch,
    barrier: Box<dyn Barrier>,
}

impl Barrier for FaultyBarrier {
    fn sync(&mut self, file: &File) -> io::Result<()> {
        self.switch.wait();
        self.barrier.sync(file)
    }
}

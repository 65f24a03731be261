//! Reads that follow an acknowledged write immediately, at another node. A replica may lag by only
//! a few milliseconds, and a read of a random key at a random time almost never falls into those.
//!
//! Each node has a client for these reads alone. If the writer made them, a node that hangs would
//! block the clients of all other nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_api::NodeId;
use tokio::sync::broadcast;

use crate::shared::history::Operation;

/// One in this many writes is read immediately, which adds about a tenth to the load.
const WRITES_PER_READ: usize = 3;

/// Passes reads from the clients that write to the reader of each node.
pub struct ImmediateReads {
    /// A channel to each node's reader. These are broadcast channels, because those drop a message
    /// if nobody is subscribed, and a reader is subscribed only while it is idle.
    readers: BTreeMap<NodeId, broadcast::Sender<Operation>>,
    /// The number of acknowledged writes so far.
    writes: AtomicUsize,
}

impl ImmediateReads {
    pub fn new(nodes: &[NodeId]) -> Self {
        let readers = nodes.iter().map(|node| (*node, broadcast::Sender::new(1))).collect();
        Self { readers, writes: AtomicUsize::new(0) }
    }

    /// Handles an operation that `node` has acknowledged. For some of the writes, asks the reader
    /// of another node to read the key. The other nodes take turns.
    pub fn on_acknowledged(&self, node: NodeId, operation: &Operation) {
        let Some(read) = read_of_change(operation) else { return };
        let writes = self.writes.fetch_add(1, Ordering::Relaxed);
        if !writes.is_multiple_of(WRITES_PER_READ) {
            return;
        }

        let others: Vec<_> = self.readers.iter().filter(|(other, _)| **other != node).collect();
        if others.is_empty() {
            return;
        }

        let turn = writes / WRITES_PER_READ;
        let (_, reader) = others[turn % others.len()];

        // A reader that is busy misses this read, which would no longer be immediate afterwards.
        let _ = reader.send(read);
    }

    /// Waits for the next read that this node has to serve.
    pub async fn next(&self, node: NodeId) -> Operation {
        let mut reads = self.readers[&node].subscribe();
        loop {
            // The only possible error is that a newer read has replaced an older one.
            if let Ok(read) = reads.recv().await {
                return read;
            }
        }
    }
}

/// Returns the read that shows what an operation has changed, if it has changed anything.
fn read_of_change(operation: &Operation) -> Option<Operation> {
    if !operation.changes() {
        return None;
    }
    match operation.clone() {
        Operation::Register { name, .. } | Operation::Unregister { name, .. } => {
            Some(Operation::Whereis { name, result: None })
        }
        Operation::Join { group, .. } | Operation::Leave { group, .. } => {
            Some(Operation::Members { group, result: None })
        }
        Operation::Write { key, .. } | Operation::Cas { key, .. } => {
            Some(Operation::Read { key, result: None })
        }
        _ => None,
    }
}

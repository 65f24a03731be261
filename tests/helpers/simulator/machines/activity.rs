//! What the programs did during one step, as a packet capture and a trace of system calls would
//! show it.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use bytes::Bytes;

use super::network::EndId;

/// One step of the simulation, which lasts up to [`STEP_MS_MAX`](super::STEP_MS_MAX).
#[derive(Default)]
pub struct Step {
    /// The true time at the end of the step, in milliseconds since the run began.
    pub end_ms: u64,
    /// The activities of one machine are in their true order. Nothing that is sent arrives within
    /// the same step, so every cause comes before its effects.
    pub activities: Vec<(IpAddr, Activity)>,
    /// The machines on which any task has run. The state of all other programs is unchanged.
    pub active: Vec<IpAddr>,
    /// True if a process has started or ended, or if a fault has begun or ended.
    pub has_changed_machines: bool,
}

/// Something that has happened on one machine.
#[derive(Clone, Debug)]
pub enum Activity {
    /// The machine has opened a connection, and `end` is its own end.
    Connected {
        end: EndId,
        to: SocketAddr,
    },
    /// The program has handed bytes to its kernel.
    Sent {
        end: EndId,
        bytes: Bytes,
    },
    /// The program has taken this many bytes from its kernel.
    Read {
        end: EndId,
        len: usize,
    },
    /// The program has closed an end, or the connection has broken there.
    Closed {
        end: EndId,
    },
    Disk(DiskActivity),
}

#[derive(Clone, Debug)]
pub enum DiskActivity {
    /// The bytes are in the page cache, and may not be durable yet.
    Wrote { path: PathBuf, bytes: Bytes },
    /// Everything that was written to this file or directory so far is durable.
    Synced { path: PathBuf },
}

//! Checks the limits of the process before a server, an agent or a local cluster starts.
//!
//! Without this check, the effect of a low limit depends on which thread hits it: tokio waits
//! for it in silence, sled reports an unusable directory, and the log cannot report anything.

use std::num::NonZeroUsize;
use std::sync::RwLock;
use std::{env, thread};

use rustix::process::{Resource, getrlimit};

/// The threads that a start needs besides tokio's workers: for the log, the disk and host lookups.
const HELPERS: usize = 16;
/// The default size of a thread's stack.
const STACK_BYTES: usize = 2 << 20;
/// Each resource with its unit, the least that a start needs, and the remedy.
const MINIMUMS: [(Resource, &str, u64, &str); 3] = [
    (Resource::Nofile, "open files", 64, "allow 1024 or more (`ulimit -n`, systemd's LimitNOFILE)"),
    (Resource::As, "bytes of address space", 256 << 20, "remove the limit (`ulimit -v`, LimitAS)"),
    (Resource::Data, "bytes of data", 128 << 20, "remove the limit (`ulimit -d`, LimitDATA)"),
];

/// Fails with advice unless the limits let this many processes start. They share only the limit on
/// threads.
pub(crate) fn check(processes: usize) -> Result<(), String> {
    for (resource, unit, minimum, remedy) in MINIMUMS {
        if let Some(limit) = getrlimit(resource).current
            && limit < minimum
        {
            return Err(format!("this process is limited to {limit} {unit}; {remedy}"));
        }
    }
    let workers = match env::var("TOKIO_WORKER_THREADS") {
        Ok(count) => count.parse().map_err(|_| {
            format!("TOKIO_WORKER_THREADS is {count:?}: give it a number above 0, or unset it")
        })?,
        Err(_) => thread::available_parallelism().unwrap_or(NonZeroUsize::MIN),
    };
    // The stacks add up to those of one process, because each process has its own memory limits.
    try_threads(processes * (HELPERS + workers.get()), STACK_BYTES / processes)
}

fn try_threads(needed: usize, stack_bytes: usize) -> Result<(), String> {
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let mut threads = Vec::new();
        let result = (0..needed).try_for_each(|_| {
            let builder = thread::Builder::new().stack_size(stack_bytes);
            let spawned = builder.spawn_scoped(scope, || drop(gate.read()));
            spawned.map(|thread| threads.push(thread))
        });
        drop(closed);
        // The scope alone would not wait until the threads have exited.
        threads.into_iter().for_each(|thread| drop(thread.join()));
        result.map_err(|error| {
            format!(
                "cannot start {needed} threads: {error}; allow at least {} more, with `ulimit \
                 -u`, systemd's TasksMax or the container's limit on processes, and check the \
                 limits on memory (`ulimit -v -d`)",
                4 * needed
            )
        })
    })
}

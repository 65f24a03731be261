//! Checks the limit on threads before a server or an agent starts.
//!
//! Without this check, the effect of a low limit depends on which thread hits it: tokio waits
//! for it in silence, sled reports an unusable directory, and the log cannot report anything.

use std::sync::RwLock;
use std::{env, thread};

/// The threads that a start needs besides tokio's workers: for the log, the disk and host lookups.
const HELPERS: usize = 16;

/// Fails with advice unless this process can run enough threads at the same time.
pub(crate) fn check() -> Result<(), String> {
    let chosen = env::var("TOKIO_WORKER_THREADS").ok().and_then(|count| count.parse().ok());
    let workers = chosen.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from));
    let needed = HELPERS + workers;

    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let mut threads = Vec::new();
        let result = (0..needed).try_for_each(|_| {
            let spawned = thread::Builder::new().spawn_scoped(scope, || drop(gate.read()));
            spawned.map(|thread| threads.push(thread))
        });
        drop(closed);
        // The scope alone would not wait until the threads have exited.
        threads.into_iter().for_each(|thread| drop(thread.join()));
        result.map_err(|error| {
            format!(
                "cannot start {needed} threads: {error}; allow at least {} more, with `ulimit \
                 -u`, systemd's TasksMax or the container's limit on processes",
                4 * needed
            )
        })
    })
}

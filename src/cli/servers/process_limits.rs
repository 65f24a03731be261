//! Checks the limits of the process before a server or an agent starts.
//!
//! Without this check, the effect of a low limit depends on which thread hits it: tokio waits
//! for it in silence, sled reports an unusable directory, and the log cannot report anything.

use std::num::NonZeroUsize;
use std::sync::RwLock;
use std::{env, thread};

use rustix::process::{Resource, getrlimit};

/// The threads that a start needs besides tokio's workers: for the log, the disk and host lookups.
const HELPERS: usize = 16;
/// The descriptors that a start needs, for the runtimes, the listeners and the data directory.
const OPEN_FILES_MIN: u64 = 64;

/// Fails with advice unless this process can open enough files and run enough threads.
pub(crate) fn check() -> Result<(), String> {
    if let Some(limit @ ..OPEN_FILES_MIN) = getrlimit(Resource::Nofile).current {
        return Err(format!(
            "only {limit} files may be open; allow at least 1024, with `ulimit -n` or systemd's \
             LimitNOFILE"
        ));
    }
    let workers = match env::var("TOKIO_WORKER_THREADS") {
        Ok(count) => count.parse().map_err(|_| {
            format!("TOKIO_WORKER_THREADS is {count:?}: give it a number above 0, or unset it")
        })?,
        Err(_) => thread::available_parallelism().unwrap_or(NonZeroUsize::MIN),
    };
    try_threads(HELPERS + workers.get())
}

fn try_threads(needed: usize) -> Result<(), String> {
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
                 -u`, systemd's TasksMax or the container's limit on processes, and check the \
                 limits on memory (`ulimit -v -d`)",
                4 * needed
            )
        })
    })
}

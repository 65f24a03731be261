//! Starts child processes that end with the referee, even if the referee is killed.
//!
//! Every child gets a pipe as its standard input, and Quorate's servers exit when that pipe closes.
//! A paused child (SIGSTOP) cannot notice that, so on Linux the kernel is also asked to kill the
//! child when its parent dies.
//!
//! For that purpose, the parent is the *thread* that started the child, and a thread of a pool may
//! end at any time. A [`ChildSpawner`] therefore starts all its children from a thread of its own.

use std::io;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::thread;

use quorate_process::tie_to_parent;

/// The handle of a thread that starts children. Dropping it ends the thread, which on Linux kills
/// the children.
pub struct ChildSpawner {
    requests: Sender<SpawnRequest>,
}

struct SpawnRequest {
    command: Command,
    respond_to: Sender<io::Result<Child>>,
}

impl ChildSpawner {
    /// Starts the spawner's thread.
    pub fn new() -> io::Result<Self> {
        let (spawner, ()) = Self::prepared(|| Ok(()))?;
        Ok(spawner)
    }

    /// Returns a spawner whose thread has run `prepare`, and the result of `prepare`. The children
    /// inherit what `prepare` has changed about the thread, such as a seccomp filter.
    pub(super) fn prepared<T: Send + 'static>(
        prepare: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<(Self, T)> {
        let (requests, incoming) = channel();
        let (report_prepared, prepared) = channel();
        thread::Builder::new().name("child-spawner".to_owned()).spawn(move || {
            let _ = report_prepared.send(prepare());
            for SpawnRequest { mut command, respond_to } in incoming {
                // If the receiver is gone, dropping the child closes its standard input.
                let _ = respond_to.send(quorate_process::spawn(&mut command));
            }
        })?;

        let result_of_prepare = prepared.recv().map_err(io::Error::other)?;
        Ok((Self { requests }, result_of_prepare?))
    }

    /// Starts a child with a pipe as its standard input.
    pub fn spawn(&self, mut command: Command) -> io::Result<Child> {
        command.stdin(Stdio::piped());
        tie_to_parent(&mut command);

        let thread_exited =
            || io::Error::other("the thread that spawns child processes has exited");
        let (respond_to, response) = channel();
        self.requests.send(SpawnRequest { command, respond_to }).map_err(|_| thread_exited())?;
        response.recv().map_err(|_| thread_exited())?
    }
}

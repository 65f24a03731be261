//! A node's only access to its environment: network, disk, clocks, threads and randomness.
//!
//! A node gets its [`Env`] as an argument, so that a deterministic simulation can run a whole
//! cluster in one thread from one seed. `clippy.toml` forbids direct access everywhere else in this
//! crate. Timeouts use tokio's clock, which the simulation controls.
//!
//! - [`network`]: TCP streams between addresses
//! - [`disk`]: the traits for files and databases
//! - [`system_disk`]: the real files
//! - [`sled`]: the real database
//! - `libc_overrides`: the C functions that are replaced on Linux, to make sled durable
//! - [`clock`]: the wall clock, and the time since boot
//! - [`threads`]: blocking work, and how it waits

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is the one place for them"
)]

pub mod clock;
pub mod disk;
#[allow(unsafe_code)]
mod libc_overrides;
pub mod network;
pub mod sled;
pub mod system_disk;
pub mod threads;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::unconstrained;

use self::clock::{Clock, SystemClock};
use self::disk::Disk;
use self::network::{SystemTransport, Transport};
use self::system_disk::SystemDisk;
use self::threads::{SystemThreads, Threads};
use crate::panics::end_process;

/// The environment of one node. Clones share it.
#[derive(Clone)]
pub struct Env {
    pub network: Arc<dyn Transport>,
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
    pub threads: Arc<dyn Threads>,
    /// Returns 64 random bits, which are unpredictable in production.
    pub random: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Called with a message when the disk or Raft has failed. In production it ends the process,
    /// because this node's responses cannot be trusted after a failed `fsync`.
    pub fatal: Arc<dyn Fn(&str) + Send + Sync>,
}

impl Env {
    /// Returns the real environment, in which a fatal error exits the process.
    pub fn system() -> Self {
        Self {
            network: Arc::new(SystemTransport),
            disk: Arc::new(SystemDisk),
            clock: Arc::new(SystemClock),
            threads: Arc::new(SystemThreads),
            random: Arc::new(rand::random),
            fatal: Arc::new(|line| end_process(line)),
        }
    }

    /// Replaces the handler for fatal errors.
    pub fn on_fatal(self, fatal: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { fatal: Arc::new(fatal), ..self }
    }

    pub fn random(&self) -> u64 {
        (self.random)()
    }

    /// Returns a random number from 0 to 1.
    pub fn jitter(&self) -> f64 {
        self.random() as f64 / u64::MAX as f64
    }

    /// Runs blocking work on a separate thread. The work continues if the future is dropped. The
    /// future fails if the work panics, or if the node stops before the work has run.
    pub fn spawn_blocking<T, F>(&self, work: F) -> impl Future<Output = io::Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        // The work starts here, and not when the future is first polled.
        let (sender, result) = oneshot::channel();
        self.threads.spawn_blocking(Box::new(move || {
            let output = work();
            // Sending fails if the caller has dropped the future, and nobody needs the output then.
            let _ = sender.send(output);
        }));

        async {
            result.await.map_err(|_| io::Error::other("a background task stopped without a result"))
        }
    }

    /// Blocks this thread until a future is ready. The future must not need a timer or a socket.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let timeout = None;
        self.block_for(timeout, future).expect("only a timeout ends the wait early")
    }

    /// Blocks this thread as [`block_on`](Self::block_on) does. Returns `None` on a timeout.
    pub fn block_for<T>(
        &self,
        timeout: Option<Duration>,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        // Disable tokio's cooperative budget, which would never be refilled while this thread
        // blocks.
        let mut future = pin!(unconstrained(future));

        let mut result = None;
        self.threads.wait(timeout, &mut |context| -> Poll<()> {
            let Poll::Ready(value) = future.as_mut().poll(context) else { return Poll::Pending };
            result = Some(value);
            Poll::Ready(())
        });
        result
    }
}

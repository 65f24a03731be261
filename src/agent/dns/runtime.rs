//! The threads that serve DNS.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// Two threads, so that a long response over TCP does not delay the datagrams.
const THREADS: usize = 2;

/// A runtime for DNS alone. On the runtime of the Consul port, a query would wait behind all the
/// blocking queries that a change has woken, each of which may send megabytes.
#[derive(Debug)]
pub(crate) struct DnsRuntime {
    /// Is `None` only during `drop`, because a shutdown consumes the runtime.
    runtime: Option<Runtime>,
}

impl DnsRuntime {
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("dns")
            .enable_all()
            .build()?;
        Ok(Self { runtime: Some(runtime) })
    }

    pub fn handle(&self) -> &Handle {
        self.runtime.as_ref().expect("the runtime is only taken when it is dropped").handle()
    }
}

impl Drop for DnsRuntime {
    fn drop(&mut self) {
        // An agent is dropped by a task, which must not wait for threads.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

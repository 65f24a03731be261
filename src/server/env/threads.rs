//! Runs work that blocks, such as disk I/O, outside the async runtime, and lets it wait for
//! futures.
//!
//! Production uses the operating system's threads. In a simulation, blocking work shares one thread
//! with everything else, and is suspended only in [`Threads::wait`] and in disk operations. It must
//! not hold a `std` lock across those calls, because other work that needs the lock would then
//! block the only thread.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

pub type BlockingWork = Box<dyn FnOnce() + Send>;

/// The threads of a node, other than those of its async runtime.
pub trait Threads: Send + Sync + 'static {
    /// Starts a thread that may live as long as the node.
    fn spawn_thread(&self, name: &str, work: BlockingWork) -> io::Result<()>;

    /// Runs a piece of work on a thread of a pool.
    fn spawn_blocking(&self, work: BlockingWork);

    /// Blocks this thread until `poll` is ready, or the timeout has elapsed.
    fn wait(&self, timeout: Option<Duration>, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>);
}

/// The operating system's threads.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemThreads;

impl Threads for SystemThreads {
    fn spawn_thread(&self, name: &str, work: BlockingWork) -> io::Result<()> {
        thread::Builder::new().name(name.to_owned()).spawn(work).map(drop)
    }

    fn spawn_blocking(&self, work: BlockingWork) {
        tokio::task::spawn_blocking(work);
    }

    fn wait(&self, timeout: Option<Duration>, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
        thread_local! {
            static WAKER: Waker = Arc::new(Unpark(thread::current())).into();
        }

        // A timeout that overflows the clock is the same as none.
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));

        // A wakeup between the poll and the park is not lost, because the park then returns
        // immediately.
        loop {
            let polled = WAKER.with(|waker| poll(&mut Context::from_waker(waker)));
            if polled.is_ready() {
                return;
            }

            let Some(deadline) = deadline else {
                thread::park();
                continue;
            };

            let time_left = deadline.saturating_duration_since(Instant::now());
            if time_left.is_zero() {
                return;
            }
            thread::park_timeout(time_left);
        }
    }
}

/// A waker that unparks a thread.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

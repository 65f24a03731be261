//! Runs blocking work without real threads. Each piece of work is a coroutine inside a task, and
//! yields wherever a real thread would block. The node's disk code therefore runs unchanged, and
//! can be killed between any two syncs.

#![allow(unsafe_code)]

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use corosensei::{Coroutine, CoroutineResult, Yielder};
use quorate_server::internals::env::{BlockingWork, Threads};
use rand::RngExt;
use tokio::time::sleep;

use super::disk::Drive;
use super::{Random, lock};

thread_local! {
    /// The yielder of the running coroutine, and the waker of its task.
    static RUNNING: RefCell<Option<(*const Yielder<Waker, ()>, Waker)>> =
        const { RefCell::new(None) };
}

/// The threads of one process.
pub struct SimulatedThreads {
    pub random: Mutex<Random>,
    /// A machine with a slow disk also counts as busy, so its threads start later.
    pub drive: Arc<Drive>,
}

struct WorkStack(Coroutine<Waker, (), ()>);

// SAFETY: a simulation creates, runs and drops all its tasks on one thread.
unsafe impl Send for WorkStack {}

impl WorkStack {
    fn new(work: BlockingWork) -> Self {
        Self(Coroutine::new(|yielder: &Yielder<Waker, ()>, waker| {
            RUNNING.set(Some((yielder, waker)));
            work();
        }))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let result = self.0.resume(context.waker().clone());
        RUNNING.set(None);
        match result {
            CoroutineResult::Yield(()) => Poll::Pending,
            CoroutineResult::Return(()) => Poll::Ready(()),
        }
    }
}

impl Threads for SimulatedThreads {
    fn spawn_thread(&self, _: &str, work: BlockingWork) -> io::Result<()> {
        self.spawn_blocking(work);
        Ok(())
    }

    fn spawn_blocking(&self, work: BlockingWork) {
        // Work takes no simulated time, so sometimes delay it to expose races.
        let state = *self.drive.state.borrow();
        let delay_ms_max = state.sync_ms_max.max(state.thread_delay_ms_max).max(1);
        let mut random = lock(&self.random);
        let delay_ms = random.random_ratio(1, 4).then(|| random.random_range(1..=delay_ms_max));
        tokio::spawn(async move {
            if let Some(delay_ms) = delay_ms {
                sleep(Duration::from_millis(delay_ms)).await;
            }
            let mut stack = WorkStack::new(work);
            poll_fn(|context| stack.poll(context)).await;
        });
    }

    fn wait(&self, timeout: Option<Duration>, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
        let mut timer = pin!(timeout.map(sleep));
        wait_for(poll_fn(|context| match poll(context) {
            Poll::Pending => {
                timer.as_mut().as_pin_mut().map_or(Poll::Pending, |timer| timer.poll(context))
            }
            Poll::Ready(()) => Poll::Ready(()),
        }));
    }
}

/// Suspends the running work until a future is ready.
///
/// # Panics
/// Panics if called from an async task, which in production would block a runtime thread.
pub fn wait_for<T>(future: impl Future<Output = T>) -> T {
    let (yielder, mut waker) = RUNNING.take().expect("a task has made a call that blocks");
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            RUNNING.set(Some((yielder, waker)));
            return value;
        }
        // SAFETY: the yielder belongs to the stack that this code runs on, and lives as long.
        waker = unsafe { &*yielder }.suspend(());
    }
}

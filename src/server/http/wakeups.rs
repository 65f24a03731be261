//! Shields a future from polls that were meant for another part of its connection.
//!
//! All futures of a connection share one task, and `select!` and hyper poll all of them two or
//! three times for each request. Such a needless poll is not free: it may take a lock, end a
//! `yield_now` early, or ask the CPU scheduler for time.

use futures_util::stream::{FuturesUnordered, StreamExt};

/// Runs a future, and after the first poll polls it again only when its own waker has fired.
pub(super) async fn poll_when_woken<T>(future: impl Future<Output = T>) -> T {
    // `FuturesUnordered` gives each future a waker of its own, and polls only the woken ones.
    FuturesUnordered::from_iter([future]).next().await.expect("there is one future")
}

//! Shields a future from polls that were meant for another part of its connection.

use futures_util::stream::{FuturesUnordered, StreamExt};

/// Polls a future only after it has been woken. `select!` and hyper poll all their futures two or
/// three times for each request. Such a poll may take locks, end a yield early, or ask for a turn.
pub(super) async fn poll_when_woken<T>(future: impl Future<Output = T>) -> T {
    FuturesUnordered::from_iter([future]).next().await.expect("there is one future")
}

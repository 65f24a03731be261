//! Accepts the streams on the peer port, and runs a handshake on each (protocol M5).
//!
//! Anybody can open a stream and then send nothing, so handshakes are limited in duration and in
//! number. There are two limits on the number, so that unauthenticated peers cannot crowd out real
//! nodes:
//!
//! ```text
//! accepted ------------------> authenticated ------------------> established
//!        UNAUTHENTICATED_MAX                   HANDSHAKES_MAX
//!     if full, an old one is evicted     if full, the new one is closed
//! ```

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::accept::accept;
use crate::env::network::{IncomingStream, StreamListener};
use crate::net::shared::Shared;
use crate::net::unauthenticated::{UnauthenticatedConnections, UnauthenticatedSlot};
use crate::panics::contained;

/// The time limit of an accepted handshake, including all its waits.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes with authenticated nodes. Further connections are
/// closed. A node that has just started in a large cluster has about a hundred.
const HANDSHAKES_MAX: usize = 256;
/// Maximum number of connections that have not yet presented a node certificate and a proof of the
/// cluster key.
const UNAUTHENTICATED_MAX: usize = 256;
/// Each of the two limits above is capped at the file descriptor limit divided by this number.
const DESCRIPTORS_DIVISOR: usize = 8;
/// The pause after the operating system has failed to accept a connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections from peers until the task is aborted. Aborting it also closes the handshakes
/// in progress, so that their peers do not wait for a timeout.
pub(in crate::net) async fn accept_all(
    shared: Arc<Shared>,
    streams: Arc<Mutex<dyn StreamListener>>,
) {
    // Clones of a `BoundAddress` share its listener, and only one may accept. This task therefore
    // holds the lock until it is aborted.
    let mut streams = streams.lock().await;

    // A flood on the peer port must leave file descriptors for clients and for the disk.
    let descriptors = shared.network.descriptors_max() / DESCRIPTORS_DIVISOR;
    let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX.min(descriptors)));
    let unauthenticated = UnauthenticatedConnections::new(UNAUTHENTICATED_MAX.min(descriptors));

    let mut handshakes = JoinSet::new();
    loop {
        // A `JoinSet` keeps each finished task until it is joined, so discard those.
        while handshakes.try_join_next().is_some() {}

        let stream = match streams.accept().await {
            Ok(stream) => stream,
            // The process has probably run out of file descriptors. Wait for connections to close.
            Err(e) => {
                tracing::warn!("cannot accept a connection: {e}");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        // If all slots are taken, this waits until a connection authenticates, closes, or is old
        // enough to be evicted. New streams meanwhile wait in the kernel's queue.
        let slot = unauthenticated.add(stream.from.ip()).await;
        let handshake = accept_with_timeout(shared.clone(), stream, slot, permits.clone());
        handshakes.spawn(contained(handshake));
    }
}

/// Runs [`accept`] until it ends, times out, or is evicted in favour of a newer connection.
async fn accept_with_timeout(
    shared: Arc<Shared>,
    stream: IncomingStream,
    slot: UnauthenticatedSlot,
    permits: Arc<Semaphore>,
) {
    let evicted = slot.evicted.clone();
    let handshake = Box::pin(accept(&shared, stream, slot, &permits));
    let result = tokio::select! {
        biased;
        () = evicted.notified() => return,
        result = timeout(HANDSHAKE_TIMEOUT, handshake) => result,
    };

    match result {
        Ok(Ok(())) => {}
        Ok(Err(e)) => tracing::debug!("a handshake failed: {e}"),
        Err(_) => tracing::debug!("a handshake timed out"),
    }
}

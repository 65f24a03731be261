//! Keeps one outgoing connection to one peer open, and sends the queued messages over it.
//!
//! A node has two such connections to each peer, one for each [`Channel`]. Only the one for
//! [`Channel::Operations`] informs the protocol's core when the peer accepts or rejects a dial.
//!
//! The task dials, sends until the connection fails, and dials again. Failed dials back off from 50
//! ms to 1 s. Messages that are still queued after a failure are dropped, because the protocol
//! repeats whatever is still needed.
//!
//! TCP alone recovers too slowly from a partition, because its retransmissions back off ever
//! further. Two timeouts therefore end a stuck connection:
//!
//! - This task ends it once the *peer* has not responded to pings for 2 s (10 s if the connection
//!   is new). That does not detect a single stuck connection, because a late peer is pinged over
//!   both.
//! - On Linux, the kernel ends it once sent data has been unacknowledged for 2 s. This is TCP's
//!   user timeout, which `env/network.rs` sets.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use quorate_gossip::Channel;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::runtime::GossipRuntime;
use super::send_queue::QueuedFrame;
use crate::net::connection::Connection;
use crate::net::identity::Purpose;
use crate::net::transport::PeerTransport;

/// The time limit for connecting and handshaking, which allows for four slow round trips. A lost
/// first packet does not use it up, because the transport retries four times a second.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// The initial interval between the starts of two dials. It counts from the start, so a dial that
/// has timed out in a partition is followed by the next one immediately.
const REDIAL_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest interval between two dials. Each failure doubles the interval, up to this limit.
const REDIAL_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A connection is reopened if the peer has not responded to a ping for this long.
const SILENT_AFTER_MS: u64 = 2_000;
/// The time that a new connection gets for its first pong. That pong arrives over the peer's own
/// connection, which may open much later. With a shorter timeout, two nodes on a slow network could
/// keep closing their connections in turn.
const FIRST_RESPONSE_TIMEOUT_MS: u64 = 10_000;
/// Maximum number of messages in one write.
const WRITE_LEN_MAX: usize = 64;
/// The size at which no further message is added to a write.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// The task that owns one outgoing connection to a peer, and writes that connection's queue to it.
pub struct ConnectionTask {
    pub runtime: Arc<GossipRuntime>,
    pub transport: PeerTransport,
    pub peer: NodeId,
    pub addr: String,
    pub channel: Channel,
    pub queue: mpsc::Receiver<QueuedFrame>,
    /// Changes when the peer has dialled this node.
    pub has_dialled: watch::Receiver<()>,
}

/// The reason why a dial has not led to a connection.
enum DialFailure {
    /// The peer or its host has rejected the dial.
    Rejected,
    /// A timeout or another error. The peer may be running, but slow or cut off.
    Inconclusive,
}

impl ConnectionTask {
    /// Dials the peer, and dials again whenever the connection fails, until the task is aborted.
    pub async fn run(mut self) {
        let mut pause = REDIAL_PAUSE_MIN;
        let mut was_connected = false;
        loop {
            self.has_dialled.mark_unchanged();
            let dialled_at = Instant::now();

            match self.dial().await {
                Ok(connection) => {
                    pause = REDIAL_PAUSE_MIN;
                    was_connected = true;
                    self.use_connection(connection).await;
                }
                Err(DialFailure::Rejected) => {
                    self.report_rejection(was_connected);
                    was_connected = false;
                }
                // A starting node keeps waiting, because a slow peer may still have state to send.
                Err(DialFailure::Inconclusive) => {}
            }

            // Queued messages are stale by the time there is a connection again.
            while self.queue.try_recv().is_ok() {}

            // Back off exponentially, unless the peer shows that it is back by dialling this node.
            tokio::select! {
                () = sleep_until(dialled_at + pause) => pause = REDIAL_PAUSE_MAX.min(pause * 2),
                Ok(()) = self.has_dialled.changed() => pause = REDIAL_PAUSE_MIN,
            }
        }
    }

    /// Makes one attempt to connect to the peer.
    async fn dial(&self) -> Result<Connection, DialFailure> {
        let purpose = match self.channel {
            Channel::Operations => Purpose::Operations,
            Channel::Sync => Purpose::Sync,
        };
        let on_accepted = || self.report_acceptance();
        let dialling = self.transport.dial_and_notify(self.peer, &self.addr, purpose, on_accepted);

        let Ok(result) = timeout(DIAL_TIMEOUT, dialling).await else {
            tracing::debug!(peer = self.peer, "dialling timed out");
            return Err(DialFailure::Inconclusive);
        };
        result.map_err(|error| {
            tracing::debug!(peer = self.peer, "dialling: {error}");
            if error.is_rejection() { DialFailure::Rejected } else { DialFailure::Inconclusive }
        })
    }

    /// Informs the core that the peer has accepted a dial. The peer is running, so a starting node
    /// waits for its state even if the handshake is slow (protocol A13).
    fn report_acceptance(&self) {
        if self.channel == Channel::Operations {
            self.runtime.change_core(|core| core.start_waiting_for(self.peer));
        }
    }

    /// Informs the core that the peer has rejected a dial. `was_connected` is true if there has
    /// been a connection since the last rejection.
    fn report_rejection(&self, was_connected: bool) {
        if self.channel != Channel::Operations {
            return;
        }
        self.runtime.change_core(|core| {
            core.stop_waiting_for(self.peer);

            // The first rejection after a connection shows that the peer is gone (protocol A16).
            // Further ones say nothing new, and a firewall may send them forever.
            if was_connected {
                core.refused(self.peer, self.runtime.now());
            }
        });
    }

    /// Sends over a connection until it breaks, or until the peer stops responding to pings.
    async fn use_connection(&mut self, connection: Connection) {
        let runtime = Arc::clone(&self.runtime);
        let peer = self.peer;
        tokio::select! {
            () = self.send_until_broken(connection) => {}
            () = until_peer_is_silent(&runtime, peer) => {
                tracing::debug!(peer, "a connection is stuck")
            }
        }
    }

    /// Announces the new connection, and then writes the queued messages to it until it breaks.
    async fn send_until_broken(&mut self, connection: Connection) {
        if self.channel == Channel::Operations {
            self.runtime.step(|core, now, effects| core.connected(self.peer, now, effects));
        }

        let Connection { mut reader, mut writer, .. } = connection;
        loop {
            let io_result = tokio::select! {
                frame = self.queue.recv() => {
                    let Some(frame) = frame else { break };

                    // The frames count against the queue's limit until they are written.
                    let frames = self.take_batch(frame);
                    let payloads =
                        frames.iter().map(|frame| frame.bytes.clone()).collect::<Vec<_>>();
                    writer.send_all(&payloads).await
                }
                // Each node sends only on the connections that it opened, so no data is expected.
                // Reading detects that an idle connection was closed.
                received = reader.recv() => received.map(|_| ()),
            };
            if let Err(error) = io_result {
                tracing::debug!(peer = self.peer, "a connection ended: {error}");
                break;
            }
        }
    }

    /// Returns `first` and as many queued messages as fit into one write.
    fn take_batch(&mut self, first: QueuedFrame) -> Vec<QueuedFrame> {
        let mut bytes = first.bytes.len();
        let mut frames = vec![first];
        while frames.len() < WRITE_LEN_MAX
            && bytes < WRITE_BYTES_MAX
            && let Ok(frame) = self.queue.try_recv()
        {
            bytes += frame.bytes.len();
            frames.push(frame);
        }
        frames
    }
}

/// Returns once the peer's pongs are overdue. Call it when a connection has just been opened.
async fn until_peer_is_silent(runtime: &GossipRuntime, peer: NodeId) {
    let opened_ms = runtime.now().ms;
    loop {
        // A pong for a ping from before the connection was opened does not show that it works.
        let due_ms = match runtime.responded_ms(peer) {
            Some(responded_ms) if responded_ms >= opened_ms => responded_ms + SILENT_AFTER_MS,
            Some(_) | None => opened_ms + FIRST_RESPONSE_TIMEOUT_MS,
        };
        let left_ms = due_ms.saturating_sub(runtime.now().ms);
        if left_ms == 0 {
            return;
        }

        // The first pong can bring the due time forward, so never sleep through the long timeout.
        sleep(Duration::from_millis(left_ms.min(SILENT_AFTER_MS))).await;
    }
}

//! Keeps one connection to one peer: dials, sends what is queued, and dials again.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use quorate_gossip::{Channel, Message};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::runtime::GossipRuntime;
use super::send_queue::QueuedFrame;
use crate::net::identity::NextVersion;
use crate::net::link::Link;
use crate::net::links::{Links, Purpose};

/// Time for four slow round trips. A lost first packet does not cost that long: the transport
/// begins a new attempt four times a second.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// The time from the start of one dial to the start of the next, at least. So a dial is always
/// under way during a cut, and gets through as soon as the cut heals.
const REDIAL_FIRST: Duration = Duration::from_millis(50);
const REDIAL_LAST: Duration = Duration::from_secs(1);
/// A connection is opened again if the peer answers no ping for this long.
const STUCK_AFTER_MS: u64 = 2_000;
/// The first answer comes over the peer's own connection, which may open much later. With less
/// time, two nodes on a slow network could take turns in closing their connections.
const FIRST_ANSWER_TIMEOUT_MS: u64 = 10_000;
/// Messages that go out in one write, and their bytes, at most.
const WRITE_LEN_MAX: usize = 64;
const WRITE_BYTES_MAX: usize = 1 << 20;

pub struct ConnectionTask {
    pub runtime: Arc<GossipRuntime>,
    pub links: Links,
    pub peer: NodeId,
    pub addr: String,
    pub channel: Channel,
    pub queue: mpsc::Receiver<QueuedFrame>,
    /// Changes when the peer has dialled this node.
    pub has_dialled: watch::Receiver<()>,
}

impl ConnectionTask {
    /// Runs until it is aborted.
    pub async fn run(mut self) {
        let purpose = match self.channel {
            Channel::Operations => Purpose::Operations,
            Channel::Sync => Purpose::Sync,
        };
        let mut pause = REDIAL_FIRST;
        loop {
            self.has_dialled.mark_unchanged();
            let began = Instant::now();
            match timeout(DIAL_TIMEOUT, self.links.dial(self.peer, &self.addr, purpose)).await {
                Ok(Ok(link)) => {
                    pause = REDIAL_FIRST;
                    let runtime = Arc::clone(&self.runtime);
                    let peer = self.peer;
                    tokio::select! {
                        () = self.serve(link) => {}
                        () = until_stuck(&runtime, peer) => {
                            tracing::debug!(peer, "a connection is stuck")
                        }
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(peer = self.peer, "dialling: {error}");
                    // Not after a timeout: a slow or busy peer has a state all the same.
                    if self.channel == Channel::Operations && error.is_refusal() {
                        self.runtime.core().stop_waiting_for(self.peer);
                    }
                }
                Err(_) => tracing::debug!(peer = self.peer, "dialling took too long"),
            }
            // Queued messages are stale by the time there is a connection again.
            while self.queue.try_recv().is_ok() {}
            tokio::select! {
                () = sleep_until(began + pause) => pause = REDIAL_LAST.min(pause * 2),
                Ok(()) = self.has_dialled.changed() => pause = REDIAL_FIRST,
            }
        }
    }

    /// Sends until the connection breaks.
    async fn serve(&mut self, link: Link) {
        let Link { mut reader, mut writer, .. } = link;
        if link.version >= NextVersion::NUMBER {
            // If this fails, so does the next write.
            let _ = writer.send(&Message::GreetingOfNextVersion.straight().encode()).await;
        }
        if self.channel == Channel::Operations {
            self.runtime.step(|core, now, effects| core.connected(self.peer, now, effects));
        }
        loop {
            let sent = tokio::select! {
                frame = self.queue.recv() => match frame {
                    Some(frame) => {
                        // The frames keep their room until they are written.
                        let frames = self.with_queued(frame);
                        let payloads =
                            frames.iter().map(|frame| frame.bytes.clone()).collect::<Vec<_>>();
                        writer.send_all(&payloads).await
                    }
                    None => break,
                },
                // Nothing comes this way: each node sends on the connections that it opened.
                received = reader.recv() => received.map(|_| ()),
            };
            if let Err(error) = sent {
                tracing::debug!(peer = self.peer, "a connection ended: {error}");
                break;
            }
        }
    }

    /// Returns a message with those that are queued behind it, as far as they go into one write.
    fn with_queued(&mut self, first: QueuedFrame) -> Vec<QueuedFrame> {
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

/// Returns once the peer has answered no ping for too long. The connection would go on waiting for
/// TCP's next retransmission, long after the network has healed.
async fn until_stuck(runtime: &GossipRuntime, peer: NodeId) {
    let opened_ms = runtime.now().ms;
    loop {
        let due_ms = match runtime.answered_ms(peer).filter(|answered_ms| *answered_ms >= opened_ms)
        {
            Some(answered_ms) => answered_ms + STUCK_AFTER_MS,
            None => opened_ms + FIRST_ANSWER_TIMEOUT_MS,
        };
        match due_ms.saturating_sub(runtime.now().ms) {
            0 => return,
            left_ms => sleep(Duration::from_millis(left_ms.min(STUCK_AFTER_MS))).await,
        }
    }
}

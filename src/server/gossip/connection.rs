//! Keeps one connection to one peer: dials, sends what is queued, and dials again.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::message::Channel;
use super::runtime::GossipRuntime;
use super::send_queue::QueuedFrame;
use crate::net::link::Link;
use crate::net::links::{Links, Purpose};

/// TCP repeats a lost SYN only after a second. Doubled each time, for slow networks.
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
const DIAL_TIMEOUT_MAX: Duration = Duration::from_secs(4);
const REDIAL_FIRST: Duration = Duration::from_millis(50);
const REDIAL_LAST: Duration = Duration::from_secs(1);
/// A connection is opened again if the peer answers no ping for this long.
const STUCK_AFTER_MS: u64 = 2_000;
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
        let (mut pause, mut dial_timeout) = (REDIAL_FIRST, DIAL_TIMEOUT);
        loop {
            self.has_dialled.mark_unchanged();
            match timeout(dial_timeout, self.links.dial(self.peer, &self.addr, purpose)).await {
                Ok(Ok(link)) => {
                    (pause, dial_timeout) = (REDIAL_FIRST, DIAL_TIMEOUT);
                    let (runtime, peer) = (Arc::clone(&self.runtime), self.peer);
                    tokio::select! {
                        () = self.serve(link) => {}
                        () = until_stuck(&runtime, peer) => tracing::debug!(peer, "a connection is stuck"),
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(peer = self.peer, "dialling: {error}");
                    // Not after a timeout: a slow or busy peer has a state all the same.
                    if self.channel == Channel::Operations && error.is_refusal() {
                        self.runtime.core().stop_waiting_for(self.peer);
                    }
                }
                Err(_) => {
                    tracing::debug!(peer = self.peer, "dialling took too long");
                    dial_timeout = DIAL_TIMEOUT_MAX.min(dial_timeout * 2);
                }
            }
            // Queued messages are stale by the time there is a connection again.
            while self.queue.try_recv().is_ok() {}
            tokio::select! {
                () = sleep(pause) => pause = REDIAL_LAST.min(pause * 2),
                Ok(()) = self.has_dialled.changed() => pause = REDIAL_FIRST,
            }
        }
    }

    /// Sends until the connection breaks.
    async fn serve(&mut self, link: Link) {
        let Link { mut reader, mut writer, .. } = link;
        if self.channel == Channel::Operations {
            self.runtime.step(|core, now, effects| core.connected(self.peer, now, effects));
        }
        loop {
            let sent = tokio::select! {
                frame = self.queue.recv() => match frame {
                    Some(frame) => {
                        // The frames keep their room until they are written.
                        let frames = self.with_queued(frame);
                        let payloads = frames.iter().map(|frame| frame.bytes.clone()).collect::<Vec<_>>();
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
        let answered_ms = runtime.view().contacts().peers.get(&peer).and_then(|peer| peer.answered_ms);
        match (answered_ms.unwrap_or(0).max(opened_ms) + STUCK_AFTER_MS).saturating_sub(runtime.now().ms) {
            0 => return,
            left_ms => sleep(Duration::from_millis(left_ms)).await,
        }
    }
}

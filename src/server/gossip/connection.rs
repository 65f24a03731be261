//! Keeps one connection to one peer: dials, sends what is queued, and dials again.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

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
/// A connection is opened again if a push over it is not confirmed for this long.
const STUCK_AFTER: Duration = Duration::from_secs(2);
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
    /// Whether the failure detector hears the peer.
    pub is_heard: watch::Receiver<bool>,
}

/// The state that detects a stuck connection.
struct StuckCheck {
    was_heard: bool,
    /// The last number that the peer has confirmed, while it has to confirm more.
    confirmed: Option<u64>,
    since: Instant,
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
            self.is_heard.mark_unchanged();
            let dial = timeout(dial_timeout, self.links.dial(self.peer, &self.addr, purpose));
            let dialled = tokio::select! {
                dialled = dial => dialled,
                // The peer has just been heard again: a dial that began before may wait for a lost
                // packet.
                Ok(()) = self.is_heard.changed() => {
                    dial_timeout = DIAL_TIMEOUT;
                    continue;
                }
            };
            match dialled {
                Ok(Ok(link)) => {
                    (pause, dial_timeout) = (REDIAL_FIRST, DIAL_TIMEOUT);
                    self.serve(link).await;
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
                Ok(()) = self.is_heard.changed() => pause = REDIAL_FIRST,
            }
        }
    }

    /// Sends until the connection breaks or is stuck.
    async fn serve(&mut self, link: Link) {
        let Link { mut reader, mut writer, peer_run, .. } = link;
        if self.channel == Channel::Operations {
            self.runtime.step(|core, now, effects| core.link_up(self.peer, peer_run, now, effects));
        }
        let mut ticks = interval(Duration::from_millis(200));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut check = StuckCheck { was_heard: false, confirmed: None, since: Instant::now() };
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
                _ = ticks.tick() => {
                    if self.is_stuck(&mut check) {
                        tracing::debug!(peer = self.peer, "a connection is stuck");
                        break;
                    }
                    Ok(())
                }
            };
            if let Err(error) = sent {
                tracing::debug!(peer = self.peer, "a connection ended: {error}");
                break;
            }
        }
        if self.channel == Channel::Operations {
            self.runtime.core().link_down(self.peer);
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

    /// Returns whether the connection waits for a peer that is gone, or for too long: it would go
    /// on waiting for TCP's next retransmission after the network has healed. An idle connection is
    /// kept.
    fn is_stuck(&self, check: &mut StuckCheck) -> bool {
        let is_heard = *self.is_heard.borrow();
        check.was_heard |= is_heard;
        let is_gone = check.was_heard && !is_heard;
        match self.channel {
            Channel::Sync => is_gone,
            Channel::Operations => {
                let confirmed = self.runtime.view().owes_confirmation(self.peer);
                if confirmed.is_none() || confirmed != check.confirmed {
                    (check.confirmed, check.since) = (confirmed, Instant::now());
                }
                confirmed.is_some() && (is_gone || check.since.elapsed() > STUCK_AFTER)
            }
        }
    }
}

//! The queue of outgoing messages for one connection to a peer.
//!
//! The sender must never wait, and a peer that does not read must not exhaust this node's memory.
//! The queue therefore drops messages when it is full, and the protocol repeats what is needed.
//!
//! A channel can limit only the number of messages, so a semaphore limits their bytes. A message
//! takes one permit for each started KiB, and keeps its permits until it has been written.

use std::sync::Arc;

use bytes::Bytes;
use quorate_gossip::Envelope;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::net::connection::FRAME_LEN_MAX;

/// Maximum number of queued messages.
const LEN_MAX: usize = 1_024;
/// Maximum bytes that are queued or being written: two frames of the maximum size.
const BYTES_MAX: usize = 2 * FRAME_LEN_MAX;
/// The bytes of one permit.
const PERMIT_BYTES: usize = 1_024;

/// The sending half of the queue.
#[derive(Clone)]
pub struct SendQueue {
    sender: mpsc::Sender<QueuedFrame>,
    /// The free bytes of the queue, in units of [`PERMIT_BYTES`].
    capacity: Arc<Semaphore>,
}

/// An encoded message. Dropping it releases its capacity in the queue.
pub struct QueuedFrame {
    pub bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

/// Returns both halves of an empty queue.
pub fn send_queue() -> (SendQueue, mpsc::Receiver<QueuedFrame>) {
    let (sender, queue) = mpsc::channel(LEN_MAX);
    (SendQueue { sender, capacity: Arc::new(Semaphore::new(BYTES_MAX / PERMIT_BYTES)) }, queue)
}

impl SendQueue {
    /// Queues a message without waiting. The message is dropped if it is too large for a frame, or
    /// if the queue is full.
    pub fn send(&self, envelope: &Envelope) {
        let bytes = Bytes::from(envelope.encode());
        if bytes.len() > FRAME_LEN_MAX {
            return;
        }

        let permits = bytes.len().div_ceil(PERMIT_BYTES) as u32;
        let Ok(permit) = self.capacity.clone().try_acquire_many_owned(permits) else { return };
        let _ = self.sender.try_send(QueuedFrame { bytes, _permit: permit });
    }
}

#[cfg(test)]
mod tests {
    use quorate_gossip::{Message, Ping};

    use super::*;

    #[test]
    fn t7_a_frame_counts_until_it_has_been_sent() {
        let (sender, mut queue) = send_queue();
        let ping = Message::Ping(Ping { incarnation: 1, sent_ms: 0 }).straight();
        let large_frames = (BYTES_MAX / PERMIT_BYTES - 1) as u32;
        let _queued_earlier = sender.capacity.try_acquire_many(large_frames).unwrap();

        // The connection has taken the first frame, but is still writing it.
        sender.send(&ping);
        let in_progress = queue.try_recv().unwrap();
        sender.send(&ping);
        assert!(queue.is_empty());

        drop(in_progress);
        sender.send(&ping);
        assert_eq!(queue.len(), 1);
    }
}

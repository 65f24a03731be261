//! Messages to names and groups: the interface for sending them, and the inbox that queues them.
//!
//! A client can send a message to whoever owns a name, or to all members of a group. To receive
//! messages, an owner opens an *inbox* at any node. A message goes to all open inboxes of its
//! receivers (see `delivery.rs`), at most once: nothing is stored on disk or repeated.
//!
//! Senders never wait for a slow reader. If an inbox is full, further messages are dropped, and the
//! reader gets a *gap* with their number in their place. If 259 messages arrive before it reads
//! any, and one more afterwards, it reads:
//!
//! ```text
//! message 1, ..., message 256, Gap(3), message 260
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_api::{InboxMessage, Mode, Recipient, Reply};
use quorate_table::Admission;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::registry::{CommandFailure, StreamBacklog};

/// Maximum number of messages queued for one reader. Further messages are dropped, and reported as
/// a gap.
pub const INBOX_LEN_MAX: usize = 256;
/// Maximum bytes of messages queued for one reader.
pub const INBOX_BYTES_MAX: usize = 1024 * 1024;
/// The size of a message without its text, if its recipient has the longest name.
const MESSAGE_OVERHEAD_BYTES: usize = 640;

/// Sends messages, and opens inboxes.
#[async_trait]
pub trait Messaging: Send + Sync + 'static {
    /// Sends a message, which is JSON. Returns the number of inboxes at nodes that responded in
    /// time, or `None` if nobody holds the name.
    ///
    /// After an unknown outcome, some members of a large group may have received the message.
    async fn send(
        &self,
        mode: Mode,
        to: Recipient,
        text: Arc<str>,
        sender: Option<Admission>,
        deadline: Instant,
    ) -> Result<Reply<Option<u64>>, CommandFailure>;

    /// Opens an inbox for the names and groups of an owner. Every inbox of the owner gets all
    /// messages.
    fn open(&self, mode: Mode, owner: &str) -> InboxReader;
}

/// An item that a reader gets from an inbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    Message(Arc<InboxMessage>),
    /// The number of messages that were lost at this point, because the reader was too slow.
    Gap(u64),
}

/// The reading end of an inbox. Dropping it closes the inbox.
pub struct InboxReader {
    queue: Arc<InboxQueue>,
}

/// The writing end of an inbox.
#[derive(Default)]
pub struct InboxQueue {
    state: Mutex<QueueState>,
    /// Wakes the reader.
    arrived: Notify,
}

/// The deliveries that a reader has not taken yet.
///
/// - `bytes` is the total length of the queued texts, and at most [`INBOX_BYTES_MAX`].
/// - There are at most [`INBOX_LEN_MAX`] deliveries and one final gap. A reader that has stalled
///   therefore neither blocks senders nor exhausts the memory, and still learns what it has lost.
#[derive(Default)]
struct QueueState {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    /// Selects the recipients whose messages the reader may see. `None` allows all.
    filter: Option<RecipientFilter>,
}

type RecipientFilter = Box<dyn Fn(&Recipient) -> bool + Send>;

impl InboxReader {
    /// Returns both ends of an empty inbox.
    pub fn new() -> (Self, Arc<InboxQueue>) {
        let queue = Arc::<InboxQueue>::default();
        (Self { queue: queue.clone() }, queue)
    }

    /// Limits a new inbox to the names and groups that `filter` accepts, and discards anything that
    /// is already queued. Other messages take no room, leave no gap, and their senders do not count
    /// this inbox.
    pub fn only(self, filter: impl Fn(&Recipient) -> bool + Send + 'static) -> Self {
        *self.queue.state.lock() =
            QueueState { filter: Some(Box::new(filter)), ..QueueState::default() };
        self
    }

    /// Returns a function that estimates the bytes of the queued messages. The function does not
    /// keep the inbox open.
    pub fn backlog(&self) -> StreamBacklog {
        let queue = Arc::downgrade(&self.queue);
        Arc::new(move || {
            let Some(queue) = queue.upgrade() else { return 0 };
            let state = queue.state.lock();
            state.bytes + state.deliveries.len() * MESSAGE_OVERHEAD_BYTES
        })
    }

    /// Waits for the next message or gap. This method is cancel-safe.
    pub async fn next(&mut self) -> Delivery {
        loop {
            if let Some(delivery) = self.queue.take() {
                return delivery;
            }

            // `Notify` remembers a notification that was sent since the check, so no message is
            // missed.
            self.queue.arrived.notified().await;
        }
    }
}

impl InboxQueue {
    /// Adds a message. Returns false if the reader may not see it, or if the queue is full, in
    /// which case the reader gets a gap.
    pub fn put(&self, message: &Arc<InboxMessage>) -> bool {
        let mut state = self.state.lock();
        if state.filter.as_ref().is_some_and(|filter| !filter(&message.to)) {
            return false;
        }

        // A message that does not fit is counted in a gap. Consecutive losses share one gap, so
        // that gaps cannot fill the queue.
        let fits = state.deliveries.len() < INBOX_LEN_MAX
            && state.bytes + message.text.len() <= INBOX_BYTES_MAX;
        if fits {
            state.bytes += message.text.len();
            state.deliveries.push_back(Delivery::Message(message.clone()));
        } else if let Some(Delivery::Gap(lost)) = state.deliveries.back_mut() {
            *lost += 1;
        } else {
            state.deliveries.push_back(Delivery::Gap(1));
        }
        debug_assert!(
            state.deliveries.len() <= INBOX_LEN_MAX + 1,
            "{} deliveries in an inbox",
            state.deliveries.len()
        );
        drop(state);

        self.arrived.notify_one();
        fits
    }

    fn take(&self) -> Option<Delivery> {
        let mut state = self.state.lock();
        let delivery = state.deliveries.pop_front()?;
        if let Delivery::Message(message) = &delivery {
            state.bytes -= message.text.len();
        }
        debug_assert!(
            state.bytes == 0 || !state.deliveries.is_empty(),
            "an empty inbox counts {} bytes",
            state.bytes
        );
        Some(delivery)
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::{MESSAGE_LEN_MAX, Token};

    use super::*;

    fn message(text: &str) -> Arc<InboxMessage> {
        Arc::new(InboxMessage {
            to: Recipient::Name("n".parse().unwrap()),
            token: Token::Cp(1),
            text: text.into(),
        })
    }

    #[tokio::test]
    async fn a_slow_reader_gets_a_gap_for_lost_messages() {
        let (mut inbox, queue) = InboxReader::new();
        for at in 0..INBOX_LEN_MAX + 3 {
            assert_eq!(queue.put(&message(&at.to_string())), at < INBOX_LEN_MAX);
        }
        for at in 0..INBOX_LEN_MAX {
            assert_eq!(inbox.next().await, Delivery::Message(message(&at.to_string())));
        }
        assert!(queue.put(&message("later")));
        assert_eq!(inbox.next().await, Delivery::Gap(3));
        assert_eq!(inbox.next().await, Delivery::Message(message("later")));
    }

    #[tokio::test]
    async fn bytes_are_limited_until_they_are_read() {
        let (mut inbox, queue) = InboxReader::new();
        let large = message(&"x".repeat(MESSAGE_LEN_MAX));
        let fit = INBOX_BYTES_MAX / MESSAGE_LEN_MAX;
        for at in 0..=fit {
            assert_eq!(queue.put(&large), at < fit);
        }
        for _ in 0..fit {
            assert_eq!(inbox.next().await, Delivery::Message(large.clone()));
        }
        assert_eq!(inbox.next().await, Delivery::Gap(1));
        assert!(queue.put(&large));
    }
}

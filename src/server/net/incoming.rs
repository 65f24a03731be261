//! The limit on how many of the connections that peers have opened are read (protocol T7).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quorate_api::NodeId;
use tokio::sync::Notify;

use super::identity::Purpose;

/// Maximum number of short-message connections per purpose that are read concurrently. The limit
/// applies to each member, and to all non-members together.
const SHORT_MESSAGE_CONNECTIONS_MAX: usize = 64;
/// Maximum number of other connections per purpose that are read for all non-members together.
const NON_MEMBER_CONNECTIONS_MAX: usize = 4;

/// Connections in order of arrival, each with the signal that closes it.
type SignalsByArrival = BTreeMap<u64, Weak<Notify>>;

/// The connections that peers have opened. Each may buffer a large incomplete frame, so only a
/// peer's newest connections are read (protocol T7).
///
/// - A member has one connection per purpose, except for short messages. A member that redials has
///   given up its older connection, although this node may never see that connection close.
/// - Non-members share one limit per purpose, because they can claim any number of ids.
#[derive(Default)]
pub(super) struct IncomingConnections {
    next_arrival: AtomicU64,
    /// The connections that are being read, by member and purpose. Non-members share the key
    /// `None`.
    open: Mutex<BTreeMap<(Option<NodeId>, Purpose), SignalsByArrival>>,
}

impl IncomingConnections {
    /// Returns the sequence number of a new connection. It is assigned on arrival, because the
    /// handshake of an abandoned connection may finish after that of a newer one.
    pub(super) fn number_arrival(&self) -> u64 {
        self.next_arrival.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a connection from a member, or from a non-member if `member` is `None`. Returns a
    /// signal that fires when a newer connection replaces this one.
    pub(super) fn add(
        &self,
        arrival: u64,
        member: Option<NodeId>,
        purpose: Purpose,
    ) -> Arc<Notify> {
        let max = match member {
            _ if purpose.has_only_short_messages() => SHORT_MESSAGE_CONNECTIONS_MAX,
            Some(_) => 1,
            None => NON_MEMBER_CONNECTIONS_MAX,
        };
        let replaced = Arc::new(Notify::new());

        // A connection that has closed has dropped its signal, and no longer counts.
        let mut open = self.open.lock().expect("no panic while held");
        let signals = open.entry((member, purpose)).or_default();
        signals.retain(|_, signal| signal.strong_count() > 0);
        signals.insert(arrival, Arc::downgrade(&replaced));

        // The oldest connection may be the one just added, if its handshake was slow.
        if signals.len() > max {
            let oldest = signals.pop_first();
            if let Some(signal) = oldest.and_then(|(_, signal)| signal.upgrade()) {
                signal.notify_one();
            }
        }
        debug_assert!(signals.len() <= max, "{} connections for {purpose:?}", signals.len());

        replaced
    }

    /// Stops reading the connections that a member has opened for a purpose.
    pub(super) fn close(&self, member: NodeId, purpose: Purpose) {
        let key = (Some(member), purpose);
        let signals = self.open.lock().expect("no panic while held").remove(&key);
        for signal in signals.unwrap_or_default().values().filter_map(Weak::upgrade) {
            signal.notify_one();
        }
    }
}

//! Limits the number of established connections that peers have opened to this node (protocol T7).
//!
//! Each connection can hold an incomplete frame of up to 32 MiB, so a peer with many connections
//! could exhaust this node's memory. Beyond a limit, the oldest connection is closed, and not the
//! newest: a peer that redials has given up its older connection, although this node may never see
//! that connection close.
//!
//! The limits apply to each [`Purpose`] separately. Non-members share one limit, because they can
//! claim any number of ids.
//!
//! | purpose                                 | each member | all non-members together |
//! |-----------------------------------------|-------------|--------------------------|
//! | with only short messages, such as votes | 64          | 64                       |
//! | any other, such as log entries          | 1           | 4                        |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quorate_api::NodeId;
use tokio::sync::Notify;

use super::identity::Purpose;

/// Maximum number of connections for a purpose that has only short messages.
const SHORT_MESSAGE_CONNECTIONS_MAX: usize = 64;
/// Maximum number of connections from all non-members together, for any other purpose.
const NON_MEMBER_CONNECTIONS_MAX: usize = 4;

/// The signal that stops each connection's reader, by the connection's arrival number.
type SignalsByArrival = BTreeMap<u64, Weak<Notify>>;

/// The connections that peers have opened.
#[derive(Default)]
pub(super) struct IncomingConnections {
    /// The arrival number of the next connection.
    next_arrival: AtomicU64,
    /// The connections by member and purpose. Non-members share the key `None`.
    open: Mutex<BTreeMap<(Option<NodeId>, Purpose), SignalsByArrival>>,
}

impl IncomingConnections {
    /// Assigns the next arrival number to a connection, before its handshake. Numbering it
    /// afterwards would be wrong, because the handshake of an abandoned connection may finish after
    /// that of a newer one.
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

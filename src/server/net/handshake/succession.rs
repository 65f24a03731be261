//! Decides whether a new incarnation of a peer may replace the known one (protocol T9). An
//! *incarnation* is one lifetime of a node's process, and has a random id.
//!
//! A node that has restarted and a second process on a copy of its data directory look the same in
//! a handshake. They differ only in whether the known incarnation is still running, so this node
//! dials the peer's known address to find out:
//!
//! | at the known address                   | the new incarnation                     |
//! |----------------------------------------|-----------------------------------------|
//! | nothing, or some other process         | may replace the known one               |
//! | the known incarnation                  | is a copy, and is rejected from then on |
//! | a process that accepts, but is silent  | has to try again later                  |

use std::io;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::timeout;

use super::dial::dial;
use crate::net::advice::running_twice;
use crate::net::identity::{NO_ID, Purpose};
use crate::net::shared::{DialError, Shared};

/// The time within which a peer's known incarnation must respond to count as running (protocol T9).
const INCARNATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of rejected copies that are remembered.
const COPIES_MAX: usize = 256;

/// The state of a peer's known incarnation, with the address at which it was looked for.
enum IncarnationState {
    Running(String),
    /// Something accepts connections there without responding, as a paused process does.
    Unresponsive(String),
    Gone,
}

impl Shared {
    /// Checks that the `new` incarnation of a peer may replace the `known` one. Fails with
    /// `Rejected` for a copy, and with `Unreachable` if the known incarnation may be paused.
    pub(in crate::net) async fn check_succession(
        &self,
        peer: NodeId,
        known: u64,
        new: u64,
    ) -> Result<(), DialError> {
        // A copy stays rejected, or it could take over while the original restarts.
        if let Some(reason) = self.rejection_of_copy(new) {
            return Err(DialError::Rejected(reason));
        }

        match self.find_incarnation(peer, known).await {
            IncarnationState::Gone => Ok(()),
            IncarnationState::Running(address) => {
                let reason = running_twice(peer, &address);
                let mut copies = self.rejected_copies.lock().expect("no panic while held");
                copies.push_front((new, reason.clone()));
                copies.truncate(COPIES_MAX);
                Err(DialError::Rejected(reason))
            }
            IncarnationState::Unresponsive(address) => {
                Err(DialError::Unreachable(io::Error::other(format!(
                    "a new process of server {peer} has to wait, because the former one may be \
                     paused: {address} accepts connections, but does not respond. If the server \
                     has moved, stop whatever listens there"
                ))))
            }
        }
    }

    /// Looks for an incarnation of a peer at the peer's known address. After an ordinary restart,
    /// the new incarnation responds there, so the check causes no delay.
    async fn find_incarnation(&self, peer: NodeId, incarnation: u64) -> IncarnationState {
        let address = self.addresses.lock().expect("no panic while held").get(&peer).cloned();
        let Some(address) = address else { return IncarnationState::Gone };

        let connecting = timeout(INCARNATION_TIMEOUT, self.dialer.connect(&address));
        let Ok(Ok(stream)) = connecting.await else { return IncarnationState::Gone };

        // A bootstrap connection skips the check of incarnations. With any other purpose, two nodes
        // that have both restarted would check each other endlessly.
        let handshake = dial(self, NO_ID, &address, stream, Purpose::Bootstrap);
        match timeout(INCARNATION_TIMEOUT, handshake).await {
            Ok(Ok(connection)) if connection.peer_incarnation == incarnation => {
                IncarnationState::Running(address)
            }
            Ok(_) => IncarnationState::Gone,
            Err(_) => IncarnationState::Unresponsive(address),
        }
    }

    /// Returns the message with which an incarnation was rejected as a copy, if it was.
    fn rejection_of_copy(&self, incarnation: u64) -> Option<String> {
        let copies = self.rejected_copies.lock().expect("no panic while held");
        let (_, reason) = copies.iter().find(|(copy, _)| *copy == incarnation)?;
        Some(reason.clone())
    }
}

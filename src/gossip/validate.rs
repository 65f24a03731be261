//! Validates messages from peers like any other input (protocol T2).
//!
//! A peer is authenticated, but it may still be faulty or hostile. For example, if this process has
//! created 5 operations and a peer confirms operation 9, the peer is wrong, and believing it would
//! make this process skip operations 6 to 9 in its pushes.
//!
//! Three things are checked: operation numbers, size limits, and that a page of a state agrees with
//! its own version vector. A message that fails a check is dropped entirely.

use quorate_api::{NodeId, TTL_MS_MAX};

use crate::contacts::PeerContacts;
use crate::crdt::lease_timers::LeaseTimer;
use crate::crdt::operation::Operation;
use crate::crdt::state::MapDelta;
use crate::crdt::version_vector::{CLOSED_INCARNATIONS_MAX, Incarnation, OpId, VersionVector};
use crate::message::{CLAIMS_MAX, Message, OperationsPage, PullPart};
use crate::replica::Replica;

/// No incarnation creates this many operations. The limit keeps the next number from overflowing.
const NUMBER_MAX: u64 = 1 << 62;
/// The maximum size of an operation. A larger one would not fit in a frame together with others.
const OPERATION_BYTES_MAX: usize = 16 << 20;

/// Returns whether a message may be handled: its sender is a known peer, and it [is
/// valid](is_valid). Logs the first invalid message of each peer, and records that it has done so.
pub fn screen_message(
    from: NodeId,
    message: &Message,
    replica: &Replica,
    contacts: &mut PeerContacts,
) -> bool {
    // Keep nothing about unknown nodes, or made-up ids would pile up.
    let Some(peer) = contacts.peers.get_mut(&from) else { return false };
    if is_valid(message, replica.incarnation, replica.own_number()) {
        return true;
    }

    // A peer that keeps sending invalid messages must not flood the log.
    if !peer.has_sent_invalid {
        peer.has_sent_invalid = true;
        tracing::warn!(
            peer = from,
            "dropped an invalid gossip message; further ones from this peer will not be logged"
        );
    }
    false
}

/// Returns whether a correct peer could have sent this message to the incarnation `me`, whose last
/// operation has the number `own_number`.
pub fn is_valid(message: &Message, me: Incarnation, own_number: u64) -> bool {
    let recipient = Recipient { incarnation: me, own_number };
    match message {
        Message::Push { operations } => recipient.accepts_operations(operations),
        Message::Confirmed { last } => recipient.accepts_id(*last),
        Message::Applied { version, .. }
        | Message::Vector { version, .. }
        | Message::Pull { version, part: PullPart::Beginning | PullPart::After(_), .. } => {
            recipient.accepts_vector(version)
        }
        Message::Pull { version, part: PullPart::Since(since), .. } => {
            recipient.accepts_vector(version) && recipient.accepts_vector(since)
        }
        Message::Operations(OperationsPage { version, operations, .. }) => {
            recipient.accepts_vector(version) && recipient.accepts_operations(operations)
        }
        Message::State(page) => {
            recipient.accepts_vector(&page.delta.version) && is_valid_page(&page.delta)
        }
        Message::Reserve { wanted, withdrawn } => wanted.len() + withdrawn.len() <= CLAIMS_MAX,
        // `removed` is a version vector of the grants that the arbiter has removed.
        Message::Reserved { granted, deferred, removed } => {
            granted.len() + deferred.len() <= CLAIMS_MAX && recipient.accepts_vector(removed)
        }
        Message::Unused
        | Message::Ping(_)
        | Message::Pong { .. }
        | Message::AskApplied { .. }
        | Message::Compare { .. } => true,
    }
}

/// The process that receives a message.
struct Recipient {
    incarnation: Incarnation,
    /// The number of the last operation that the process has created.
    own_number: u64,
}

impl Recipient {
    /// Returns whether an operation with this id can exist. Only the recipient issues the numbers
    /// of its own incarnation, so a number that it has not reached is forged.
    fn accepts_id(&self, id: OpId) -> bool {
        let number_max =
            if id.incarnation == self.incarnation { self.own_number } else { NUMBER_MAX };
        id.number <= number_max
    }

    fn accepts_vector(&self, version: &VersionVector) -> bool {
        version.iter().all(|(incarnation, number)| self.accepts_id(OpId { incarnation, number }))
    }

    fn accepts_operations(&self, operations: &[Operation]) -> bool {
        operations
            .iter()
            .all(|operation| self.accepts_id(operation.id()) && is_within_limits(operation))
    }
}

/// Returns whether an operation stays within the limits that every correct node observes.
fn is_within_limits(operation: &Operation) -> bool {
    // This operation publishes a list of incarnations that revisions can omit (protocol A14).
    if let Operation::CloseRuns { incarnations, .. } = operation
        && incarnations.len() > CLOSED_INCARNATIONS_MAX
    {
        return false;
    }

    operation.weight() <= OPERATION_BYTES_MAX
        && operation.timers().iter().all(|timer| has_valid_ttl(timer))
}

fn has_valid_ttl(timer: &LeaseTimer) -> bool {
    timer.ttl_ms <= TTL_MS_MAX
}

/// Returns whether a page of a state agrees with its own version vector, and stays within the
/// limits.
fn is_valid_page(page: &MapDelta) -> bool {
    let is_applied = |id: OpId| page.version.covers(id);

    // The sender has applied the operations that created these grants and timers.
    if !page.fresh.iter().all(|(grant, _)| is_applied(grant.id))
        || !page.timers.iter().all(|timer| is_applied(timer.id))
    {
        return false;
    }

    // The `early_` fields hold what the sender has learnt about a grant or timer ahead of the
    // operation that creates it. The sender therefore cannot have applied that operation.
    if page.early_timers.iter().any(|timer| is_applied(timer.id))
        || page.early_removes.iter().any(|id| is_applied(*id))
        || page.early_unseen.iter().any(|grant| is_applied(grant.id))
    {
        return false;
    }

    // A page must not bring in a timer or a list that would be rejected in an operation.
    page.timers.iter().chain(&page.early_timers).all(|timer| has_valid_ttl(timer))
        && page.closed.iter().all(|(_, list)| list.len() <= CLOSED_INCARNATIONS_MAX)
}

//! Validates messages from peers like any other input (protocol T2). A message that no correct node
//! could have sent is dropped entirely.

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
/// A larger operation would not fit in a frame together with others.
const OPERATION_BYTES_MAX: usize = 16 << 20;

/// Returns whether a known and correct peer could have sent this message. Logs once if not.
pub fn is_plausible(
    from: NodeId,
    message: &Message,
    replica: &Replica,
    contacts: &mut PeerContacts,
) -> bool {
    // Keep nothing about unknown nodes, or made-up ids would pile up.
    let Some(peer) = contacts.peers.get_mut(&from) else { return false };
    let is_possible = is_possible(message, replica.incarnation, replica.own_number());
    if !is_possible && !std::mem::replace(&mut peer.has_sent_invalid, true) {
        tracing::warn!(
            peer = from,
            "dropped an invalid gossip message; further ones from this peer will not be logged"
        );
    }
    is_possible
}

/// Returns whether a correct peer could have sent this message to the incarnation `me`, which has
/// created `last` operations. No peer can know of a later one.
pub fn is_possible(message: &Message, me: Incarnation, last: u64) -> bool {
    let vector = |version: &VersionVector| is_possible_vector(version, me, last);
    let all = |operations: &[Operation]| {
        operations.iter().all(|operation| is_possible_operation(operation, me, last))
    };
    match message {
        Message::Push { operations } => all(operations),
        Message::Confirmed { last: id } => is_possible_id(*id, me, last),
        Message::Applied { version, .. } | Message::Vector { version, .. } => vector(version),
        Message::Pull { version, part: PullPart::Since(since), .. } => {
            vector(version) && vector(since)
        }
        Message::Pull { version, part: PullPart::Beginning | PullPart::After(_), .. } => {
            vector(version)
        }
        Message::Operations(OperationsPage { version, operations, .. }) => {
            vector(version) && all(operations)
        }
        Message::State(page) => is_consistent(&page.delta, me, last),
        Message::Reserve { wanted, withdrawn } => wanted.len() + withdrawn.len() <= CLAIMS_MAX,
        Message::Reserved { granted, deferred, removed } => {
            granted.len() + deferred.len() <= CLAIMS_MAX && vector(removed)
        }
        Message::GreetingOfNextVersion => true,
        Message::Ping(_)
        | Message::Pong { .. }
        | Message::AskApplied { .. }
        | Message::Compare { .. } => true,
    }
}

fn is_possible_id(id: OpId, me: Incarnation, last: u64) -> bool {
    id.number <= if id.incarnation == me { last } else { NUMBER_MAX }
}

fn is_possible_vector(version: &VersionVector, me: Incarnation, last: u64) -> bool {
    version
        .iter()
        .all(|(incarnation, number)| is_possible_id(OpId { incarnation, number }, me, last))
}

fn is_possible_operation(operation: &Operation, me: Incarnation, last: u64) -> bool {
    is_possible_id(operation.id(), me, last)
        && operation.weight() <= OPERATION_BYTES_MAX
        && operation.timers().iter().all(|timer| is_possible_timer(timer))
        && !matches!(operation, Operation::CloseRuns { incarnations, .. }
            if incarnations.len() > CLOSED_INCARNATIONS_MAX)
}

fn is_possible_timer(timer: &LeaseTimer) -> bool {
    timer.ttl_ms <= TTL_MS_MAX
}

/// Returns whether a state's version vector covers its grants and timers, and none of its `early_*`
/// items.
fn is_consistent(delta: &MapDelta, me: Incarnation, last: u64) -> bool {
    let MapDelta { version, fresh, timers, early_timers, .. } = delta;
    is_possible_vector(version, me, last)
        && fresh.iter().all(|(grant, _)| version.covers(grant.id))
        && timers.iter().all(|timer| version.covers(timer.id) && is_possible_timer(timer))
        && early_timers.iter().all(|timer| !version.covers(timer.id) && is_possible_timer(timer))
        && delta
            .closed
            .iter()
            .all(|(_, incarnations)| incarnations.len() <= CLOSED_INCARNATIONS_MAX)
        && delta.early_removes.iter().all(|id| !version.covers(*id))
        && delta.early_unseen.iter().all(|unseen| !version.covers(unseen.id))
}

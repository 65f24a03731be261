//! Cleans up after past incarnations, which are processes that have stopped (protocol A14).
//!
//! Each restart of a node creates a new incarnation, and the previous one leaves two things behind:
//!
//! - **Changes that wait for a lost operation.** A removal can overtake the grant that it removes,
//!   and is then kept until the grant arrives. If the grant was lost with its process, the removal
//!   would wait forever. [`IncarnationCloser`] makes sure that no member has the operation, and
//!   then *closes* the incarnation: it discards whatever waits for the incarnation's operations.
//! - **An element in every version vector.** Clients get version vectors as revisions in HTTP
//!   headers, which must stay short. [`shorten_revision`] therefore publishes the whole vector in
//!   an operation. Later revisions name only the incarnations that differ from that baseline.
//!
//! The two jobs are independent. In particular, `Operation::CloseRuns` and `ReplicatedMap::closed`
//! belong to the baseline, despite their names.

use std::collections::BTreeSet;

use crate::clock::Now;
use crate::contacts::PeerContacts;
use crate::crdt::operation::Operation;
use crate::crdt::version_vector::{CLOSED_INCARNATIONS_MAX, OpId, VersionVector};
use crate::replica::Replica;
use crate::round::Round;

/// The time allowed for the last messages of a stopped incarnation to arrive.
const CLOSE_AFTER_MS: u64 = 10_000;
/// Maximum number by which a revision's incarnations may outnumber the cluster's members.
const REVISION_EXCESS_MAX: usize = 8;

/// The task that stops waiting for the lost operations of past incarnations.
///
/// It runs a [`Round`], an exchange of version vectors after which this node has all operations
/// that its peers had. An operation that is still missing then exists on no member.
#[derive(Debug, Default)]
pub struct IncarnationCloser {
    /// `None` while no round is running.
    closing: Option<ClosingIncarnations>,
}

/// Incarnations that have stopped permanently, and are closed once the round is complete.
#[derive(Debug)]
struct ClosingIncarnations {
    round: Round,
    /// The incarnations, each with its last operation that this node had when the round began.
    ended: VersionVector,
    /// The missing operations of stopped incarnations that this node was waiting for at that time.
    awaited: BTreeSet<OpId>,
}

impl IncarnationCloser {
    /// Starts or continues a round, and closes the incarnations once the round is complete.
    pub fn advance(&mut self, replica: &mut Replica, contacts: &PeerContacts, now: Now) {
        // An absent member may have operations that no other node has.
        if !contacts.are_all_alive() {
            self.closing = None;
            return;
        }

        // The round starts over if another incarnation has ended, or a late operation has arrived.
        let version = &replica.map.version;
        let ended: VersionVector =
            version.iter().filter(|(incarnation, _)| contacts.has_ended(*incarnation)).collect();
        let closing = match &mut self.closing {
            Some(closing) if closing.ended == ended => closing,
            _ => {
                self.closing = ClosingIncarnations::start(ended, replica, contacts, now);
                return;
            }
        };

        let is_complete = closing.round.poll_complete(version, contacts, now);
        if !is_complete {
            return;
        }

        // No member has the awaited operations, so whatever waits for them would wait forever.
        for id in &closing.awaited {
            if contacts.has_ended(id.incarnation) {
                replica.stop_waiting(*id);
            }
        }
        self.closing = None;
    }

    /// Returns whether the peers must be asked for their version vectors. A round ignores those
    /// that arrive in its first [`CLOSE_AFTER_MS`].
    pub fn needs_reports(&self, now: Now) -> bool {
        self.closing.as_ref().is_some_and(|closing| closing.round.from_ms <= now.ms)
    }
}

impl ClosingIncarnations {
    /// Starts a round, unless this node awaits no operation of a stopped incarnation.
    fn start(
        ended: VersionVector,
        replica: &Replica,
        contacts: &PeerContacts,
        now: Now,
    ) -> Option<Self> {
        let awaited: BTreeSet<_> =
            replica.awaited().filter(|id| contacts.has_ended(id.incarnation)).collect();
        if awaited.is_empty() {
            return None;
        }

        let round = Round::new(&replica.map.version, now.ms + CLOSE_AFTER_MS);
        Some(Self { round, ended, awaited })
    }
}

/// Publishes this node's version vector as the new baseline if revisions have become long. This
/// must not wait until incarnations are closed, which a member in a crash loop can prevent.
pub fn shorten_revision(replica: &mut Replica, contacts: &PeerContacts, now: Now) {
    // One baseline is enough, so the other nodes act only if the one with the lowest id has not.
    let excess_max =
        if contacts.is_lowest_in_reach() { REVISION_EXCESS_MAX } else { 2 * REVISION_EXCESS_MAX };
    let version = &replica.map.version;
    if version.revision_len(&replica.map.closed) <= contacts.cluster_size() + excess_max {
        return;
    }

    // A baseline from an incomplete vector would lengthen the revisions of the other nodes.
    if contacts.is_catching_up() || version.len() > CLOSED_INCARNATIONS_MAX {
        return;
    }

    let incarnations = version.clone().into();
    let stamp = replica.next_stamp(now);
    replica.commit(Operation::CloseRuns { stamp, incarnations });
}

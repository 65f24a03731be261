//! Garbage collection of entries whose lease has ended on all nodes (protocol A3), and of state
//! left behind by past incarnations (protocol A14).
//!
//! Both wait for a [`Round`], after which no relevant operation can still be in flight.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use quorate_api::LeaseId;

use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::operation::{Operation, RemoveReason};
use crate::crdt::version_vector::{CLOSED_INCARNATIONS_MAX, OpId, VersionVector};
use crate::effects::{Effect, Effects};
use crate::message::SideId;
use crate::replica::{REMOVE_LEN_MAX, Replica};
use crate::round::Round;

/// The interval at which this node looks for garbage and asks its peers what they have applied.
const PERIOD_MS: u64 = 500;
/// Maximum number of leases examined for one round.
const LEASES_MAX: usize = 10_000;
/// Maximum number of entries examined in one step. Entries that other nodes must remove count too,
/// but they soon disappear, so they cannot block the scan for long.
const SCAN_LEN_MAX: usize = 20_000;
/// The time allowed for the last messages of a stopped incarnation to arrive.
const CLOSE_AFTER_MS: u64 = 10_000;
/// A revision is shortened when it has this many more incarnations than the cluster has members.
const REVISION_EXCESS_MAX: usize = 8;

/// The progress of this node's garbage collection.
///
/// Invariants:
/// - Entries are removed only after a round that began when their lease had no timer. Otherwise a
///   new timer could still be in flight, and a live lease would lose its entries.
/// - A round for leases is abandoned when `side` changes, because a member that was down may have
///   learnt of the leases.
/// - Incarnations are closed only while all members are alive, because any member may have the only
///   copy of an operation.
/// - No round runs without work, because peers are asked for their vectors while one runs.
#[derive(Debug, Default)]
pub struct GarbageCollector {
    /// When this node next looks for garbage.
    next_ms: u64,
    leases: Option<OrphanedLeases>,
    /// The next round begins after this lease.
    last_lease: Option<LeaseId>,
    incarnations: Option<ClosingIncarnations>,
    /// Set while a member is down and all reachable nodes agree on who is reachable.
    side: Option<AgreedSide>,
}

/// Leases without a timer, whose entries are removed once the round is complete.
#[derive(Debug)]
struct OrphanedLeases {
    round: Round,
    ids: Vec<LeaseId>,
}

/// This node's side of a partition, as all nodes on that side report it.
#[derive(Debug)]
struct AgreedSide {
    reports: Vec<SideId>,
    /// This incarnation's last operation number when the reports first agreed. No later operation
    /// can have reached the members that are down.
    last_shared: u64,
}

/// Incarnations that have stopped permanently, and are closed once the round is complete.
#[derive(Debug)]
struct ClosingIncarnations {
    round: Round,
    ended: VersionVector,
    /// Operations of the `ended` incarnations that this node is still waiting for.
    awaited: BTreeSet<OpId>,
}

impl ClosingIncarnations {
    /// Starts a round for these incarnations, unless this node awaits none of their operations.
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

impl GarbageCollector {
    /// Removes a batch of the garbage whose round is complete, and periodically looks for more.
    pub fn tick(
        &mut self,
        replica: &mut Replica,
        contacts: &PeerContacts,
        now: Now,
        effects: &mut Effects,
    ) {
        remove_disowned(replica, now);

        // While a member is down, no lease is collected until the reachable nodes agree on a side.
        let lacks_reports = !self.update_side(replica, contacts);
        if let Some(leases) = &mut self.leases
            && leases.round.is_complete(&replica.map.version, contacts, now)
        {
            self.remove_entries(replica, contacts, now, effects);
        }

        if now.ms < self.next_ms {
            return;
        }
        self.next_ms = now.ms + PERIOD_MS;

        if self.leases.is_none() && !lacks_reports {
            self.find_leases(replica, contacts, now);
        }
        self.close_incarnations(replica, contacts, now);
        shorten_revision(replica, contacts, now);

        // Both the rounds and the agreement on a side need reports, which peers send on request.
        let is_closing =
            self.incarnations.as_ref().is_some_and(|closing| closing.round.from_ms <= now.ms);
        if lacks_reports || self.leases.is_some() || is_closing {
            contacts.ask_applied(None, effects);
        }
    }

    /// Brings `side` up to date, and abandons the round for leases if the side has changed. Returns
    /// false if a member is down and the reachable nodes do not agree on a side.
    fn update_side(&mut self, replica: &Replica, contacts: &PeerContacts) -> bool {
        let is_member_down = contacts.count(Liveness::Down) > 0;
        let reports = if is_member_down { contacts.reported_sides() } else { None };
        let lacks_reports = is_member_down && reports.is_none();

        let has_changed = reports.as_ref() != self.side.as_ref().map(|side| &side.reports);
        if lacks_reports || has_changed {
            let last_shared = replica.own_number();
            self.side = reports.map(|reports| AgreedSide { reports, last_shared });
            self.leases = None;
        }
        !lacks_reports
    }

    /// Starts a round for the next batch of collectable leases. A lease is collectable if it has no
    /// timer, no unreachable member can know of it, and this node must remove some of its entries.
    fn find_leases(&mut self, replica: &Replica, contacts: &PeerContacts, now: Now) {
        debug_assert!(
            self.side.is_some() || contacts.count(Liveness::Down) == 0,
            "collecting without a side while the peers are {:?}",
            contacts.states()
        );

        // Continue after the previous batch, so that leases that cannot be collected yet do not
        // block the others. A short batch is the last one, and the scan then starts over.
        let grants = &replica.map.grants;
        let start = self.last_lease.take().map_or(Unbounded, Excluded);
        let batch: Vec<_> = grants.orphaned().range((start, Unbounded)).take(LEASES_MAX).collect();
        self.last_lease = batch.get(LEASES_MAX - 1).map(|(lease, _)| LeaseId::clone(lease));

        let mut ids = batch
            .into_iter()
            .filter(|(_, origin)| !self.may_be_known_elsewhere(**origin, replica))
            .flat_map(|(lease, _)| grants.bound_to(lease).map(move |grant| (lease, grant)))
            .take(SCAN_LEN_MAX)
            .filter(|(_, grant)| is_mine_to_remove(*grant, replica, contacts))
            .map(|(lease, _)| lease.clone())
            .collect::<Vec<_>>();
        ids.dedup();

        if !ids.is_empty() {
            let round = Round::new(&replica.map.version, now.ms);
            self.leases = Some(OrphanedLeases { round, ids });
        }
    }

    /// Returns whether a member that is down may know of a lease, and so may be keeping it alive.
    /// `origin` is the operation that created the lease, if that is known.
    fn may_be_known_elsewhere(&self, origin: Option<OpId>, replica: &Replica) -> bool {
        let Some(side) = &self.side else { return false };
        let Some(origin) = origin else { return true };
        origin.incarnation != replica.incarnation || origin.number <= side.last_shared
    }

    /// Removes some entries of the leases whose round is complete.
    fn remove_entries(
        &mut self,
        replica: &mut Replica,
        contacts: &PeerContacts,
        now: Now,
        effects: &mut Effects,
    ) {
        let Some(OrphanedLeases { ids: leases, .. }) = &mut self.leases else { return };
        let batch_len = leases.len().min(REMOVE_LEN_MAX);

        // A lease for which a timer arrived during the round is no longer an orphan.
        let grants = &replica.map.grants;
        let garbage = leases[..batch_len]
            .iter()
            .filter(|lease| grants.orphaned().contains_key(*lease))
            .flat_map(|lease| grants.bound_to(lease))
            .take(SCAN_LEN_MAX)
            .filter(|grant| is_mine_to_remove(*grant, replica, contacts))
            .take(REMOVE_LEN_MAX)
            .collect::<Vec<_>>();
        replica.remove_all(&garbage, &RemoveReason::LeaseEnded, now);

        // After a full operation, the same leases may have more entries.
        if garbage.len() < REMOVE_LEN_MAX {
            leases.drain(..batch_len);
        }
        if leases.is_empty() {
            self.leases = None;
        } else {
            effects.push(Effect::Unfinished);
        }
    }

    /// Closes past incarnations once every member has the same operations from them, which means
    /// that no more can arrive.
    fn close_incarnations(&mut self, replica: &mut Replica, contacts: &PeerContacts, now: Now) {
        // An absent member may have operations that no other node has.
        if !contacts.are_all_alive() {
            self.incarnations = None;
            return;
        }

        // The round starts over if another incarnation has ended, or a late operation has arrived.
        let version = &replica.map.version;
        let ended: VersionVector =
            version.iter().filter(|(incarnation, _)| contacts.has_ended(*incarnation)).collect();
        if self.incarnations.as_ref().is_none_or(|closing| closing.ended != ended) {
            self.incarnations = ClosingIncarnations::start(ended, replica, contacts, now);
            return;
        }

        // No member has the awaited operations, so whatever waits for them would wait forever.
        let complete =
            self.incarnations.take_if(|closing| closing.round.is_complete(version, contacts, now));
        let Some(closed) = complete else { return };
        for id in closed.awaited {
            if contacts.has_ended(id.incarnation) {
                replica.stop_waiting(id);
            }
        }
    }
}

/// Removes a batch of the grants whose lease id has passed to another credential. That needs no
/// round, because their holder can no longer keep them alive here.
fn remove_disowned(replica: &mut Replica, now: Now) {
    let map = &mut replica.map;
    let mut batch = map.disowned.split_off(map.disowned.len().saturating_sub(REMOVE_LEN_MAX));
    batch.retain(|id| map.grants.get(*id).is_some());
    replica.remove_all(&batch, &RemoveReason::LeaseEnded, now);
}

/// Publishes the whole version vector as a list if revisions have become long. This must not wait
/// until incarnations are closed, which never happens while a member is in a crash loop.
fn shorten_revision(replica: &mut Replica, contacts: &PeerContacts, now: Now) {
    // One list is enough, so the other nodes act only if the lowest one has not.
    let excess_max = REVISION_EXCESS_MAX * if contacts.is_lowest_in_reach() { 1 } else { 2 };
    let version = &replica.map.version;
    if version.revision_len(&replica.map.closed) <= contacts.cluster_size() + excess_max {
        return;
    }

    // A list from an incomplete vector would lengthen the revisions of the other nodes.
    if contacts.is_catching_up() || version.len() > CLOSED_INCARNATIONS_MAX {
        return;
    }

    let incarnations = version.clone().into();
    let stamp = replica.next_stamp(now);
    replica.commit(Operation::CloseRuns { stamp, incarnations });
}

/// Returns whether this node must remove a grant whose lease has ended. Normally that is the job of
/// the grant's home (the node that created it), or of the lowest node id if the home was removed.
/// While a member is down, each node collects only leases that it created, and removes all of their
/// grants.
fn is_mine_to_remove(grant: OpId, replica: &Replica, contacts: &PeerContacts) -> bool {
    let home = grant.incarnation.node;
    home == replica.incarnation.node
        || contacts.count(Liveness::Down) > 0
        || (contacts.liveness(home) == Liveness::Down && contacts.is_lowest_in_reach())
}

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

#[derive(Debug, Default)]
pub struct GarbageCollector {
    next_ms: u64,
    /// Leases without a timer.
    leases: Option<(Round, Vec<LeaseId>)>,
    /// The next round begins after this lease.
    last_lease: Option<LeaseId>,
    incarnations: Option<ClosingIncarnations>,
    /// Set while a member is down and all reachable nodes agree on who is reachable. Holds their
    /// reports, and this incarnation's last operation number when they first agreed. No later
    /// operation can have reached the members that are down.
    side: Option<(Vec<SideId>, u64)>,
}

#[derive(Debug)]
struct ClosingIncarnations {
    round: Round,
    ended: VersionVector,
    /// Operations of the `ended` incarnations that this node is still waiting for.
    awaited: BTreeSet<OpId>,
}

impl GarbageCollector {
    pub fn tick(
        &mut self,
        replica: &mut Replica,
        contacts: &PeerContacts,
        now: Now,
        effects: &mut Effects,
    ) {
        remove_disowned(replica, now);

        let is_whole = contacts.count(Liveness::Down) == 0;
        let side = if is_whole { None } else { contacts.reported_sides() };
        let lacks_reports = !is_whole && side.is_none();
        if lacks_reports || side.as_ref() != self.side.as_ref().map(|(side, _)| side) {
            self.side = side.map(|side| (side, replica.own_number()));
            self.leases = None;
        }
        if self
            .leases
            .as_mut()
            .is_some_and(|(round, _)| round.is_complete(&replica.map.version, contacts, now))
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
        let is_closing = self
            .incarnations
            .as_ref()
            .is_some_and(|incarnations| incarnations.round.from_ms <= now.ms);
        if lacks_reports || self.leases.is_some() || is_closing {
            contacts.ask_applied(None, effects);
        }
    }

    /// Starts a round for the next batch of collectable leases. A lease is collectable if it has no
    /// timer, no unreachable member can know of it, and this node must remove some of its entries.
    fn find_leases(&mut self, replica: &Replica, contacts: &PeerContacts, now: Now) {
        let is_after = |origin: OpId, last: u64| {
            origin.incarnation == replica.incarnation && origin.number > last
        };
        let start = self.last_lease.take().map_or(Unbounded, Excluded);
        let next = replica
            .map
            .grants
            .orphaned()
            .range((start, Unbounded))
            .take(LEASES_MAX)
            .collect::<Vec<_>>();
        self.last_lease = next.get(LEASES_MAX - 1).map(|(lease, _)| LeaseId::clone(lease));
        let leases = next.into_iter().filter(|(_, origin)| {
            self.side
                .as_ref()
                .is_none_or(|(_, last)| origin.is_some_and(|origin| is_after(origin, *last)))
        });
        let bound = leases
            .flat_map(|(lease, _)| replica.map.grants.bound_to(lease).map(move |id| (lease, id)));
        let mine = bound.take(SCAN_LEN_MAX).filter(|(_, id)| removes(*id, replica, contacts));
        let mut leases = mine.map(|(lease, _)| lease.clone()).collect::<Vec<_>>();
        leases.dedup();
        self.leases =
            (!leases.is_empty()).then(|| (Round::new(&replica.map.version, now.ms), leases));
    }

    /// Removes some entries of the leases whose round is complete.
    fn remove_entries(
        &mut self,
        replica: &mut Replica,
        contacts: &PeerContacts,
        now: Now,
        effects: &mut Effects,
    ) {
        let Some((_, leases)) = &mut self.leases else { return };
        let grants = &replica.map.grants;
        let len = leases.len().min(REMOVE_LEN_MAX);
        let ended = leases[..len].iter().filter(|lease| grants.orphaned().contains_key(*lease));
        let bound = ended.flat_map(|lease| grants.bound_to(lease)).take(SCAN_LEN_MAX);
        let mine = bound.filter(|id| removes(*id, replica, contacts));
        let mine = mine.take(REMOVE_LEN_MAX).collect::<Vec<_>>();
        replica.remove_all(&mine, &RemoveReason::LeaseEnded, now);
        if mine.len() < REMOVE_LEN_MAX {
            leases.drain(..len);
        }
        match leases.is_empty() {
            true => self.leases = None,
            false => effects.push(Effect::Unfinished),
        }
    }

    /// Closes past incarnations once every member has the same operations from them, which means
    /// that no more can arrive.
    fn close_incarnations(&mut self, replica: &mut Replica, contacts: &PeerContacts, now: Now) {
        if !contacts.are_all_alive() {
            self.incarnations = None;
            return;
        }
        let ended = replica
            .map
            .version
            .iter()
            .filter(|(incarnation, _)| contacts.has_ended(*incarnation))
            .collect::<VersionVector>();
        if let Some(ClosingIncarnations { awaited, .. }) =
            self.incarnations.take_if(|incarnations| {
                incarnations.ended == ended
                    && incarnations.round.is_complete(&replica.map.version, contacts, now)
            })
        {
            awaited
                .into_iter()
                .filter(|id| contacts.has_ended(id.incarnation))
                .for_each(|id| replica.stop_waiting(id));
        } else if self.incarnations.as_ref().is_none_or(|incarnations| incarnations.ended != ended)
        {
            let awaited = replica
                .awaited()
                .filter(|id| contacts.has_ended(id.incarnation))
                .collect::<BTreeSet<_>>();
            let has_work = !awaited.is_empty();
            let round = Round::new(&replica.map.version, now.ms + CLOSE_AFTER_MS);
            self.incarnations = has_work.then_some(ClosingIncarnations { round, ended, awaited });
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
    let is_long = version.revision_len(&replica.map.closed) > contacts.cluster_size() + excess_max;
    // A list from an incomplete vector would lengthen the revisions of the other nodes.
    if is_long && !contacts.is_catching_up() && version.len() <= CLOSED_INCARNATIONS_MAX {
        let incarnations = version.clone().into();
        let stamp = replica.next_stamp(now);
        replica.commit(Operation::CloseRuns { stamp, incarnations });
    }
}

/// Returns whether this node must remove a grant whose lease has ended. Normally that is the job of
/// the grant's home (the node that created it), or of the lowest node id if the home was removed.
/// While a member is down, each node collects only leases that it created, and removes all of their
/// grants.
fn removes(grant: OpId, replica: &Replica, contacts: &PeerContacts) -> bool {
    let home = grant.incarnation.node;
    home == replica.incarnation.node
        || contacts.count(Liveness::Down) > 0
        || (contacts.liveness(home) == Liveness::Down && contacts.is_lowest_in_reach())
}

//! Garbage collection: of entries whose lease has ended everywhere (protocol A3), and of what is
//! left of ended processes (protocol A14).
//!
//! Both wait for a [`Round`], after which nothing that matters can still be on its way.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use quorate_api::{LeaseId, NodeId};

use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::operation::{Operation, RemoveReason};
use crate::crdt::version_vector::{CLOSED_RUNS_MAX, OpId, VersionVector};
use crate::effects::{Effect, Effects};
use crate::message::SideId;
use crate::replica::{REMOVE_LEN_MAX, Replica};

/// How often garbage is looked for, and peers are asked what they have applied.
const PERIOD_MS: u64 = 500;
/// Leases that are looked at for one round, at most.
const LEASES_MAX: usize = 10_000;
/// Entries that one step looks at, at most. Those of other homes make way as these remove them.
const LOOK_LEN_MAX: usize = 20_000;
/// The last messages of an ended process have this long to arrive.
const CLOSE_AFTER_MS: u64 = 10_000;
/// Fewer newly closed runs are not worth a new list of all.
const CLOSE_LEN_MIN: usize = 8;

#[derive(Debug, Default)]
pub struct GarbageCollector {
    next_ms: u64,
    /// Leases without a timer.
    leases: Option<(Round, Vec<LeaseId>)>,
    /// The next round begins after this lease.
    last_lease: Option<LeaseId>,
    runs: Option<ClosingRuns>,
    /// While a member is down: what the nodes in reach report of their side, and this process's
    /// last operation before they all did. Its later operations have not left the side.
    side: Option<(Vec<SideId>, u64)>,
}

#[derive(Debug)]
struct ClosingRuns {
    round: Round,
    ended: VersionVector,
    /// Operations of these runs that this node waits for.
    awaited: BTreeSet<OpId>,
}

/// Waits until each peer in reach has applied what this node had, and this node has applied what
/// each of them had by then.
#[derive(Debug)]
struct Round {
    /// Earlier reports do not count.
    from_ms: u64,
    mark: VersionVector,
    had: BTreeMap<NodeId, VersionVector>,
}

impl Round {
    fn new(replica: &Replica, from_ms: u64) -> Self {
        Self { from_ms, mark: replica.map.version.clone(), had: BTreeMap::new() }
    }

    fn is_complete(&mut self, replica: &Replica, contacts: &PeerContacts, now: Now) -> bool {
        let mut is_complete = now.ms >= self.from_ms;
        for node in contacts.peers_in_reach() {
            let report =
                contacts.peers[&node].report.as_ref().filter(|report| report.at_ms >= self.from_ms);
            if let Some(report) = report.filter(|report| report.version.covers_all(&self.mark)) {
                self.had.entry(node).or_insert_with(|| report.version.clone());
            }
            is_complete &=
                self.had.get(&node).is_some_and(|had| replica.map.version.covers_all(had));
        }
        is_complete
    }
}

impl GarbageCollector {
    pub fn tick(
        &mut self,
        replica: &mut Replica,
        contacts: &PeerContacts,
        now: Now,
        effects: &mut Effects,
    ) {
        let is_whole = contacts.count(Liveness::Down) == 0;
        let side = if is_whole { None } else { contacts.reported_sides() };
        let lacks_reports = !is_whole && side.is_none();
        if lacks_reports || side.as_ref() != self.side.as_ref().map(|(side, _)| side) {
            self.side = side.map(|side| (side, replica.own_number()));
            self.leases = None;
        }
        if self.leases.as_mut().is_some_and(|(round, _)| round.is_complete(replica, contacts, now))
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
        self.close_runs(replica, contacts, now);
        let is_closing = self.runs.as_ref().is_some_and(|runs| runs.round.from_ms <= now.ms);
        if lacks_reports || self.leases.is_some() || is_closing {
            contacts.ask_applied(None, effects);
        }
    }

    /// Begins a round for the next leases without a timer that no absent member can know of,
    /// if this node has to remove some of their entries.
    fn find_leases(&mut self, replica: &Replica, contacts: &PeerContacts, now: Now) {
        let is_after = |origin: OpId, last: u64| origin.run == replica.run && origin.number > last;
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
        let mine = bound.take(LOOK_LEN_MAX).filter(|(_, id)| removes(*id, replica, contacts));
        let mut leases = mine.map(|(lease, _)| lease.clone()).collect::<Vec<_>>();
        leases.dedup();
        self.leases = (!leases.is_empty()).then(|| (Round::new(replica, now.ms), leases));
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
        let bound = ended.flat_map(|lease| grants.bound_to(lease)).take(LOOK_LEN_MAX);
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

    /// Closes the ended runs of which every member has the same: nothing more of them will come.
    fn close_runs(&mut self, replica: &mut Replica, contacts: &PeerContacts, now: Now) {
        if !contacts.are_all_alive() {
            self.runs = None;
            return;
        }
        let ended = replica
            .map
            .version
            .iter()
            .filter(|(run, _)| contacts.has_ended(*run))
            .collect::<VersionVector>();
        let listed = replica.map.closed.last_in(&replica.map.version).map_or(0, VersionVector::len);
        let needs_list = contacts.is_lowest_in_reach()
            && (listed + CLOSE_LEN_MIN..=CLOSED_RUNS_MAX).contains(&ended.len());
        if let Some(ClosingRuns { awaited, .. }) = self
            .runs
            .take_if(|runs| runs.ended == ended && runs.round.is_complete(replica, contacts, now))
        {
            awaited
                .into_iter()
                .filter(|id| contacts.has_ended(id.run))
                .for_each(|id| replica.stop_waiting(id));
            if needs_list {
                let stamp = replica.next_stamp(now);
                replica.commit(Operation::CloseRuns { stamp, runs: ended.into() });
            }
        } else if self.runs.as_ref().is_none_or(|runs| runs.ended != ended) {
            let awaited =
                replica.awaited().filter(|id| contacts.has_ended(id.run)).collect::<BTreeSet<_>>();
            let has_work = needs_list || !awaited.is_empty();
            let round = Round::new(replica, now.ms + CLOSE_AFTER_MS);
            self.runs = has_work.then_some(ClosingRuns { round, ended, awaited });
        }
    }
}

/// Returns whether this node removes a grant whose lease has ended: its home does, or the lowest
/// node for a home that was removed. While a member is down, only the node that created a lease
/// knows that its entries may go.
fn removes(grant: OpId, replica: &Replica, contacts: &PeerContacts) -> bool {
    let home = grant.run.node;
    home == replica.run.node
        || contacts.count(Liveness::Down) > 0
        || (contacts.liveness(home) == Liveness::Down && contacts.is_lowest_in_reach())
}

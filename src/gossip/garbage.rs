//! Removes the grants of leases that have ended on all nodes (protocol A3).
//!
//! Each node that receives keep-alives for a lease runs a timer for it. When the last known timer
//! ends, the lease is an *orphan*: its grants are invisible, but still take memory. They cannot be
//! removed immediately, because another node may have a timer that this node does not know of:
//!
//! - The news of that timer may be in flight. The collector therefore waits for a [`Round`], an
//!   exchange of version vectors after which it has all operations that its reachable peers had.
//! - The timer may run on a member that is down, but is only partitioned. While a member is down,
//!   the collector therefore takes only leases that the member cannot have heard of.
//!
//! For example, node 1 creates the lease `old`, and then node 3 is partitioned. Nodes 1 and 2
//! report to each other that they reach only each other, and so agree on their *side* of the
//! partition. Node 1 then creates the lease `new`, and later both leases expire there. The grants
//! of `old` stay, because its holder may be renewing it at node 3. The grants of `new` are removed.
//!
//! [`GarbageCollector::tick`] also removes the grants of a lease whose id has passed to another
//! credential, and runs the two jobs of `past_incarnations.rs`.

use std::ops::Bound::{Excluded, Unbounded};

use quorate_api::LeaseId;

use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::operation::RemoveReason;
use crate::crdt::version_vector::OpId;
use crate::effects::{Effect, Effects};
use crate::message::SideId;
use crate::past_incarnations::{IncarnationCloser, shorten_revision};
use crate::replica::{REMOVE_LEN_MAX, Replica};
use crate::round::Round;

/// The interval at which this node looks for garbage and asks its peers what they have applied.
const PERIOD_MS: u64 = 500;
/// Maximum number of leases examined for one round.
const LEASES_MAX: usize = 10_000;
/// Maximum number of grants examined in one scan. Grants that other nodes must remove count too,
/// but they soon disappear, so they cannot block the scan for long.
const SCAN_LEN_MAX: usize = 20_000;

/// The progress of this node's garbage collection.
///
/// Invariants:
/// - An orphan's grants are removed only after a round that began when the lease had no timer.
///   Otherwise a new timer could still be in flight, and a live lease would lose its entries.
/// - That round is abandoned when `side` changes, because a member that was down may have learnt of
///   the leases.
/// - No round starts without work, because peers are asked for reports while one runs.
#[derive(Debug, Default)]
pub struct GarbageCollector {
    /// The time at which this node next looks for garbage.
    next_search_ms: u64,
    /// The leases that are being collected, if any.
    orphans: Option<OrphanedLeases>,
    /// The last lease of the previous search, after which the next search continues.
    last_examined: Option<LeaseId>,
    incarnations: IncarnationCloser,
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
    /// The side as each reachable node sees it. A node's report changes when it has contact with a
    /// member that was down.
    reports: Vec<SideId>,
    /// The number of this process's last operation when the reports first agreed. No later
    /// operation can have reached the members that are down.
    last_shared: u64,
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

        self.update_side(replica, contacts);
        if let Some(orphans) = &mut self.orphans {
            let is_complete = orphans.round.poll_complete(&replica.map.version, contacts, now);
            if is_complete {
                self.remove_orphaned_grants(replica, contacts, now, effects);
            }
        }

        if now.ms < self.next_search_ms {
            return;
        }
        self.next_search_ms = now.ms + PERIOD_MS;

        // While a member is down, only an agreed side can show which leases it does not know.
        let awaits_side = contacts.count(Liveness::Down) > 0 && self.side.is_none();
        if self.orphans.is_none() && !awaits_side {
            self.find_orphans(replica, contacts, now);
        }

        self.incarnations.advance(replica, contacts, now);
        shorten_revision(replica, contacts, now);

        // Both the rounds and the agreement on a side need reports, which peers send on request.
        if awaits_side || self.orphans.is_some() || self.incarnations.needs_reports(now) {
            contacts.ask_applied(None, effects);
        }
    }

    /// Brings `side` up to date with the peers' reports. The round for orphans is abandoned
    /// whenever a member that is down may have learnt of them.
    fn update_side(&mut self, replica: &Replica, contacts: &PeerContacts) {
        let is_member_down = contacts.count(Liveness::Down) > 0;
        let reports = if is_member_down { contacts.reported_sides() } else { None };

        // If the nodes disagree, one of them may still be talking to the member that is down here.
        let lacks_agreement = is_member_down && reports.is_none();
        let has_changed = reports.as_ref() != self.side.as_ref().map(|side| &side.reports);
        if lacks_agreement || has_changed {
            let last_shared = replica.own_number();
            self.side = reports.map(|reports| AgreedSide { reports, last_shared });
            self.orphans = None;
        }
    }

    /// Starts a round for the next batch of collectable leases. A lease is collectable if it has no
    /// timer, no member that is down can know of it, and this node must remove some of its grants.
    fn find_orphans(&mut self, replica: &Replica, contacts: &PeerContacts, now: Now) {
        debug_assert!(
            self.side.is_some() || contacts.count(Liveness::Down) == 0,
            "collecting without a side while the peers are {:?}",
            contacts.states()
        );

        // Continue after the previous batch, so that leases that cannot be collected yet do not
        // block the others. A short batch is the last one, and the scan then starts over.
        let grants = &replica.map.grants;
        let start = self.last_examined.take().map_or(Unbounded, Excluded);
        let batch: Vec<_> = grants.orphaned().range((start, Unbounded)).take(LEASES_MAX).collect();
        if batch.len() == LEASES_MAX {
            self.last_examined = batch.last().map(|(lease, _)| LeaseId::clone(lease));
        }

        let collectable_grants = batch
            .into_iter()
            .filter(|(_, origin)| !self.may_be_known_elsewhere(**origin, replica))
            .flat_map(|(lease, _)| grants.bound_to(lease).map(move |grant| (lease, grant)));

        // The limit also counts the grants that other nodes must remove, to keep the step short.
        let mut ids = Vec::new();
        for (lease, grant) in collectable_grants.take(SCAN_LEN_MAX) {
            if is_mine_to_remove(grant, replica, contacts) && ids.last() != Some(lease) {
                ids.push(lease.clone());
            }
        }

        if !ids.is_empty() {
            let round = Round::new(&replica.map.version, now.ms);
            self.orphans = Some(OrphanedLeases { round, ids });
        }
    }

    /// Returns whether a member that is down may know of a lease, and so may be keeping it alive.
    /// `origin` is the operation that created the lease, if that is known.
    fn may_be_known_elsewhere(&self, origin: Option<OpId>, replica: &Replica) -> bool {
        // Orphans are collected without a side only while no member is down.
        let Some(side) = &self.side else { return false };
        let Some(origin) = origin else { return true };

        // A lease that this process created after the side was agreed has never left the side. For
        // another process's lease, this node cannot tell whether it was created before or after.
        let is_own = origin.incarnation == replica.incarnation;
        let has_stayed_on_side = is_own && origin.number > side.last_shared;
        !has_stayed_on_side
    }

    /// Removes as many grants as fit into one operation, from the leases whose round is complete.
    fn remove_orphaned_grants(
        &mut self,
        replica: &mut Replica,
        contacts: &PeerContacts,
        now: Now,
        effects: &mut Effects,
    ) {
        let Some(OrphanedLeases { ids: leases, .. }) = &mut self.orphans else { return };
        let batch_len = leases.len().min(REMOVE_LEN_MAX);

        // A lease for which a timer arrived during the round is no longer an orphan.
        let grants = &replica.map.grants;
        let examined = leases[..batch_len]
            .iter()
            .filter(|lease| grants.orphaned().contains_key(*lease))
            .flat_map(|lease| grants.bound_to(lease))
            .take(SCAN_LEN_MAX);
        let garbage = examined
            .filter(|grant| is_mine_to_remove(*grant, replica, contacts))
            .take(REMOVE_LEN_MAX)
            .collect::<Vec<_>>();
        replica.remove_all(&garbage, &RemoveReason::LeaseEnded, now);

        // If the operation was full, these leases may have more grants, so they stay in the list.
        if garbage.len() < REMOVE_LEN_MAX {
            leases.drain(..batch_len);
        }
        if leases.is_empty() {
            self.orphans = None;
        } else {
            effects.push(Effect::Unfinished);
        }
    }
}

/// Removes a batch of the grants whose lease id has passed to another credential, which happens if
/// two credentials create the same id during a partition (protocol A2).
///
/// This needs no round, because the former credential can no longer keep the grants alive here.
fn remove_disowned(replica: &mut Replica, now: Now) {
    let map = &mut replica.map;
    let mut batch = map.disowned.split_off(map.disowned.len().saturating_sub(REMOVE_LEN_MAX));
    batch.retain(|id| map.grants.get(*id).is_some());
    replica.remove_all(&batch, &RemoveReason::LeaseEnded, now);
}

/// Returns whether this node must remove a grant whose lease has ended. Normally that is the job of
/// the grant's *home*, the node that created it.
fn is_mine_to_remove(grant: OpId, replica: &Replica, contacts: &PeerContacts) -> bool {
    let home = grant.incarnation.node;
    if home == replica.incarnation.node {
        return true;
    }

    // While a member is down, only the creator of a lease collects it (see
    // `may_be_known_elsewhere`), so the creator has to remove the grants of all homes.
    if contacts.count(Liveness::Down) > 0 {
        return true;
    }

    // No member is down, so a home that is down is not a member. One node stands in for it.
    contacts.liveness(home) == Liveness::Down && contacts.is_lowest_in_reach()
}

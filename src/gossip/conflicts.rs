//! Resolves conflicts between the owners of a name, and expires the records of those conflicts
//! (protocol A4 to A7).
//!
//! A *grant* assigns a name to an owner. During a partition, node 1 may grant a name to Alice while
//! node 2 grants it to Bob. Afterwards, every node has both grants and ranks them in the same way,
//! so all show the same winner, say Alice. Bob's grant is then *withdrawn*: an operation removes
//! it. That operation carries a [`Defeat`], which says who lost to whom. Each node stores it in
//! [`LossRecords`] as a *conflict record*, from which Bob learns that he has lost.
//!
//! Each node asks two questions before it withdraws a grant:
//!
//! 1. Does the winner still exist? If Alice has unregistered, and only that operation has yet to
//!    arrive, withdrawing Bob's grant would leave the name without an owner.
//! 2. Is it this node's job? Normally the loser's *home*, the node that created the grant, does it.
//!
//! A *twin* is a grant with the winner's owner and another lease. It may belong to a second
//! process, or to the winner's own process after a failover. It loses only if the winner's lease is
//! still being kept alive, because a client that has failed over abandons its previous lease.
//!
//! [`ConflictResolver`] withdraws the grants, and retries on later ticks if it cannot act yet.
//! [`ConflictView`] decides the two questions for it. [`RecordRetention`], at the end of the file,
//! forgets old conflict records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use quorate_api::{ApToken, Holder, Name, Owner, UnixMillis};

use crate::clock::Now;
use crate::contacts::Liveness;
use crate::crdt::losses::LossRecords;
use crate::crdt::operation::{Defeat, Grant, Operation, RemoveReason};
use crate::crdt::version_vector::{Incarnation, OpId};
use crate::leases::{LeaseHandler, LeaseView};
use crate::replica::Replica;

/// The time for which a record is kept after it was acknowledged.
const RETENTION_AFTER_ACK_MS: u64 = 3_600_000;
/// The time by which two keep-alives must be apart to prove a live holder. Those that a client has
/// abandoned may arrive late, but then arrive alone, or together when a paused node resumes.
const KEEP_ALIVE_GAP_MS: u64 = 1_000;
/// The time for which a member may have grants with and without a lease. The removal of the leased
/// one may be on its way, and the member must not lose both.
const UNLEASED_FOR_MS: u64 = 1_000;
/// Maximum number of names examined in one batch.
const NAMES_PER_BATCH_MAX: usize = 500;
/// Maximum number of records that one tick drops to free memory.
const EVICTIONS_PER_TICK_MAX: usize = 2_000;

/// The task that withdraws losing grants.
///
/// It examines a name when the name's grants change. The conflict may not be resolvable then,
/// because the winner may have been deleted, or another node is responsible for a loser. The name
/// then stays in `undecided` until it has no loser left. Otherwise it might never be examined
/// again, and a loser would never be notified.
#[derive(Debug, Default)]
pub struct ConflictResolver {
    /// The names to retry.
    pub(super) undecided: BTreeSet<Name>,
    /// The last name examined, after which the next batch starts.
    last_retried: Option<Name>,
    /// The undecided names that have a twin.
    twins: BTreeMap<Name, KeepAliveCount>,
    /// The grants without a lease whose members also have one with a lease, by the time at which
    /// each is examined.
    unleased: VecDeque<(u64, OpId)>,
}

/// The keep-alives that a winner's lease has had at this node since its name has had a twin.
#[derive(Debug)]
struct KeepAliveCount {
    winner: OpId,
    count: u8,
    /// The time after which the next keep-alive counts.
    after_ms: u64,
}

impl KeepAliveCount {
    /// Notes the time of the latest keep-alive, and returns whether a live process sends them.
    fn has_live_holder(&mut self, kept_alive_ms: Option<u64>) -> bool {
        if let Some(kept_alive_ms) = kept_alive_ms
            && kept_alive_ms > self.after_ms
        {
            self.count = self.count.saturating_add(1);
            self.after_ms = kept_alive_ms + KEEP_ALIVE_GAP_MS;
        }
        self.count >= 2
    }
}

impl ConflictResolver {
    /// Resolves one batch of the names that have several owners and whose grants have changed.
    pub fn resolve_changed(&mut self, node: LeaseHandler) {
        let names = node.replica.map.grants.take_contested(NAMES_PER_BATCH_MAX);
        self.resolve(names, node);
    }

    /// Retries a batch of undecided names. A change in a peer's liveness can make a conflict
    /// decidable even though the name has not changed.
    pub fn retry_some(&mut self, node: LeaseHandler) {
        let start = self.last_retried.as_ref().map_or(Unbounded, Excluded);
        let names = self
            .undecided
            .range::<Name, _>((start, Unbounded))
            .take(NAMES_PER_BATCH_MAX)
            .cloned()
            .collect::<Vec<_>>();

        // An empty batch resets the cursor, so the scan wraps around.
        self.last_retried = names.last().cloned();

        // `resolve` puts back the names that are still undecided.
        for name in &names {
            self.undecided.remove(name);
        }
        self.resolve(names, node);
    }

    /// Removes a batch of the memberships without a lease whose members also have a live lease. A
    /// node that had known of that lease would have rejected the join (protocol A7).
    pub fn remove_unleased(&mut self, node: LeaseHandler) {
        let due_ms = node.now.ms + UNLEASED_FOR_MS;
        let changed = std::mem::take(&mut node.replica.map.grants.unleased_siblings);
        self.unleased.extend(changed.into_iter().map(|id| (due_ms, id)));

        let view = ConflictView { node: node.view() };
        let grants = &node.replica.map.grants;
        let due = self.unleased.iter().take_while(|(ms, _)| *ms <= node.now.ms);
        let due_len = due.take(NAMES_PER_BATCH_MAX).count();

        let mut removed = Vec::new();
        for (_, id) in self.unleased.drain(..due_len).collect::<Vec<_>>() {
            let slot = grants.get(id).and_then(|grant| grants.slot(&grant.holder));
            let mut siblings = slot.into_iter().flat_map(|slot| slot.all()).map(|held| &held.grant);
            match siblings.find(|grant| grant.lease.is_some() && grants.visibility.is_active(grant))
            {
                Some(leased) if view.may_have_ended(leased) => {
                    self.unleased.push_back((due_ms, id))
                }
                Some(_) => removed.push(id),
                // If a hidden lease comes back, the member changes, and is examined again.
                None => {}
            }
        }
        node.replica.remove_all(&removed, &RemoveReason::Given, node.now);
    }

    /// Withdraws the losers for which this node is responsible, and remembers the names that have
    /// further losers.
    fn resolve(&mut self, names: Vec<Name>, node: LeaseHandler) {
        for name in names {
            let mut keep_alives = self.twins.remove(&name);
            let decision =
                ConflictView { node: node.view() }.decide(&name, &mut keep_alives, node.now);

            if !decision.is_resolved {
                self.twins.extend(keep_alives.map(|keep_alives| (name.clone(), keep_alives)));
                self.undecided.insert(name);
            }
            for defeat in decision.defeats {
                withdraw(defeat, node.replica, node.now);
            }
        }
    }
}

/// Removes a losing grant. Each node that applies the operation creates the conflict record.
fn withdraw(defeat: Defeat, replica: &mut Replica, now: Now) {
    let stamp = replica.next_stamp(now);
    let (loser, loser_token) = &defeat.loser;
    let (winner, _) = &defeat.winner;
    tracing::debug!(name = %defeat.name, %loser, %winner, "resolved a conflict");

    let grants = vec![OpId::of(loser_token)];
    let reason = RemoveReason::Conflict(Box::new(defeat));
    replica.commit(Operation::Remove { stamp, grants, reason });
}

/// This node's decision about the grants of one name.
struct Decision {
    /// The losers that this node withdraws.
    defeats: Vec<Defeat>,
    /// True if no loser is left after those withdrawals.
    is_resolved: bool,
}

impl Decision {
    const NO_CONFLICT: Self = Self { defeats: Vec::new(), is_resolved: true };
    const POSTPONED: Self = Self { defeats: Vec::new(), is_resolved: false };
}

/// A read-only view of what decides a conflict: this node's state, and the peers that it can reach.
struct ConflictView<'a> {
    node: LeaseView<'a>,
}

impl ConflictView<'_> {
    /// Picks the losers of a name. The best-ranked active grant is never one of them.
    /// `keep_alives` carries the evidence against twins from one call to the next.
    fn decide(&self, name: &Name, keep_alives: &mut Option<KeepAliveCount>, now: Now) -> Decision {
        let grants = &self.node.replica.map.grants;
        let Some(competitors) = grants.names().get(name) else { return Decision::NO_CONFLICT };
        let Some(best) = competitors.shown(&grants.visibility) else {
            return Decision::NO_CONFLICT;
        };
        let winner = &best.grant;

        // A grant whose lease is not live is inactive, and cannot lose.
        let losers = competitors
            .all()
            .iter()
            .map(|competitor| &competitor.grant)
            .filter(|grant| grant.holder != winner.holder || is_twin(grant, winner))
            .filter(|grant| grants.visibility.is_active(grant))
            .collect::<Vec<_>>();
        if losers.is_empty() {
            return Decision::NO_CONFLICT;
        }

        // A withdrawal cannot be undone. If the winner is already gone, nobody would have the name.
        if self.may_have_ended(winner) {
            return Decision::POSTPONED;
        }

        // Only the node that receives the winner's keep-alives knows that it has a live holder, so
        // that node withdraws the twins (protocol A7).
        let has_twin = losers.iter().any(|loser| is_twin(loser, winner));
        keep_alives.take_if(|count| !has_twin || count.winner != winner.id);
        let has_live_holder = has_twin && {
            let first = KeepAliveCount { winner: winner.id, count: 0, after_ms: now.ms };
            let latest_ms = winner.lease.as_ref().and_then(|lease| self.node.kept_alive_ms(lease));
            keep_alives.get_or_insert(first).has_live_holder(latest_ms)
        };

        let defeats = losers
            .iter()
            .filter(|loser| {
                if is_twin(loser, winner) {
                    has_live_holder
                } else {
                    self.is_mine_to_withdraw(loser)
                }
            })
            .map(|loser| Defeat {
                name: name.clone(),
                loser: owner_and_token(loser),
                lease: loser.lease.clone(),
                winner: owner_and_token(winner),
                at: UnixMillis(now.wall_ms),
            })
            .collect::<Vec<_>>();

        // Keep the name if other nodes must withdraw some of the losers. If such a node goes down
        // first, its job may pass to this one.
        let is_resolved = defeats.len() == losers.len();
        Decision { defeats, is_resolved }
    }

    /// Returns whether the winner may already have been deleted, so that resolution has to wait
    /// (protocol A5).
    fn may_have_ended(&self, winner: &Grant) -> bool {
        // The operations that this node is still fetching may include the winner's removal.
        if self.node.contacts.is_catching_up() {
            return true;
        }

        // If only silent processes have timers for the lease, it may have ended there unnoticed.
        winner.lease.is_some() && self.alive_with_timer(winner).is_empty()
    }

    /// Returns whether this node is responsible for removing the loser. The first that exists is:
    ///
    /// - the loser's home, unless it is down
    /// - every live process with a timer for the loser's lease
    /// - the reachable node with the lowest id
    ///
    /// Several nodes may thus withdraw the same grant. That is harmless: a record has the id of the
    /// losing grant, and all nodes keep only the earliest record for an id (protocol A6).
    fn is_mine_to_withdraw(&self, loser: &Grant) -> bool {
        let home = loser.id.incarnation.node;
        let me = self.node.replica.incarnation;
        if self.node.contacts.liveness(home) != Liveness::Down {
            return home == me.node;
        }

        let alive_with_timer = self.alive_with_timer(loser);
        if alive_with_timer.is_empty() {
            return self.node.contacts.is_lowest_in_reach();
        }
        alive_with_timer.contains(&me)
    }

    /// Returns the processes that are alive and run a timer for the grant's lease, which a process
    /// does after it has received a keep-alive.
    fn alive_with_timer(&self, grant: &Grant) -> Vec<Incarnation> {
        let timers =
            grant.lease.iter().flat_map(|lease| self.node.replica.map.timers.of_lease(lease));
        timers
            .map(|timer| timer.id.incarnation)
            .filter(|incarnation| self.node.contacts.liveness_of(*incarnation) == Liveness::Alive)
            .collect()
    }
}

/// Returns whether a grant has the winner's owner, and each of the two has a lease of its own.
fn is_twin(grant: &Grant, winner: &Grant) -> bool {
    let are_leased = grant.lease.is_some() && winner.lease.is_some();
    grant.holder == winner.holder && are_leased && grant.lease != winner.lease
}

/// Returns the owner and the fencing token by which a conflict record names a grant.
fn owner_and_token(grant: &Grant) -> (Owner, ApToken) {
    let Holder::Owner(_, owner) = &grant.holder else { unreachable!("only names are contested") };
    (owner.clone(), grant.token())
}

/// The schedule by which this node forgets conflict records: an hour after they were acknowledged,
/// or oldest first when they exceed their share of the memory (protocol M1).
#[derive(Debug)]
pub struct RecordRetention {
    bytes_max: usize,
    /// The acknowledged records in the order in which they are forgotten, as (due time in
    /// milliseconds, id of the losing grant).
    due: BTreeSet<(u64, OpId)>,
}

impl RecordRetention {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, due: BTreeSet::new() }
    }

    /// Forgets the records that are due, and a batch of those beyond the memory limit. Returns true
    /// if the batch was full, so that the records may still exceed the limit.
    pub fn forget_some(&mut self, records: &mut LossRecords, now: Now) -> bool {
        for loser in records.take_new_acks() {
            self.due.insert((now.ms + RETENTION_AFTER_ACK_MS, loser));
        }

        // A record at the front may already have been dropped to free memory. Pop it early, or the
        // queue could keep growing for an hour. Such records further back wait until they reach the
        // front, which avoids a scan of the whole queue.
        while let Some((due_ms, loser)) = self.due.first().copied()
            && (due_ms <= now.ms || records.get(loser).is_none())
        {
            self.due.pop_first();
            records.remove(loser);
        }

        // Clients may never acknowledge their records, so the memory limit applies to all records.
        for _ in 0..EVICTIONS_PER_TICK_MAX {
            if records.bytes() <= self.bytes_max {
                return false;
            }
            records.remove_oldest();
        }
        true
    }
}

//! Resolves conflicts (protocol A4, A6): where several owners hold a name, the best-ranked one
//! keeps it and the others are withdrawn, each once and with a record.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use quorate_api::{ApToken, Holder, Name, Owner, UnixMillis};

use crate::clock::Now;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::losses::LossRecords;
use crate::crdt::operation::{Defeat, Grant, Operation, RemoveReason};
use crate::crdt::version_vector::{OpId, Run};
use crate::replica::Replica;

/// How long a record is kept after it was acknowledged.
const KEPT_ACKNOWLEDGED_MS: u64 = 3_600_000;
/// Names that are looked at in one go.
const LOOK_LEN_MAX: usize = 500;
/// The most records that one step forgets for lack of memory.
const FORGET_LEN_MAX: usize = 2_000;

/// Names with several owners whose conflict this node could not resolve: the winner may have
/// ended, or other nodes have to withdraw the losers.
#[derive(Debug, Default)]
pub struct UndecidedNames {
    pub(super) names: BTreeSet<Name>,
    /// The last one that was looked at.
    last: Option<Name>,
}

impl UndecidedNames {
    /// Resolves the conflicts of names that have changed: some of them with each call.
    pub fn resolve_changed(&mut self, replica: &mut Replica, contacts: &PeerContacts, now: Now) {
        let names = replica.map.grants.take_contested(LOOK_LEN_MAX);
        self.resolve(names, replica, contacts, now);
    }

    /// Retries undecided names: a change of contact can decide one without changing it.
    pub fn resolve_some(&mut self, replica: &mut Replica, contacts: &PeerContacts, now: Now) {
        let start = self.last.as_ref().map_or(Unbounded, Excluded);
        let names = self
            .names
            .range::<Name, _>((start, Unbounded))
            .take(LOOK_LEN_MAX)
            .cloned()
            .collect::<Vec<_>>();
        // Behind the last one it goes on from the first.
        self.last = names.last().cloned();
        for name in &names {
            self.names.remove(name);
        }
        self.resolve(names, replica, contacts, now);
    }

    fn resolve(
        &mut self,
        names: Vec<Name>,
        replica: &mut Replica,
        contacts: &PeerContacts,
        now: Now,
    ) {
        for name in names {
            let decision = Judge { replica, contacts }.decide(&name, now);
            if !decision.is_final {
                self.names.insert(name);
            }
            for defeat in decision.defeats {
                let stamp = replica.next_stamp(now);
                let loser = OpId::of(&defeat.loser.1);
                tracing::debug!(
                    name = %defeat.name,
                    loser = %defeat.loser.0,
                    winner = %defeat.winner.0,
                    "a conflict is resolved"
                );
                let reason = RemoveReason::Conflict(Box::new(defeat));
                replica.commit(Operation::Remove { stamp, grants: vec![loser], reason });
            }
        }
    }
}

/// Decides when this node forgets conflict records: some time after they were acknowledged, or
/// oldest first when they exceed their share of the memory (protocol M1).
#[derive(Debug)]
pub struct RecordRetention {
    bytes_max: usize,
    /// The losers of the acknowledged records, by the time at which they are forgotten.
    due: BTreeSet<(u64, OpId)>,
}

impl RecordRetention {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, due: BTreeSet::new() }
    }

    /// Forgets some records, and returns whether more are left to forget.
    pub fn forget_some(&mut self, records: &mut LossRecords, now: Now) -> bool {
        self.due.extend(
            records.take_new_acks().into_iter().map(|loser| (now.ms + KEPT_ACKNOWLEDGED_MS, loser)),
        );
        while let Some((due_ms, loser)) = self.due.first().copied()
            && (due_ms <= now.ms || records.get(loser).is_none())
        {
            self.due.pop_first();
            records.remove(loser);
        }
        for _ in 0..FORGET_LEN_MAX {
            if records.bytes() <= self.bytes_max {
                return false;
            }
            records.remove_oldest();
        }
        true
    }
}

struct Decision {
    /// The losers that this node withdraws.
    defeats: Vec<Defeat>,
    /// True if the name has no other losers.
    is_final: bool,
}

/// Decides conflicts by what this node has applied and whom it reaches. Changes nothing.
struct Judge<'a> {
    replica: &'a Replica,
    contacts: &'a PeerContacts,
}

impl Judge<'_> {
    /// Picks the losers of a name. The best-ranked grant that counts is never one of them.
    fn decide(&self, name: &Name, now: Now) -> Decision {
        let grants = &self.replica.map.grants;
        let slot = grants.names().get(name);
        let Some(winner) =
            slot.and_then(|slot| slot.shown(&grants.visibility)).map(|held| &held.grant)
        else {
            return Decision { defeats: Vec::new(), is_final: true };
        };
        let losers = slot.into_iter().flat_map(|slot| slot.all()).map(|held| &held.grant);
        let losers =
            losers.filter(|loser| loser.holder != winner.holder && grants.visibility.counts(loser));
        let losers = losers.collect::<Vec<_>>();
        if !losers.is_empty() && self.may_have_ended(winner) {
            return Decision { defeats: Vec::new(), is_final: false };
        }
        let defeats =
            losers.iter().filter(|loser| self.is_mine_to_withdraw(loser)).map(|loser| Defeat {
                name: name.clone(),
                loser: contender(loser),
                lease: loser.lease.clone(),
                winner: contender(winner),
                at: UnixMillis(now.wall_ms),
            });
        let defeats = defeats.collect::<Vec<_>>();
        let is_final = defeats.len() == losers.len();
        Decision { defeats, is_final }
    }

    /// Returns whether a winner has to wait (protocol A5): its end may be among the operations that
    /// are on their way, or only silent processes have timers for its lease.
    fn may_have_ended(&self, winner: &Grant) -> bool {
        self.contacts.is_catching_up()
            || (winner.lease.is_some() && self.keepers(winner).is_empty())
    }

    /// Returns whether this node is the loser's home, or acts for a home that is down: it keeps the
    /// loser's lease, or is the lowest node where nobody does.
    fn is_mine_to_withdraw(&self, loser: &Grant) -> bool {
        let home = loser.id.run.node;
        let me = self.replica.run;
        if self.contacts.liveness(home) != Liveness::Down {
            return home == me.node;
        }
        let keepers = self.keepers(loser);
        keepers.contains(&me) || (keepers.is_empty() && self.contacts.is_lowest_in_reach())
    }

    /// Returns the processes that are alive and have a timer for the grant's lease.
    fn keepers(&self, grant: &Grant) -> Vec<Run> {
        let timers = grant.lease.iter().flat_map(|lease| self.replica.map.timers.of(lease));
        timers
            .map(|timer| timer.id.run)
            .filter(|run| self.contacts.liveness_of(*run) == Liveness::Alive)
            .collect()
    }
}

fn contender(grant: &Grant) -> (Owner, ApToken) {
    let Holder::Owner(_, owner) = &grant.holder else { unreachable!("only names are contested") };
    (owner.clone(), grant.token())
}

//! Resolves conflicts (protocol A4, A6): where several owners hold a name, the best-ranked one
//! keeps it and the others are withdrawn, each once and with a record.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use quorate_api::{ApToken, Holder, Name, Owner, UnixMillis};

use super::clock::Now;
use super::contacts::PeerContacts;
use super::crdt::losses::LossRecords;
use super::crdt::operation::{CurrentGrant, Defeat, Grant, Operation, RemoveReason};
use super::crdt::version_vector::OpId;
use super::replica::Replica;

/// How long a record is kept after it was acknowledged.
const KEPT_ACKNOWLEDGED_MS: u64 = 3_600_000;
/// Names that are looked at in one go.
const LOOK_LEN_MAX: usize = 500;

/// Names with several owners whose conflict this node could not resolve: it was not sure of the
/// winner, or other nodes have to withdraw the losers.
#[derive(Debug, Default)]
pub struct UndecidedNames {
    names: BTreeSet<Name>,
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
        let names = self.names.range::<Name, _>((start, Unbounded)).take(LOOK_LEN_MAX).cloned().collect::<Vec<_>>();
        // Behind the last one it goes on from the first.
        self.last = names.last().cloned();
        for name in &names {
            self.names.remove(name);
        }
        self.resolve(names, replica, contacts, now);
    }

    fn resolve(&mut self, names: Vec<Name>, replica: &mut Replica, contacts: &PeerContacts, now: Now) {
        for name in names {
            let doubts = Judge { replica, contacts }.doubts(&name);
            doubts.iter().for_each(|(grant, is_doubted)| replica.map.grants.set_doubted(grant, *is_doubted));
            let decision = Judge { replica, contacts }.decide(&name, now);
            let is_open = !decision.is_final || doubts.iter().any(|(_, is_doubted)| *is_doubted);
            if is_open {
                self.names.insert(name);
            }
            for defeat in decision.defeats {
                let stamp = replica.next_stamp(now);
                let loser = OpId::of(&defeat.loser.1);
                tracing::debug!(name = %defeat.name, loser = %defeat.loser.0, winner = %defeat.winner.0, "a conflict is resolved");
                let reason = RemoveReason::Conflict(Box::new(defeat));
                replica.commit(Operation::Remove { stamp, grants: vec![loser], reason });
            }
        }
    }
}

/// When this node forgets each conflict record that was acknowledged.
#[derive(Debug, Default)]
pub struct AcknowledgedRecords(BTreeSet<(u64, OpId)>);

impl AcknowledgedRecords {
    pub fn forget_old(&mut self, records: &mut LossRecords, now: Now) {
        self.0.extend(records.take_new_acks().into_iter().map(|loser| (now.ms + KEPT_ACKNOWLEDGED_MS, loser)));
        while let Some((due_ms, loser)) = self.0.first().copied()
            && due_ms <= now.ms
        {
            self.0.pop_first();
            records.remove(loser);
        }
    }
}

struct Decision {
    /// The losers that this node withdraws.
    defeats: Vec<Defeat>,
    /// Whether these are all.
    is_final: bool,
}

/// Decides conflicts by what this node has applied and whom it reaches. Changes nothing.
struct Judge<'a> {
    replica: &'a Replica,
    contacts: &'a PeerContacts,
}

impl Judge<'_> {
    /// Returns the grants of a name that have a lease, and whether each has to stay hidden behind
    /// a rival. A keep-alive does not show that the owner still wants this name (protocol A5).
    fn doubts(&self, name: &Name) -> Vec<(Arc<Grant>, bool)> {
        let grants = &self.replica.map.grants;
        let all = grants.names().get(name).map_or(&[][..], |slot| slot.all());
        let rivals = all.iter().map(|held| &held.grant).filter(|rival| grants.visibility.counts(rival));
        let rivals = rivals.collect::<Vec<_>>();
        let is_doubted = |held: &CurrentGrant| {
            let (id, home) = (held.grant.id, held.grant.id.run.node);
            let is_awaited = !self.contacts.is_reachable(home) && !self.contacts.removed.contains(&home);
            is_awaited && rivals.iter().any(|rival| rival.hides.contains(&id) && held.changed().hlc < rival.hlc)
        };
        let leased = all.iter().filter(|held| held.grant.lease.is_some());
        leased.map(|held| (held.grant.clone(), is_doubted(held))).collect()
    }

    /// Picks the losers of a name. The best-ranked grant that counts is never one of them.
    fn decide(&self, name: &Name, now: Now) -> Decision {
        let grants = &self.replica.map.grants;
        let slot = grants.names().get(name);
        let Some(winner) = slot.and_then(|slot| slot.shown(&grants.visibility)).map(|held| &held.grant) else {
            return Decision { defeats: Vec::new(), is_final: true };
        };
        let losers = slot.into_iter().flat_map(|slot| slot.all()).map(|held| &held.grant);
        let losers = losers.filter(|loser| loser.holder != winner.holder && grants.visibility.counts(loser));
        let losers = losers.collect::<Vec<_>>();
        // A winner that this node only remembers may have been given up in the meantime.
        if !losers.is_empty() && !self.surely_counts(winner) {
            return Decision { defeats: Vec::new(), is_final: false };
        }
        let defeats = losers.iter().filter(|loser| self.is_mine_to_withdraw(loser)).map(|loser| Defeat {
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

    fn is_mine_to_withdraw(&self, loser: &Grant) -> bool {
        let home = loser.id.run.node;
        // Not for an absent home while this node catches up with somebody: the operations of
        // several runs arrive one after the other, and the removal that made room for this grant
        // may come last.
        let may_stand_in = self.contacts.is_away(home) && !self.contacts.is_catching_up();
        home == self.replica.run.node || (may_stand_in && self.stands_in_for(loser))
    }

    /// Returns whether this node acts for a home that is away: it has a timer of the grant's lease,
    /// or it is the lowest live node where no live node has one.
    fn stands_in_for(&self, loser: &Grant) -> bool {
        let timers = loser.lease.as_ref().map_or(&[][..], |lease| self.replica.map.timers.of(lease));
        let mut present =
            timers.iter().map(|timer| timer.id.run).filter(|run| self.contacts.is_present(*run)).peekable();
        match present.peek() {
            Some(_) => present.any(|run| run == self.replica.run),
            None => self.contacts.is_lowest_live(),
        }
    }

    /// Returns whether a node that this one has caught up with keeps the grant alive now.
    fn surely_counts(&self, grant: &Grant) -> bool {
        let home = grant.id.run.node;
        match &grant.lease {
            None => self.contacts.is_reachable(home),
            // Its home may have ended the grant: nothing is sure while this node catches up with
            // it.
            Some(lease) => {
                (self.contacts.is_reachable(home) || self.contacts.is_away(home))
                    && self.replica.map.timers.of(lease).iter().any(|timer| self.contacts.is_present(timer.id.run))
            }
        }
    }
}

fn contender(grant: &Grant) -> (Owner, ApToken) {
    let Holder::Owner(_, owner) = &grant.holder else { unreachable!("only names are contested") };
    (owner.clone(), grant.token())
}

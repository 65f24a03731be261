//! An arbiter says "yes" exactly if a name is free and not reserved, and its "yes" covers the
//! grants that it has removed (protocol A16).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use quorate_api::{Holder, Name, NodeId};
use quorate_gossip::insight::{GrantKey, Observation, Operation, ReplicaInsight};
use quorate_gossip::{Message, OpId, VersionVector};

use super::history::removed_by;
use super::view::{Listed, is_active};
use super::{Check, Context};

const RESERVATION_MS: u64 = 5_000;
const RESERVATIONS_MAX: usize = 10_000;

/// The reservations that an arbiter must have, according to the claims and grants that it has got.
#[derive(Default)]
pub struct Reservations {
    by_name: BTreeMap<Name, Reserved>,
    /// The inquiries of the last message that have to get a "yes".
    granted: Vec<u64>,
}

struct Reserved {
    node: NodeId,
    inquiry: u64,
    end_ms: u64,
    grant: Option<OpId>,
}

impl Reserved {
    /// Returns whether its node's grant has arrived, and is active or removed.
    fn is_used(&self, table: ReplicaInsight) -> bool {
        self.grant.is_some_and(|id| table.grant(id).is_none_or(|it| is_active(table, &it.grant)))
    }
}

impl Reservations {
    pub fn contains(&self, table: ReplicaInsight, name: &Name) -> bool {
        self.by_name.get(name).is_some_and(|reserved| !reserved.is_used(table))
    }

    pub fn learn(&mut self, table: ReplicaInsight, observation: &Observation, now_ms: u64) {
        match observation {
            Observation::Received(node, Message::Reserve { wanted, withdrawn }) => {
                self.granted.clear();
                for claim in wanted {
                    self.reserve(table, &claim.name, *node, claim.inquiry, now_ms);
                }
                for claim in withdrawn {
                    let is_own = |it: &Reserved| it.node == *node && it.inquiry == claim.inquiry;
                    if self.by_name.get(&claim.name).is_some_and(is_own) {
                        self.by_name.remove(&claim.name);
                    }
                }
            }
            Observation::Applied(Operation::Add(grant)) => {
                if let Holder::Owner(name, _) = &grant.holder
                    && let Some(reserved) = self.by_name.get_mut(name)
                    && reserved.node == grant.id.incarnation.node
                {
                    reserved.grant = Some(grant.id);
                    if reserved.is_used(table) {
                        self.by_name.remove(name);
                    }
                }
            }
            Observation::Ticked { .. } if !self.by_name.is_empty() => {
                self.by_name.retain(|_, it| now_ms < it.end_ms && !it.is_used(table));
            }
            _ => {}
        }
    }

    /// Compares the reservations with the arbiter's own, without waiting for a second claim.
    fn check_kept(&self, table: ReplicaInsight) -> Result<()> {
        let kept = table.reserved_names();
        if kept.is_empty() && self.by_name.is_empty() {
            return Ok(());
        }
        for name in self.by_name.keys().filter(|name| self.contains(table, name)) {
            ensure!(kept.contains(name), "ends the reservation of {name} too early (protocol A16)");
        }
        for name in kept {
            ensure!(
                self.by_name.contains_key(name),
                "keeps the reservation of {name} for too long (protocol A16)"
            );
        }
        Ok(())
    }

    fn reserve(&mut self, table: ReplicaInsight, name: &Name, node: NodeId, id: u64, now_ms: u64) {
        let is_free = Listed::visible(table, &GrantKey::Name(name.clone())).is_none();
        if is_free && !self.contains(table, name) && self.by_name.len() < RESERVATIONS_MAX {
            let end_ms = now_ms + RESERVATION_MS;
            self.by_name.insert(name.clone(), Reserved { node, inquiry: id, end_ms, grant: None });
            self.granted.push(id);
        }
    }
}

#[derive(Default)]
pub struct Arbiter {
    /// The grants of names that have arrived as operations, and that no operation has removed.
    names: BTreeSet<OpId>,
    removed: VersionVector,
}

impl Check for Arbiter {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Applied(operation) => self.follow_removals(at, operation),
            // The pages of a state can remove a grant after the arbiter has looked for it.
            Observation::Ticking if !at.node.is_merging => {
                at.node.reservations.check_kept(at.table)?
            }
            _ => {}
        }
        Ok(())
    }

    fn observe_sent(&mut self, at: &Context, to: NodeId, message: &Message) -> Result<()> {
        let Message::Reserved { granted, removed, .. } = message else { return Ok(()) };
        let expected = &at.node.reservations.granted;
        ensure!(
            granted == expected,
            "says yes to the claims {granted:?} of node {to}, but the names of {expected:?} are \
             free and not reserved (protocol A16)"
        );
        for (incarnation, number) in self.removed.iter().filter(|(of, _)| at.node.is_alive(*of)) {
            ensure!(
                removed.get(incarnation) >= number,
                "does not tell node {to} of its removed grant {} (protocol A16)",
                OpId { incarnation, number }
            );
        }
        Ok(())
    }
}

impl Arbiter {
    fn follow_removals(&mut self, at: &Context, operation: &Operation) {
        let mut gone = removed_by(operation);
        if let Operation::Add(grant) = operation
            && let Holder::Owner(..) = grant.holder
        {
            self.names.insert(grant.id);
            // Its removal may have arrived first.
            gone.push(grant.id);
        }
        for id in gone {
            if at.table.grant(id).is_none() && self.names.remove(&id) {
                self.removed.raise(id.incarnation, id.number);
            }
        }
    }
}

//! All operations of a run. The tables of a node depend only on its version vector, so this one
//! history is a model of every node, whether its operations came by push, pull or state transfer.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::{CredentialName, LeaseId, Name, NodeId};
use quorate_gossip::insight::{GrantKey, Operation, RemoveReason, Stamp, TimerEnd, UnseenGrant};
use quorate_gossip::{OpId, VersionVector};

/// This many conflict records fit into the smallest memory budget.
const RECORDS_THAT_FIT: usize = 500;

#[derive(Default)]
pub struct History {
    pub operation_count: usize,
    defeat_count: usize,
    pub items: BTreeMap<OpId, Item>,
    /// The first timer and the credential of each lease that has had an id.
    pub origins: BTreeMap<LeaseId, Vec<(OpId, Option<CredentialName>)>>,
    /// The grants of each lease that have lost a conflict.
    pub losers: BTreeMap<LeaseId, BTreeSet<OpId>>,
    lists: BTreeMap<Stamp, Arc<VersionVector>>,
    /// The arbiter that some node has chosen for a name among some candidates.
    pub arbiters: RefCell<BTreeMap<(Name, Vec<NodeId>), NodeId>>,
    /// The reachable nodes that the hash in a report stands for.
    pub sides: RefCell<BTreeMap<u64, Vec<NodeId>>>,
}

/// A grant or a timer, with all operations that mention it.
#[derive(Default)]
pub struct Item {
    /// `None` for a timer, and for a number that only a forged fencing token names.
    pub grant: Option<UnseenGrant>,
    is_timer: bool,
    /// The operations that bring it: its own, and for a timer also the ends of its siblings.
    added_by: Vec<OpId>,
    removed_by: Vec<OpId>,
    removed_unseen_by: Vec<(OpId, UnseenGrant)>,
    /// The grant's own stamp, and those of the changes of its metadata.
    changes: BTreeSet<Stamp>,
    /// The removals that carry a conflict record.
    pub defeats: BTreeSet<Stamp>,
    pub acknowledged_by: Vec<OpId>,
}

impl Item {
    pub fn exists_at(&self, version: &VersionVector) -> bool {
        let is_covered = |id: &OpId| version.covers(*id);
        let matches_unseen = |(by, unseen): &(OpId, UnseenGrant)| {
            version.covers(*by) && self.grant.as_ref() == Some(unseen)
        };
        !self.removed_by.iter().any(is_covered)
            && self.added_by.iter().any(is_covered)
            && !self.removed_unseen_by.iter().any(matches_unseen)
    }

    pub fn is_timer(&self) -> bool {
        self.is_timer
    }

    /// Returns the stamp of the metadata that a grant has at a version.
    pub fn last_change_at(&self, version: &VersionVector) -> Option<Stamp> {
        self.changes.iter().rev().find(|stamp| version.covers(stamp.id)).copied()
    }
}

/// Returns the grants and timers that an operation removes by their ids.
pub fn removed_by(operation: &Operation) -> Vec<OpId> {
    match operation {
        Operation::Add(grant) => grant.takes.clone(),
        Operation::Remove { grants, .. } => grants.clone(),
        Operation::EndTimers { timers, reason: TimerEnd::Revoked { grants }, .. } => {
            [&timers[..], grants].concat()
        }
        Operation::EndTimers { timers, .. } => timers.clone(),
        _ => Vec::new(),
    }
}

impl History {
    pub fn add(&mut self, operation: &Operation) {
        self.operation_count += 1;
        let stamp = operation.stamp();
        for removed in removed_by(operation) {
            self.item(removed).removed_by.push(stamp.id);
        }
        for timer in operation.timers() {
            let item = self.item(timer.id);
            item.is_timer = true;
            item.added_by.push(stamp.id);
        }

        match operation {
            Operation::Add(grant) => {
                let item = self.item(grant.id);
                let key = GrantKey::of(&grant.holder);
                item.grant = Some(UnseenGrant { id: grant.id, hlc: grant.hlc, key });
                item.added_by.push(stamp.id);
                item.changes.insert(stamp);
            }
            Operation::SetMeta { grant, .. } => _ = self.item(*grant).changes.insert(stamp),
            Operation::RemoveUnseen { grant, .. } => {
                self.item(grant.id).removed_unseen_by.push((stamp.id, grant.clone()));
            }
            Operation::Remove { reason: RemoveReason::Conflict(defeat), .. } => {
                let loser = OpId::of(&defeat.loser.1);
                self.defeat_count += 1;
                self.item(loser).defeats.insert(stamp);
                if let Some(lease) = &defeat.lease {
                    self.losers.entry(lease.clone()).or_default().insert(loser);
                }
            }
            Operation::Acknowledge { loser, .. } => {
                self.item(*loser).acknowledged_by.push(stamp.id)
            }
            Operation::StartTimer(timer) if timer.origin == stamp => {
                let origins = self.origins.entry(timer.lease.clone()).or_default();
                origins.push((timer.id, timer.credential.clone()));
            }
            Operation::CloseRuns { incarnations, .. } => {
                self.lists.insert(stamp, incarnations.clone());
            }
            Operation::Remove { .. } | Operation::StartTimer(_) | Operation::EndTimers { .. } => {}
        }
    }

    fn item(&mut self, id: OpId) -> &mut Item {
        self.items.entry(id).or_default()
    }

    /// Returns whether a node may have dropped conflict records to free memory (protocol M1).
    pub fn may_exceed_records(&self) -> bool {
        self.defeat_count > RECORDS_THAT_FIT
    }

    /// Returns the latest list whose operation a vector covers (protocol A14).
    pub fn list_of(&self, version: &VersionVector) -> Option<&VersionVector> {
        let covered = self.lists.iter().rev().find(|(stamp, _)| version.covers(stamp.id));
        covered.map(|(_, list)| &**list)
    }

    /// Returns all operations that the vector in a revision stands for.
    pub fn expand(&self, short: VersionVector) -> VersionVector {
        let Some(list) = self.list_of(&short) else { return short };
        let mut numbers = BTreeMap::from_iter(list.iter());
        numbers.extend(short.iter());
        numbers.into_iter().filter(|(_, number)| *number > 0).collect()
    }
}

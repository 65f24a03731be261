//! Compares the final state of a simulated cluster with the model.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{ConflictRecord, Entry, NodeId};

use super::cluster::TestCluster;
use crate::core::Core;
use crate::crdt::operation::{MetaChange, Operation, RemoveReason, TimerEnd};
use crate::crdt::version_vector::{OpId, VersionVector};

/// The state that a set of operations must produce. It is computed with plain sets, and shares no
/// logic with the replicated map that it checks.
struct Model<'a> {
    /// The grants and timers that were added and never removed.
    live: BTreeSet<OpId>,
    /// The ids of the conflict records, which are those of the losing grants (protocol A6).
    losers: BTreeSet<String>,
    /// The latest change of each grant's metadata.
    metas: BTreeMap<OpId, &'a MetaChange>,
}

impl<'a> Model<'a> {
    /// Builds the model from the operations that `version` covers. Any others were lost with the
    /// node that made them.
    fn new(made: &'a BTreeMap<OpId, Operation>, version: &VersionVector) -> Self {
        let mut added = BTreeSet::new();
        let mut removed = BTreeSet::new();
        let mut losers = BTreeSet::new();
        let mut metas = BTreeMap::<OpId, &MetaChange>::new();

        for (_, operation) in made.iter().filter(|(id, _)| version.covers(**id)) {
            match operation {
                Operation::Add(grant) => {
                    added.insert(grant.id);
                    removed.extend(&grant.takes);
                }
                Operation::Remove { grants, reason, .. } => {
                    removed.extend(grants);
                    if let RemoveReason::Conflict(_) = reason {
                        losers.extend(grants.iter().map(OpId::to_string));
                    }
                }
                Operation::StartTimer(timer) => {
                    added.insert(timer.id);
                }
                Operation::EndTimers { timers, reason, .. } => {
                    removed.extend(timers);
                    if let TimerEnd::Revoked { grants } = reason {
                        removed.extend(grants);
                    }
                }
                Operation::RemoveUnseen { grant: unseen, .. } => {
                    // The fencing token may be forged, and then removes nothing (protocol T5).
                    if let Some(Operation::Add(grant)) = made.get(&unseen.id)
                        && unseen.is(grant)
                    {
                        removed.insert(unseen.id);
                    }
                }
                Operation::SetMeta { grant, change } => {
                    if metas.get(grant).is_none_or(|known| known.stamp < change.stamp) {
                        metas.insert(*grant, change);
                    }
                }
                Operation::Acknowledge { .. } | Operation::CloseRuns { .. } => {}
            }
        }

        // Subtracting only at the end makes the order of the operations irrelevant.
        let live = added.difference(&removed).copied().collect();
        Self { live, losers, metas }
    }

    /// Checks that a node stores exactly the live grants and timers, with their latest metadata.
    fn check_state(&self, node: NodeId, core: &Core) -> Result<(), String> {
        let snapshot = core.map().snapshot();
        let grants = snapshot.fresh.iter().map(|(grant, _)| grant.id);
        let timers = snapshot.timers.iter().map(|timer| timer.id);
        let stored = grants.chain(timers).collect::<BTreeSet<_>>();

        if let Some(revived) = stored.difference(&self.live).next() {
            return Err(format!("node {node} shows {revived}, which has ended"));
        }
        if let Some(lost) = self.live.difference(&stored).next() {
            return Err(format!("node {node} has lost {lost}"));
        }

        for (grant, change) in &snapshot.fresh {
            if change.as_ref() != self.metas.get(&grant.id).copied() {
                return Err(format!("node {node} lacks the latest metadata of {}", grant.id));
            }
        }
        Ok(())
    }

    /// Checks that a node has exactly one conflict record for each losing grant.
    fn check_records(&self, node: NodeId, records: &[ConflictRecord]) -> Result<(), String> {
        let ids = records.iter().map(|record| record.id.to_string()).collect::<BTreeSet<_>>();

        // The set alone would hide a duplicate record.
        if ids != self.losers || records.len() != self.losers.len() {
            return Err(format!(
                "node {node} has {} records for {} losers",
                records.len(),
                self.losers.len()
            ));
        }
        Ok(())
    }
}

impl TestCluster {
    /// Checks that everything matches the model. Call it some time after a heal.
    pub fn verdict(&self) -> Result<(), String> {
        if let Some(wrong) = self.wrong.first() {
            return Err(wrong.clone());
        }

        // All nodes must have converged, so any of them can serve as the reference.
        let (first_node, first) = self.nodes.first_key_value().expect("a node is up");
        let model = Model::new(&self.made, first.version());
        let first_records = first.conflicts(None, 100_000);

        for (node, core) in &self.nodes {
            if core.version() != first.version() {
                return Err(format!("node {node} has not applied what the others have"));
            }

            let records = core.conflicts(None, 100_000);
            model.check_state(*node, core)?;
            model.check_records(*node, &records)?;

            // The model knows neither the contents of the records nor which entries are visible,
            // but the nodes must agree on both.
            if records != first_records {
                return Err(format!("node {node} has other records"));
            }
            if self.shown(*node) != self.shown(*first_node)
                || core.map().grants.totals() != first.map().grants.totals()
            {
                return Err(format!("node {node} shows something else"));
            }
        }

        self.has_one_owner_for_each_name()
    }

    /// Returns all entries that a node shows.
    fn shown(&self, node: NodeId) -> Vec<Entry> {
        let grants = &self.nodes[&node].map().grants;
        let members = grants.groups().values().flat_map(|members| members.slots.values());
        let slots = grants.names().values().chain(members);
        slots.filter_map(|slot| grants.entry(&slot.all()[0].grant.holder)).collect()
    }

    /// Checks that every conflict is resolved. A grant whose lease is not live cannot be in
    /// conflict.
    fn has_one_owner_for_each_name(&self) -> Result<(), String> {
        for (node, core) in &self.nodes {
            let grants = &core.map().grants;
            for slot in grants.names().values() {
                let counted =
                    slot.all().iter().filter(|held| grants.visibility.is_active(&held.grant));
                let owners = counted.map(|held| &held.grant.holder).collect::<BTreeSet<_>>();
                if owners.len() > 1 {
                    return Err(format!("node {node} has several owners: {owners:?}"));
                }
            }
        }
        Ok(())
    }

    /// Panics if the verdict is an error.
    pub fn holds(&self) {
        if let Err(wrong) = self.verdict() {
            panic!("seed {}: {wrong}", self.seed);
        }
    }
}

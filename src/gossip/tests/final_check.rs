//! Compares the final state of a simulated cluster with the model.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Entry, NodeId};

use super::cluster::TestCluster;
use crate::crdt::operation::{MetaChange, Operation, RemoveReason, TimerEnd};
use crate::crdt::version_vector::OpId;

impl TestCluster {
    /// Checks that everything matches the model. Call it some time after a heal.
    pub fn verdict(&self) -> Result<(), String> {
        if let Some(wrong) = self.wrong.first() {
            return Err(wrong.clone());
        }
        let (first_node, first) = self.nodes.first_key_value().expect("a node is up");
        let version = first.version();
        let known =
            self.made.iter().filter(|(id, _)| version.covers(**id)).map(|(_, operation)| operation);
        let mut standing = BTreeSet::new();
        let mut gone = BTreeSet::new();
        let mut losers = BTreeSet::new();
        let mut metas = BTreeMap::<OpId, &MetaChange>::new();
        for operation in known {
            match operation {
                Operation::Add(grant) => {
                    standing.insert(grant.id);
                    gone.extend(&grant.takes);
                }
                Operation::Remove { grants, reason, .. } => {
                    gone.extend(grants);
                    if let RemoveReason::Conflict(_) = reason {
                        losers.extend(grants.iter().map(OpId::to_string));
                    }
                }
                Operation::StartTimer(timer) => {
                    standing.insert(timer.id);
                }
                Operation::EndTimers { timers, reason, .. } => {
                    gone.extend(timers);
                    if let TimerEnd::Revoked { grants } = reason {
                        gone.extend(grants);
                    }
                }
                Operation::RemoveUnseen { grant, .. } => {
                    let come = self.made.get(&grant.id);
                    gone.extend(
                        come.is_some_and(
                            |come| matches!(come, Operation::Add(come) if grant.is(come)),
                        )
                        .then_some(grant.id),
                    );
                }
                Operation::SetMeta { grant, change } => {
                    if metas.get(grant).is_none_or(|known| known.stamp < change.stamp) {
                        metas.insert(*grant, change);
                    }
                }
                Operation::Acknowledge { .. } | Operation::CloseRuns { .. } => {}
            }
        }
        let standing = standing.difference(&gone).copied().collect::<BTreeSet<_>>();
        let records = first.conflicts(None, 100_000);
        for (node, core) in &self.nodes {
            if core.version() != version {
                return Err(format!("node {node} has not applied what the others have"));
            }
            let snapshot = core.map().snapshot();
            let here = snapshot.fresh.iter().map(|(grant, _)| grant.id);
            let here =
                here.chain(snapshot.timers.iter().map(|timer| timer.id)).collect::<BTreeSet<_>>();
            if let Some(back) = here.difference(&standing).next() {
                return Err(format!("node {node} shows {back}, which has ended"));
            }
            if let Some(lost) = standing.difference(&here).next() {
                return Err(format!("node {node} has lost {lost}"));
            }
            let is_wrong = |id, change: Option<&MetaChange>| change != metas.get(&id).copied();
            if let Some((grant, _)) =
                snapshot.fresh.iter().find(|(grant, change)| is_wrong(grant.id, change.as_ref()))
            {
                return Err(format!("node {node} lacks the latest metadata of {}", grant.id));
            }
            let ids = core
                .conflicts(None, 100_000)
                .into_iter()
                .map(|record| record.id.to_string())
                .collect::<Vec<_>>();
            if ids.iter().cloned().collect::<BTreeSet<_>>() != losers || ids.len() != losers.len() {
                return Err(format!(
                    "node {node} has {} records for {} losers",
                    ids.len(),
                    losers.len()
                ));
            }
            if core.conflicts(None, 100_000) != records {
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
        let slots = grants
            .names()
            .values()
            .chain(grants.groups().values().flat_map(|members| members.slots.values()));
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

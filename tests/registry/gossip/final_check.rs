//! Compares the final state of a simulated cluster with the model.

use std::collections::BTreeSet;

use quorate_api::Holder;
use quorate_server::internals::gossip::{OpId, Operation, RemoveReason, TimerEnd};

use super::world::World;

impl World {
    /// Checks that everything matches the model. Call it some time after a heal.
    pub fn verdict(&self) -> Result<(), String> {
        if let Some(wrong) = self.wrong.first() {
            return Err(wrong.clone());
        }
        let first = self.nodes.values().next().expect("a node is up");
        let version = first.version();
        let known = self.made.iter().filter(|(id, _)| version.covers(**id)).map(|(_, operation)| operation);
        let mut standing = BTreeSet::new();
        let mut gone = BTreeSet::new();
        let mut losers = BTreeSet::new();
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
                        come.is_some_and(|come| matches!(come, Operation::Add(come) if grant.is(come)))
                            .then_some(grant.id),
                    );
                }
                Operation::SetMeta { .. } | Operation::Acknowledge { .. } | Operation::CloseRuns { .. } => {}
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
            let here = here.chain(snapshot.timers.iter().map(|timer| timer.id)).collect::<BTreeSet<_>>();
            if let Some(back) = here.difference(&standing).next() {
                return Err(format!("node {node} shows {back}, which has ended"));
            }
            if let Some(lost) = standing.difference(&here).next() {
                return Err(format!("node {node} has lost {lost}"));
            }
            let ids = core.conflicts(None, 100_000).into_iter().map(|record| record.id.to_string()).collect::<Vec<_>>();
            if ids.iter().cloned().collect::<BTreeSet<_>>() != losers || ids.len() != losers.len() {
                return Err(format!("node {node} has {} records for {} losers", ids.len(), losers.len()));
            }
            if core.conflicts(None, 100_000) != records {
                return Err(format!("node {node} has other records"));
            }
            if core.map().grants.totals() != first.map().grants.totals() {
                return Err(format!("node {node} shows something else"));
            }
        }
        self.has_one_owner_for_each_name()
    }

    pub fn has_one_owner_for_each_name(&self) -> Result<(), String> {
        for (node, core) in &self.nodes {
            for slot in core.map().grants.names().values() {
                let owners = slot.all().iter().map(|held| held.grant.holder.clone()).collect::<BTreeSet<Holder>>();
                if owners.len() > 1 {
                    return Err(format!("node {node}: {} owners: {owners:?}", owners.len()));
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

//! A watcher that applies a node's events has exactly the entries that are visible there, and the
//! reason of a deletion fits its cause (protocol A10).

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::{Change, ChangeSet, EndReason, Entry};
use quorate_gossip::insight::{GrantKey, Observation, Operation};

use super::view::{Listed, id_of};
use super::{Check, Context};

/// The period of the complete comparison, which finds the changes that had no event.
const COMPARE_ALL_PERIOD_MS: u64 = 2_000;

#[derive(Default)]
pub struct Events {
    /// The entries according to the events. `None` until somebody watches.
    copy: Option<BTreeMap<GrantKey, Entry>>,
    /// The keys that operations have written in this step.
    written: Vec<GrantKey>,
    compared_ms: u64,
}

impl Check for Events {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Stepping(_)
                if self.copy.is_none()
                    && at.table.is_watched()
                    && !at.table.has_pending_events() =>
            {
                self.copy = Some(visible_entries(at));
            }
            Observation::Applied(Operation::Add(grant)) => {
                self.written.push(GrantKey::of(&grant.holder));
            }
            Observation::Applied(Operation::SetMeta { grant, .. }) => {
                self.written
                    .extend(at.table.grant(*grant).map(|it| GrantKey::of(&it.grant.holder)));
            }
            Observation::Events(events) => self.check_step(at, events)?,
            _ => {}
        }
        Ok(())
    }
}

impl Events {
    fn check_step(&mut self, at: &Context, events: &[ChangeSet]) -> Result<()> {
        let mut keys = std::mem::take(&mut self.written);
        let Some(copy) = &mut self.copy else { return Ok(()) };
        for event in events {
            for change in &event.changes {
                keys.extend(apply(at, copy, change)?);
            }
        }

        // The events of a lease with many entries follow in later steps.
        if at.table.has_pending_events() {
            return Ok(());
        }
        if at.node.now_ms >= self.compared_ms + COMPARE_ALL_PERIOD_MS {
            self.compared_ms = at.node.now_ms;
            keys.extend(copy.keys().cloned());
            keys.extend(at.table.grants().iter().map(|held| GrantKey::of(&held.grant.holder)));
            keys.sort();
            keys.dedup();
        }
        for key in keys {
            let visible = Listed::visible(at.table, &key).map(|visible| visible.entry());
            let reported = copy.get(&key);
            ensure!(
                reported == visible.as_ref(),
                "shows {visible:?}, but its events have left {reported:?} (protocol A10)"
            );
        }
        Ok(())
    }
}

fn visible_entries(at: &Context) -> BTreeMap<GrantKey, Entry> {
    let keys = at.table.grants().into_iter().map(|held| GrantKey::of(&held.grant.holder));
    keys.filter_map(|key| Some((key.clone(), Listed::visible(at.table, &key)?.entry()))).collect()
}

/// Applies a change to the copy, and returns its key.
fn apply(
    at: &Context,
    copy: &mut BTreeMap<GrantKey, Entry>,
    change: &Change,
) -> Result<Option<GrantKey>> {
    let (before, after) = match change {
        Change::Registered { entry, previous } | Change::Updated { entry, previous } => {
            (previous.as_deref(), Some(entry))
        }
        Change::Joined { entry } => (None, Some(entry)),
        Change::Ended { entry, reason, .. } | Change::Left { entry, reason } => {
            ensure!(fits(at, entry, reason), "gives the wrong reason in {change:?} (protocol A10)");
            (Some(entry), None)
        }
        Change::LeaseExpired { .. } | Change::Conflict { .. } => return Ok(None),
    };
    let Some(key) = before.or(after).map(|entry| GrantKey::of(&entry.holder)) else {
        return Ok(None);
    };

    let known = match after {
        Some(entry) => copy.insert(key.clone(), entry.clone()),
        None => copy.remove(&key),
    };
    ensure!(known.as_ref() == before, "reports {change:?} after {known:?} (protocol A10)");
    Ok(Some(key))
}

fn fits(at: &Context, entry: &Entry, reason: &EndReason) -> bool {
    match reason {
        EndReason::Given => id_of(&entry.token).and_then(|id| at.table.grant(id)).is_none(),
        EndReason::LeaseExpired | EndReason::LeaseRevoked => entry.lease.is_some(),
        EndReason::Conflict { winner } => *winner != entry.token,
    }
}

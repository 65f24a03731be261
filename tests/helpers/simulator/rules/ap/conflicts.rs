//! The right node removes a losing grant, as soon as the winner is certain and no sooner, and each
//! loser has one record (protocol A4 to A7).

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use quorate_api::Holder;
use quorate_gossip::OpId;
use quorate_gossip::insight::{Defeat, Grant, GrantKey, Observation, Operation, RemoveReason};

use super::view::{Listed, is_active};
use super::{Check, Context};

/// The conflicts are examined at every fifth tick, to save time.
const TICKS_PER_LOOK: u64 = 5;
/// A node retries 500 names at every other tick. So it has retried each of up to this many names
/// between two looks.
const RETRIED_NAMES_MAX: usize = 500;

#[derive(Default)]
pub struct Conflicts {
    /// The names with several owners, and the grant that was due for removal at the last look.
    contested: BTreeMap<GrantKey, Option<OpId>>,
    ticks: u64,
}

impl Check for Conflicts {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Created(Operation::Remove {
                grants,
                reason: RemoveReason::Conflict(defeat),
                ..
            }) => check_defeat(at, grants, defeat)?,
            Observation::Applied(Operation::Remove {
                stamp,
                reason: RemoveReason::Conflict(defeat),
                ..
            }) if !at.node.is_merging => {
                let loser = OpId::of(&defeat.loser.1);
                let defeats = at.history.items.get(&loser).into_iter().flat_map(|it| &it.defeats);
                let earliest = defeats.copied().find(|it| at.table.version().covers(it.id));
                let kept = at.table.record(loser).map(|record| record.stamp);
                let may_have_dropped = at.history.may_exceed_records();
                ensure!(
                    kept == earliest || (may_have_dropped && kept == Some(*stamp)),
                    "keeps the record {kept:?} of {loser} instead of {earliest:?} (protocol A6)"
                );
            }
            Observation::Applied(Operation::Add(grant)) => self.note_grant(at, grant),
            Observation::Stepped(step) if at.node.is_merging && !step.is_merging => {
                at.table.grants().iter().for_each(|held| self.note_grant(at, &held.grant));
            }
            Observation::Ticked { .. } => {
                self.ticks += 1;
                if self.ticks.is_multiple_of(TICKS_PER_LOOK) {
                    self.check_none_is_forgotten(at)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Conflicts {
    fn note_grant(&mut self, at: &Context, grant: &Grant) {
        let key = GrantKey::of(&grant.holder);
        if is_contested(at, &key) {
            self.contested.entry(key).or_default();
        }
    }

    fn check_none_is_forgotten(&mut self, at: &Context) -> Result<()> {
        self.contested.retain(|key, _| is_contested(at, key));
        let has_retried_all = at.node.is_serving && self.contested.len() <= RETRIED_NAMES_MAX;
        for (key, overdue) in &mut self.contested {
            let due = if has_retried_all { due_loser(at, key) } else { None };
            if let Some(loser) = due
                && *overdue == due
            {
                bail!("does not remove the losing grant {loser} of {key:?} (protocol A6)");
            }
            *overdue = due;
        }
        Ok(())
    }
}

fn is_contested(at: &Context, key: &GrantKey) -> bool {
    let grants = at.table.grants_of(key);
    grants.iter().any(|held| held.grant.holder != grants[0].grant.holder)
}

/// Returns a grant of another owner that this node has to remove now.
fn due_loser(at: &Context, key: &GrantKey) -> Option<OpId> {
    let winner = &Listed::visible(at.table, key)?.best.grant;
    let mut grants = at.table.grants_of(key).iter().map(|held| &held.grant);
    let is_due =
        |loser: &Grant| loser.holder != winner.holder && obstacle(at, winner, loser).is_none();
    grants.find(|loser| is_due(loser)).map(|loser| loser.id)
}

fn check_defeat(at: &Context, removed: &[OpId], defeat: &Defeat) -> Result<()> {
    let id = OpId::of(&defeat.loser.1);
    let visible = Listed::visible(at.table, &GrantKey::Name(defeat.name.clone()));
    let (Some(visible), Some(loser)) = (visible, at.table.grant(id)) else {
        bail!("records {defeat:?} without having both grants (protocol A6)");
    };

    let winner = &visible.best.grant;
    ensure!(
        winner.token() == defeat.winner.1,
        "records {defeat:?}, but the best active grant is {} (protocol A4)",
        winner.id
    );
    let holder = |owner: &_| Holder::Owner(defeat.name.clone(), Clone::clone(owner));
    ensure!(
        removed == [id]
            && defeat.lease == loser.grant.lease
            && holder(&defeat.loser.0) == loser.grant.holder
            && holder(&defeat.winner.0) == winner.holder,
        "removes {removed:?} with the wrong record {defeat:?} (protocol A6)"
    );
    match obstacle(at, winner, &loser.grant) {
        Some(obstacle) => bail!("removes {id} in favour of {}, although {obstacle}", winner.id),
        None => Ok(()),
    }
}

/// Returns why this node must not remove a grant in favour of the winner now.
fn obstacle(at: &Context, winner: &Grant, loser: &Grant) -> Option<&'static str> {
    let live_timer_nodes = |grant: &Grant| {
        let timers = grant.lease.iter().flat_map(|lease| at.table.timers_of(lease));
        let owners = timers.map(|timer| timer.id.incarnation);
        Vec::from_iter(owners.filter(|owner| at.node.is_alive(*owner)))
    };
    let home = loser.id.incarnation.node;
    let has_same_owner = loser.holder == winner.holder;
    let have_own_leases =
        loser.lease.is_some() && winner.lease.is_some() && loser.lease != winner.lease;
    let is_own_task = match &live_timer_nodes(loser)[..] {
        _ if has_same_owner => live_timer_nodes(winner).contains(&at.node.me),
        _ if at.node.reaches(home) => home == at.node.me.node,
        [] => at.node.is_lowest(),
        owners => owners.contains(&at.node.me),
    };

    if has_same_owner && !have_own_leases {
        Some("both have the same owner, and not two leases (protocol A7)")
    } else if !is_active(at.table, loser) {
        Some("the loser is inactive (protocol A6)")
    } else if !at.node.is_serving {
        Some("it is still starting (protocol A13)")
    } else if at.node.is_catching_up() {
        Some("it is catching up (protocol A5)")
    } else if winner.lease.is_some() && live_timer_nodes(winner).is_empty() {
        Some("only silent incarnations have timers for the winner's lease (protocol A5)")
    } else if !is_own_task {
        Some("that is another node's task (protocol A6)")
    } else {
        None
    }
}

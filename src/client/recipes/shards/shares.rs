//! A worker's conclusions from the pool's entries, above all its *share*: the number of shards that
//! it should own. `docs/internals/recipes.md` has these rules, because workers in all languages
//! have to reach the same conclusions. This module does no I/O.
//!
//! The entries are the workers, which are members of a group, and their *claims*, which are the
//! names of the shards. The shards are divided among the ready workers, and the oldest workers take
//! the remainder. With 7 shards and the workers A (starting), B (ready) and C (ready), B gets 4 and
//! C gets 3. If no worker is ready, all that are not stopping get a share.

use std::collections::BTreeMap;

use quorate_api::{Entry, Holder, Meta, Token};
use serde::{Deserialize, Serialize};

use super::Shards;
use crate::recipes::members_in_order;

/// The state that a worker announces in its metadata. The states are in the order in which their
/// workers decide the number of shards. A starting worker comes late, because it may be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum WorkerState {
    Ready,
    /// The worker would be ready, but the pool has another number of shards.
    Standby,
    /// All handlers of the worker have failed recently.
    Failing,
    /// The worker has not run for long enough to rule out a crash loop.
    Starting,
    /// The worker is handing its shards over.
    Stopping,
}

/// The metadata of a worker, or of a claim, which has no state.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PoolMeta {
    /// The total number of shards with which the worker is configured.
    shards: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<WorkerState>,
}

impl PoolMeta {
    /// Returns the metadata of a worker in this state, or of a claim for `None`.
    pub fn encode(count: usize, state: Option<WorkerState>) -> Meta {
        Meta::encode(&Self { shards: Some(count), state }).expect("it is a small object")
    }

    fn of(entry: &Entry) -> Self {
        entry.meta.decode().unwrap_or_default()
    }

    /// Returns a member's state. A member without one is ignored, like a worker that is stopping.
    fn state(self) -> WorkerState {
        self.state.unwrap_or(WorkerState::Stopping)
    }
}

/// The number of shards that a worker should have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Assignment {
    /// The worker does not count. It claims nothing, but keeps its shards, because they would
    /// otherwise move back and forth while workers become ready one after the other.
    #[default]
    Keep,
    /// The worker claims or releases shards until it has this many.
    Share(usize),
    /// The pool has this other number of shards, so the worker releases all of its own.
    StandBy(usize),
}

/// One state of the pool, from the perspective of one worker.
#[derive(Debug, Default)]
pub(super) struct PoolView {
    pub assignment: Assignment,
    /// The state with which the worker is listed.
    pub listed_as: Option<WorkerState>,
    /// The fencing token of each shard that has an owner.
    pub tokens: BTreeMap<usize, Token>,
    /// A worker that may be running handlers for another number of shards.
    pub conflict: Option<String>,
}

impl PoolView {
    /// Evaluates the pool's entries for the worker with the id `member`.
    pub fn new(pool: &Shards, member: &str, entries: &[Entry]) -> Self {
        let mut view = Self::default();

        // A worker that is not listed keeps its shards, and claims none.
        let members = members_in_order(entries);
        if let Some(own) = members.iter().position(|entry| entry.holder_text() == member) {
            let workers = Vec::from_iter(members.into_iter().map(PoolMeta::of));
            view.assignment = assign(&workers, own, pool.count);
            view.listed_as = Some(workers[own].state());
        }

        for claim in entries {
            let Holder::Owner(name, _) = &claim.holder else { continue };
            if let Some(suffix) = name.as_str().strip_prefix(&pool.prefix)
                && let Ok(index) = suffix.parse()
            {
                view.tokens.insert(index, claim.token);
            }
            if view.conflict.is_none()
                && PoolMeta::of(claim).shards.is_some_and(|count| count != pool.count)
            {
                view.conflict = Some(claim.holder_text().to_owned());
            }
        }
        view
    }
}

/// Returns the assignment of the worker at the position `own`, whose number of shards is `count`.
/// `workers` are in the order of joining.
fn assign(workers: &[PoolMeta], own: usize, count: usize) -> Assignment {
    // The oldest of the workers in the best state decides the pool's number of shards.
    let decider = workers
        .iter()
        .filter(|worker| worker.state() != WorkerState::Stopping && worker.shards.is_some())
        .min_by_key(|worker| worker.state());
    let Some(decider) = decider else { return Assignment::Keep };
    if let Some(pool_count) = decider.shards
        && pool_count != count
    {
        return Assignment::StandBy(pool_count);
    }

    // Only ready workers get a share, unless none is ready.
    let is_any_ready = decider.state() == WorkerState::Ready;
    let gets_share = |worker: &PoolMeta| match worker.state() {
        WorkerState::Ready => worker.shards == Some(count),
        WorkerState::Standby | WorkerState::Failing | WorkerState::Starting => {
            worker.shards == Some(count) && !is_any_ready
        }
        WorkerState::Stopping => false,
    };
    if !gets_share(&workers[own]) {
        return Assignment::Keep;
    }

    // The oldest workers take the remainder, so that a join never increases another's share.
    let sharing = workers.iter().filter(|worker| gets_share(worker)).count();
    let older = workers[..own].iter().filter(|worker| gets_share(worker)).count();
    let extra = if older < count % sharing { 1 } else { 0 };
    Assignment::Share(count / sharing + extra)
}

#[cfg(test)]
mod tests {
    use super::Assignment::{Keep, Share, StandBy};
    use super::WorkerState::{Failing, Ready, Standby, Starting, Stopping};
    use super::*;

    fn assignments<const N: usize>(workers: [(usize, WorkerState); N]) -> [Assignment; N] {
        let metas =
            workers.map(|(count, state)| PoolMeta::encode(count, Some(state)).decode().unwrap());
        std::array::from_fn(|own| assign(&metas, own, workers[own].0))
    }

    #[test]
    fn only_ready_workers_count_unless_none_is_ready() {
        assert_eq!(
            assignments([(7, Starting), (7, Ready), (7, Failing), (7, Ready)]),
            [Keep, Share(4), Keep, Share(3)]
        );
        assert_eq!(
            assignments([(7, Stopping), (7, Failing), (7, Starting), (9, Starting)]),
            [Keep, Share(4), Share(3), StandBy(7)]
        );
    }

    #[test]
    fn the_healthiest_worker_decides_the_number_of_shards() {
        assert_eq!(assignments([(9, Standby), (7, Ready)]), [StandBy(7), Share(7)]);
        assert_eq!(assignments([(9, Failing), (7, Standby)]), [StandBy(7), Share(7)]);
        assert_eq!(assignments([(9, Ready), (7, Ready)]), [Share(9), StandBy(9)]);
    }
}

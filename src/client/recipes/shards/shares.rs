//! A worker's conclusions from the pool's entries. `docs/guides/recipes.md` has these rules,
//! because workers in all languages have to reach the same conclusions.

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
    Standby,
    Failing,
    Starting,
    Stopping,
}

/// The metadata of a worker, or of a claim, which has no state.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PoolMeta {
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

/// How many shards a worker should have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Assignment {
    /// The worker does not count. It claims nothing, but keeps its shards, because they would
    /// otherwise move back and forth while workers become ready one after the other.
    #[default]
    Keep,
    Share(usize),
    /// The pool has this other number of shards.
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
    pub fn new(pool: &Shards, member: &str, entries: &[Entry]) -> Self {
        let members = members_in_order(entries);
        let position = members.iter().position(|entry| entry.holder_text() == member);
        let workers = Vec::from_iter(members.into_iter().map(PoolMeta::of));
        let tokens = entries.iter().filter_map(|entry| {
            let Holder::Owner(name, _) = &entry.holder else { return None };
            let index = name.as_str().strip_prefix(&pool.prefix)?.parse().ok()?;
            Some((index, entry.token))
        });
        let mut claims = entries.iter().filter(|entry| matches!(entry.holder, Holder::Owner(..)));
        let conflict =
            claims.find(|claim| PoolMeta::of(claim).shards.is_some_and(|it| it != pool.count));
        Self {
            assignment: position.map_or(Assignment::Keep, |own| assign(&workers, own, pool.count)),
            listed_as: position.map(|own| workers[own].state()),
            tokens: tokens.collect(),
            conflict: conflict.map(|entry| entry.holder_text().to_owned()),
        }
    }
}

/// Returns the assignment of the worker at the position `own`, whose number of shards is `count`.
fn assign(workers: &[PoolMeta], own: usize, count: usize) -> Assignment {
    let stays = |worker: &PoolMeta| worker.state() != WorkerState::Stopping;
    let is_ready = |worker: &PoolMeta| worker.state() == WorkerState::Ready;
    let first = workers
        .iter()
        .filter(|worker| stays(worker) && worker.shards.is_some())
        .min_by_key(|worker| worker.state());
    let Some(first) = first else { return Assignment::Keep };
    if let Some(other) = first.shards.filter(|shards| *shards != count) {
        return Assignment::StandBy(other);
    }

    let counts = |worker: &PoolMeta| {
        worker.shards == Some(count) && stays(worker) && (is_ready(worker) || !is_ready(first))
    };
    if !counts(&workers[own]) {
        return Assignment::Keep;
    }
    let all = workers.iter().filter(|worker| counts(worker)).count();
    let ahead = workers[..own].iter().filter(|worker| counts(worker)).count();
    Assignment::Share(count / all + usize::from(ahead < count % all))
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

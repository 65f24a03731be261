//! Decides whether a history of calls is linearizable: whether each call can have taken effect at
//! one instant between its invocation and its return (Herlihy & Wing 1990, *Linearizability: a
//! correctness condition for concurrent objects*).
//!
//! The check searches for a *valid order* of the calls. In such an order, the specification allows
//! each result, and a call that returned before another was invoked comes first. The order contains
//! every call that returned, and any of the calls that did not. An *engine* is an algorithm for
//! this search. No engine reads a clock.
//!
//! A history of many objects is split by key, because it is linearizable if and only if each key's
//! part is (Horn & Kroening 2015, *Faster linearizability checking via P-compositionality*).
//!
//! This file has the entry points and their results. The other files, in reading order:
//!
//! - `history`: the form in which the engines read the calls
//! - `cached_spec`: numbers the states of a specification, and computes each step once
//! - `race`: runs two engines that search for a valid order, and takes the first result
//! - `budget`: limits the search
//! - `dfs`: the engine that is fast when a history is linearizable
//! - `frontier`: the engine that is fast when it is not
//! - `pending`: the calls that the frontier search can take next
//! - `open_sets`: the data structures with which the engines memoise visited configurations
//! - `minimise`: reduces a violation to a few calls

mod budget;
mod cached_spec;
mod dfs;
mod frontier;
mod history;
mod minimise;
mod open_sets;
mod pending;
mod race;

use std::collections::BTreeMap;
use std::fmt;

use rayon::prelude::*;

pub use budget::{Budget, OUT_OF_BUDGET};
pub use race::Engines;

use crate::call::Call;
use crate::spec::Spec;

/// The reason why an empty history does not pass: it says nothing about the system under test.
const NO_CALLS: &str = "there are no operations to check";

/// Checks the history of one object against a [`Model`](crate::Model) in its initial state, or
/// against a [`Spec`]. The calls may be in any order. The result for no calls is `Unknown`.
pub fn check<S: Spec>(spec: &S, calls: &[Call<S::Op, S::Ret>], budget: &Budget) -> CheckResult {
    check_with(spec, calls, budget, Engines::Race)
}

/// Checks like [`check`], with engines of the caller's choice. Tests compare the engines.
pub fn check_with<S: Spec>(
    spec: &S,
    calls: &[Call<S::Op, S::Ret>],
    budget: &Budget,
    engines: Engines,
) -> CheckResult {
    if calls.is_empty() {
        return CheckResult::Unknown(NO_CALLS.to_owned());
    }
    let calls: Vec<&Call<S::Op, S::Ret>> = calls.iter().collect();
    race::check_object(spec, &calls, budget, engines)
}

/// Checks a history of many objects, each separately, on all threads of the current rayon pool.
///
/// `split` returns the key and call of an item. `spec` receives a key with its calls, and returns
/// the model of that object. The earliest violation is returned.
pub fn check_keys<'h, T, K, S, F, M>(
    history: &'h [T],
    split: F,
    spec: M,
    budget: &Budget,
) -> CheckResult
where
    T: Sync,
    K: Ord + fmt::Display + Sync,
    S: Spec,
    S::Op: 'h,
    S::Ret: 'h,
    F: Fn(&'h T) -> (K, &'h Call<S::Op, S::Ret>),
    M: Fn(&K, &[&Call<S::Op, S::Ret>]) -> S + Sync,
{
    if history.is_empty() {
        return CheckResult::Unknown(NO_CALLS.to_owned());
    }

    let mut parts = BTreeMap::new();
    for (index, item) in history.iter().enumerate() {
        let (key, call) = split(item);
        let part = parts.entry(key).or_insert_with(Part::new);
        part.calls.push(call);
        part.indexes.push(index);
    }
    let parts: Vec<_> = parts.into_iter().collect();

    let results = parts.par_iter().map(|(key, part)| {
        let spec = spec(key, &part.calls);
        let mut result = race::check_object(&spec, &part.calls, budget, Engines::Race);
        match &mut result {
            CheckResult::NotLinearizable(violation) => part.locate(violation, key.to_string()),
            CheckResult::Unknown(reason) if parts.len() > 1 => *reason = format!("{key}: {reason}"),
            CheckResult::Unknown(_) | CheckResult::Linearizable => {}
        }
        result
    });
    worst(results.collect::<Vec<_>>())
}

/// Combines the results of several checks. Returns the earliest violation if there is one, and
/// otherwise the first unknown result.
pub fn worst(verdicts: impl IntoIterator<Item = CheckResult>) -> CheckResult {
    let mut worst = CheckResult::Linearizable;
    for verdict in verdicts {
        let is_worse = match (&verdict, &worst) {
            (CheckResult::NotLinearizable(new), CheckResult::NotLinearizable(old)) => {
                new.at < old.at
            }
            (CheckResult::NotLinearizable(_), _) => true,
            (CheckResult::Unknown(_), _) => worst.is_linearizable(),
            (CheckResult::Linearizable, _) => false,
        };
        if is_worse {
            worst = verdict;
        }
    }
    worst
}

/// Result of a check. `Unknown` is never a pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// Some order of the calls explains every result.
    Linearizable,
    /// No order of the calls explains every result.
    NotLinearizable(Box<Counterexample>),
    /// The check could not decide, for this reason: there were no calls, the times of a call are
    /// invalid, or the budget or the memory ran out.
    Unknown(String),
}

impl CheckResult {
    /// Returns whether the history passed, which is false for `Unknown`.
    pub fn is_linearizable(&self) -> bool {
        *self == CheckResult::Linearizable
    }

    /// Returns the counterexample, if the history is not linearizable.
    pub fn violation(&self) -> Option<&Counterexample> {
        match self {
            CheckResult::NotLinearizable(violation) => Some(violation),
            CheckResult::Linearizable | CheckResult::Unknown(_) => None,
        }
    }
}

/// Proof that a history is not linearizable. The same history always gives the same violation,
/// whichever engine finds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// Key of the object, if the history was split by key.
    pub key: Option<String>,
    /// Index of the call at whose return the history stops being linearizable.
    pub call: usize,
    /// The time at which `call` returned.
    pub at: u64,
    /// States that were possible just before `call` returned, at most [`STATES_SHOWN_MAX`]. Empty
    /// if there were too many to list.
    pub states_before: Vec<String>,
    /// Calls that contradict each other, in the order of their invocations, as indexes into the
    /// checked slice. `call` is one of them.
    pub calls: Vec<usize>,
    /// True if `calls` contradict each other regardless of which visited state they start in, and
    /// not only when they start in the initial state.
    pub from_any_state: bool,
    /// The violation in one sentence.
    pub reason: String,
}

/// Number of states that a [`Counterexample`] lists at most.
pub const STATES_SHOWN_MAX: usize = 16;

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(key) = &self.key {
            write!(f, "{key}: ")?;
        }
        f.write_str(&self.reason)
    }
}

/// The calls on one key.
struct Part<'h, O, R> {
    calls: Vec<&'h Call<O, R>>,
    /// The index of each call in the whole history.
    indexes: Vec<usize>,
}

impl<O, R> Part<'_, O, R> {
    fn new() -> Self {
        Self { calls: Vec::new(), indexes: Vec::new() }
    }

    /// Makes a violation of this part refer to the whole history.
    fn locate(&self, violation: &mut Counterexample, key: String) {
        violation.key = Some(key);
        violation.call = self.indexes[violation.call];
        for call in &mut violation.calls {
            *call = self.indexes[*call];
        }
    }
}

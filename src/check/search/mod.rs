//! Decides whether a history of calls is linearizable: whether each call can have taken effect at
//! one instant between its invocation and its return.
//!
//! A history is split by key, because it is linearizable if and only if each key's part is (Horn &
//! Kroening 2015, *Faster linearizability checking via P-compositionality*). Nothing here reads a
//! clock. In reading order:
//!
//! - `history`: the form in which the engines read the calls
//! - `cached_spec`: numbers the states of a specification, and computes each step once
//! - `race`: runs two engines that search for a valid order, and takes the first result
//! - `budget`: limits the search
//! - `dfs`: the engine that is fast when a history is linearizable
//! - `frontier`: the engine that is fast when it is not
//! - `open_sets`: the data structures with which the engines memoise visited configurations
//! - `minimise`: reduces a violation to a few calls

mod budget;
mod cached_spec;
mod dfs;
mod frontier;
mod history;
mod minimise;
mod open_sets;
mod race;

use std::collections::BTreeMap;
use std::fmt;

use rayon::prelude::*;

pub use budget::{Budget, OUT_OF_BUDGET};
pub use race::Engines;

use crate::call::Call;
use crate::spec::Spec;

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
        return CheckResult::Unknown("there are no operations to check".to_owned());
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
        return CheckResult::Unknown("there are no operations to check".to_owned());
    }
    let mut parts: BTreeMap<K, Part<'h, S>> = BTreeMap::new();
    for (index, item) in history.iter().enumerate() {
        let (key, call) = split(item);
        let part = parts.entry(key).or_default();
        part.0.push(index);
        part.1.push(call);
    }
    let parts: Vec<_> = parts.into_iter().collect();
    let verdicts: Vec<CheckResult> = parts
        .par_iter()
        .map(|(key, (indexes, calls))| {
            let spec = spec(key, calls);
            match race::check_object(&spec, calls, budget, Engines::Race) {
                CheckResult::NotLinearizable(mut violation) => {
                    violation.key = Some(key.to_string());
                    violation.call = indexes[violation.call];
                    violation.calls.iter_mut().for_each(|call| *call = indexes[*call]);
                    CheckResult::NotLinearizable(violation)
                }
                CheckResult::Unknown(reason) if parts.len() > 1 => {
                    CheckResult::Unknown(format!("{key}: {reason}"))
                }
                result @ (CheckResult::Linearizable | CheckResult::Unknown(_)) => result,
            }
        })
        .collect();
    worst(verdicts)
}

/// Calls of one object, with their indexes in the whole history.
type Part<'h, S> = (Vec<usize>, Vec<&'h Call<<S as Spec>::Op, <S as Spec>::Ret>>);

/// Combines the results of all parts: a violation beats unknown, unknown beats linearizable, and
/// the earliest violation wins.
pub fn worst(verdicts: impl IntoIterator<Item = CheckResult>) -> CheckResult {
    let mut worst = CheckResult::Linearizable;
    for verdict in verdicts {
        worst = match (worst, verdict) {
            (CheckResult::NotLinearizable(a), CheckResult::NotLinearizable(b)) => {
                CheckResult::NotLinearizable(if b.at < a.at { b } else { a })
            }
            (
                CheckResult::NotLinearizable(a),
                CheckResult::Linearizable | CheckResult::Unknown(_),
            ) => CheckResult::NotLinearizable(a),
            (
                CheckResult::Linearizable | CheckResult::Unknown(_),
                CheckResult::NotLinearizable(b),
            ) => CheckResult::NotLinearizable(b),
            (CheckResult::Unknown(reason), CheckResult::Linearizable | CheckResult::Unknown(_)) => {
                CheckResult::Unknown(reason)
            }
            (
                CheckResult::Linearizable,
                verdict @ (CheckResult::Linearizable | CheckResult::Unknown(_)),
            ) => verdict,
        };
    }
    worst
}

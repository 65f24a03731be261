//! Checks whether a run is *linearizable*: whether a single server that handles one operation at a
//! time could have produced its results.
//!
//! The search itself is in `quorate_check`. This module splits the history by key (a name, group or
//! register), checks the keys in parallel, and translates a counterexample back into the run's
//! operations. Splitting is sound because a history is linearizable if the history of each key is.

use std::collections::BTreeMap;

use quorate_check::models::{check_groups, check_names, check_registers};
use quorate_check::{Budget, CheckResult, Counterexample};
use rayon::prelude::*;

use super::ops::{self, ClientOp, OpIndex};
use super::timeline::Timeline;
use crate::formats::own;
use crate::shared::history::{ObjectKey, Operation};

/// Step limit per search engine and key. Unlike a time limit, it gives the same verdict on every
/// machine. It amounts to about a second at worst.
const STEPS_MAX: u64 = 3_000_000;

/// The operations that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Names,
    Groups,
    Registers,
    /// Names and groups, ignoring reads.
    Writes,
}

/// The result for one key.
pub enum KeyResult {
    Linearizable,
    /// The return of `culprit` is the first event that no order explains. `calls` contradict it.
    NotLinearizable {
        culprit: OpIndex,
        calls: Vec<OpIndex>,
        text: String,
    },
    /// The search was given up, for this reason.
    Unknown(String),
}

/// Returns the result for each key that has operations.
pub fn check(timeline: &Timeline, scope: Scope) -> Vec<(String, KeyResult)> {
    let calls = match own::calls(&timeline.run.events) {
        Ok(calls) => calls,
        Err(misplaced) => {
            return vec![("the history".to_owned(), KeyResult::Unknown(misplaced.to_string()))];
        }
    };

    let mut results = Vec::new();
    if matches!(scope, Scope::Names | Scope::Writes) {
        let names = by_key(timeline, scope, &calls.names, &calls.name_events, |call| &call.name);
        results.extend(check_keys(timeline, names, check_names));
    }

    if matches!(scope, Scope::Groups | Scope::Writes) {
        let groups =
            by_key(timeline, scope, &calls.groups, &calls.group_events, |call| &call.group);
        results.extend(check_keys(timeline, groups, check_groups));
    }

    if scope == Scope::Registers {
        let registers =
            by_key(timeline, scope, &calls.registers, &calls.register_events, |call| &call.key);
        results.extend(check_keys(timeline, registers, check_registers));
    }
    results
}

/// The operations on one key.
struct KeyCalls<'c, C> {
    key: &'c String,
    /// The operations in the checker's format.
    calls: Vec<C>,
    /// The index of each of `calls` in [`Timeline::ops`].
    ops: Vec<OpIndex>,
}

/// A search for a linearization of one key's operations.
type KeyChecker<C> = fn(&[C], &Budget) -> CheckResult;

/// Sorts the operations in scope by key. `invocations` has the position of each operation's
/// invocation in the history.
fn by_key<'c, C: Clone>(
    timeline: &Timeline,
    scope: Scope,
    calls: &'c [C],
    invocations: &[usize],
    key_of: impl Fn(&C) -> &String,
) -> Vec<KeyCalls<'c, C>> {
    let mut keys = BTreeMap::new();
    for (call, invocation) in calls.iter().zip(invocations) {
        // The expiry of a lease that was never created has no operation of its own, so index 0 is
        // used.
        let index = ops::invoked_by(&timeline.ops, *invocation).unwrap_or(OpIndex(0));

        // A keep-alive counts as a write, because its result can show that a lease has ended.
        let op = &timeline.ops[index];
        let is_write = op.writes() || matches!(op.operation, Operation::KeepAlive { .. });
        if scope == Scope::Writes && !is_write {
            continue;
        }

        let key = key_of(call);
        let of_key =
            keys.entry(key).or_insert(KeyCalls { key, calls: Vec::new(), ops: Vec::new() });
        of_key.calls.push(call.clone());
        of_key.ops.push(index);
    }
    keys.into_values().collect()
}

fn check_keys<C: Send>(
    timeline: &Timeline,
    keys: Vec<KeyCalls<C>>,
    checker: KeyChecker<C>,
) -> Vec<(String, KeyResult)> {
    keys.into_par_iter()
        .map(|of_key| (of_key.key.clone(), check_key(timeline, &of_key, checker)))
        .collect()
}

fn check_key<C>(timeline: &Timeline, of_key: &KeyCalls<C>, checker: KeyChecker<C>) -> KeyResult {
    match checker(&of_key.calls, &Budget::steps(STEPS_MAX)) {
        CheckResult::Linearizable => KeyResult::Linearizable,
        CheckResult::Unknown(reason) => KeyResult::Unknown(reason),
        CheckResult::NotLinearizable(found) => {
            // The counterexample refers to operations by their position among those of the key.
            let Counterexample { call, calls, states_before, .. } = *found;
            let culprit = of_key.ops[call];
            KeyResult::NotLinearizable {
                culprit,
                calls: calls.iter().map(|position| of_key.ops[*position]).collect(),
                text: reason(&timeline.ops[culprit], &states_before),
            }
        }
    }
}

/// Explains a counterexample: the operation that no order explains, and the states before it.
pub fn reason(culprit: &ClientOp, states_before: &[String]) -> String {
    let states = match states_before {
        [] => "but no order of the earlier requests explains that response".to_owned(),
        states => {
            let subject = match culprit.key() {
                ObjectKey::Name(_) => "the owner",
                ObjectKey::Group(_) => "the members",
                ObjectKey::Register(_) => "the value",
                ObjectKey::Other => "the state",
            };
            format!(
                "but after the earlier requests {subject} must have been {}",
                states.join(" or ")
            )
        }
    };

    // The states do not show their revisions.
    let revision = match culprit.operation {
        Operation::Members { result: Some(list), .. } if list.revision.is_some() => {
            "; the revision must also match"
        }
        _ => "",
    };
    format!("the response was “{}”, {states}{revision}", culprit.describe())
}

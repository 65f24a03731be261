//! Checks whether a single server that handles one operation at a time could have produced the
//! run's results. Each key is checked separately.

use std::collections::BTreeMap;

use quorate_check::models::{
    GroupCall, KeyedRegisterCall, NameCall, check_groups, check_names, check_registers,
};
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

/// Result for one name or group.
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
        let of_keys =
            by_key(timeline, scope, &calls.names, &calls.name_events, |call: &NameCall| &call.name);
        results.par_extend(
            of_keys
                .into_par_iter()
                .map(|(key, of)| (key.clone(), result(timeline, of, check_names))),
        );
    }
    if matches!(scope, Scope::Groups | Scope::Writes) {
        let of_keys =
            by_key(timeline, scope, &calls.groups, &calls.group_events, |call: &GroupCall| {
                &call.group
            });
        results.par_extend(
            of_keys
                .into_par_iter()
                .map(|(key, of)| (key.clone(), result(timeline, of, check_groups))),
        );
    }
    if scope == Scope::Registers {
        let of_keys = by_key(
            timeline,
            scope,
            &calls.registers,
            &calls.register_events,
            |call: &KeyedRegisterCall| &call.key,
        );
        results.par_extend(
            of_keys
                .into_par_iter()
                .map(|(key, of)| (key.clone(), result(timeline, of, check_registers))),
        );
    }
    results
}

/// One key's operations in the checker's format, and the index of each in [`Timeline::ops`].
type KeyCalls<C> = (Vec<C>, Vec<OpIndex>);

/// Sorts operations by key. `events` has the position of each operation's invocation.
fn by_key<'c, C: Clone>(
    timeline: &Timeline,
    scope: Scope,
    calls: &'c [C],
    events: &[usize],
    key: impl Fn(&C) -> &String,
) -> Vec<(&'c String, KeyCalls<C>)> {
    let mut keys = BTreeMap::<&String, KeyCalls<C>>::new();
    for (call, event) in calls.iter().zip(events) {
        // The expiry of a lease that was never created has no operation of its own, so index 0 is
        // used.
        let op = ops::invoked_by(&timeline.ops, *event).unwrap_or(OpIndex(0));
        // The result of a keep-alive can show that a lease has ended.
        let writes = timeline.ops[op].writes()
            || matches!(timeline.ops[op].operation, Operation::KeepAlive { .. });
        if writes || scope != Scope::Writes {
            let (calls, ops) = keys.entry(key(call)).or_default();
            calls.push(call.clone());
            ops.push(op);
        }
    }
    keys.into_iter().collect()
}

fn result<C>(
    timeline: &Timeline,
    (calls, ops): KeyCalls<C>,
    check: fn(&[C], &Budget) -> CheckResult,
) -> KeyResult {
    match check(&calls, &Budget::steps(STEPS_MAX)) {
        CheckResult::Linearizable => KeyResult::Linearizable,
        CheckResult::Unknown(reason) => KeyResult::Unknown(reason),
        CheckResult::NotLinearizable(found) => {
            let Counterexample { call, calls, states_before, .. } = *found;
            let text = reason(&timeline.ops[ops[call]], &states_before);
            KeyResult::NotLinearizable {
                culprit: ops[call],
                calls: calls.iter().map(|at| ops[*at]).collect(),
                text,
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

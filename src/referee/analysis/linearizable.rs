//! Checks whether one machine that takes one call at a time could have given the run's results.
//! Each name and each group is checked by itself.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use quorate_api::NodeId;
use rayon::prelude::*;
use serde::Serialize;

use super::faults::ms;
use super::ops::ClientOp;
use super::timeline::Timeline;
use crate::checker::groups::{self, GroupCall};
use crate::checker::names::{self, NameCall};
use crate::checker::{Budget, CheckResult, Violation};
use crate::formats::own::{self, MisplacedEvent};
use crate::run::history::Operation;

/// Steps of each engine for one name or group, so that the verdict is the same on every machine.
/// They take about a second at worst.
const STEPS_MAX: u64 = 3_000_000;
const SHOWN_MAX: usize = 5;

/// Result for all names, or for all groups.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Linearizability {
    /// Names or groups that had calls.
    pub checked: usize,
    pub linearizable: usize,
    pub not_linearizable: Vec<String>,
    /// Names or groups whose check was given up, with the reason.
    pub unknown: BTreeMap<String, String>,
    /// The earliest counterexamples, at most five.
    pub counter_examples: Vec<CounterExample>,
}

/// Calls that contradict each other.
#[derive(Clone, Debug, Serialize)]
pub struct CounterExample {
    pub key: String,
    pub at_ms: f64,
    pub reason: String,
    /// States that were possible just before.
    pub states_before: Vec<String>,
    pub calls: Vec<ShownCall>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ShownCall {
    pub process: u64,
    pub node: Option<NodeId>,
    pub from_ms: f64,
    pub to_ms: Option<f64>,
    pub call: String,
    /// Whether the call's return is the first event that no order explains.
    pub culprit: bool,
    /// Index of the invocation among the run's events.
    #[serde(skip)]
    pub invoked: u64,
}

pub struct LinearizabilitySummary {
    pub names: Linearizability,
    pub groups: Linearizability,
    /// Names and groups, judged by the results of writes alone.
    pub writes: Linearizability,
}

pub fn find(timeline: &Timeline) -> LinearizabilitySummary {
    checked(timeline).unwrap_or_else(|misplaced| {
        let mut none = Linearizability::default();
        none.unknown.insert("the history".to_owned(), misplaced.to_string());
        LinearizabilitySummary { names: none.clone(), groups: none.clone(), writes: none }
    })
}

fn checked(timeline: &Timeline) -> Result<LinearizabilitySummary, MisplacedEvent> {
    let calls = own::calls(&timeline.run.events)?;
    let ops: HashMap<u64, &ClientOp> = timeline.ops.iter().map(|op| (op.index, op)).collect();
    let invoked = |events: &[usize]| -> Vec<Option<&ClientOp>> {
        events.iter().map(|at| ops.get(&timeline.run.events[*at].index).copied()).collect()
    };
    let (name_ops, group_ops) = (invoked(&calls.name_events), invoked(&calls.group_events));
    let check_names = |calls: &[NameCall], ops: &[Option<&ClientOp>]| all(calls, ops, |call| &call.name, names::check);
    let check_groups =
        |calls: &[GroupCall], ops: &[Option<&ClientOp>]| all(calls, ops, |call| &call.group, groups::check);
    // The result of a keep-alive can show that a lease has ended.
    let writes = |op: &Option<&ClientOp>| {
        op.is_some_and(|op| op.writes() || matches!(op.operation, Operation::KeepAlive { .. }))
    };
    let (name_writes, name_write_ops) = only(&calls.names, &name_ops, writes);
    let (group_writes, group_write_ops) = only(&calls.groups, &group_ops, writes);
    Ok(LinearizabilitySummary {
        names: check_names(&calls.names, &name_ops),
        groups: check_groups(&calls.groups, &group_ops),
        writes: check_names(&name_writes, &name_write_ops).and(check_groups(&group_writes, &group_write_ops)),
    })
}

fn only<'a, C: Clone>(
    calls: &[C],
    ops: &[Option<&'a ClientOp<'a>>],
    wanted: impl Fn(&Option<&'a ClientOp<'a>>) -> bool,
) -> (Vec<C>, Vec<Option<&'a ClientOp<'a>>>) {
    calls.iter().cloned().zip(ops.iter().copied()).filter(|(_, op)| wanted(op)).unzip()
}

fn all<C: Clone + Sync>(
    calls: &[C],
    ops: &[Option<&ClientOp>],
    key: impl Fn(&C) -> &String,
    check: impl Fn(&[C], &Budget) -> CheckResult + Sync,
) -> Linearizability {
    let mut parts: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        parts.entry(key(call)).or_default().push(at);
    }
    let parts: Vec<(&String, Vec<usize>)> = parts.into_iter().collect();
    let verdicts: Vec<CheckResult> = parts
        .par_iter()
        .map(|(_, indexes)| {
            let part: Vec<C> = indexes.iter().map(|at| calls[*at].clone()).collect();
            check(&part, &Budget::steps(STEPS_MAX))
        })
        .collect();
    let mut found = Linearizability { checked: parts.len(), ..Linearizability::default() };
    for ((key, indexes), verdict) in parts.iter().zip(verdicts) {
        match verdict {
            CheckResult::Linearizable => found.linearizable += 1,
            CheckResult::Unknown(why) => {
                found.unknown.insert((*key).clone(), why);
            }
            CheckResult::NotLinearizable(violation) => {
                found.not_linearizable.push((*key).clone());
                let of_part: Vec<Option<&ClientOp>> = indexes.iter().map(|at| ops[*at]).collect();
                found.counter_examples.push(counter_example(key, &violation, &of_part));
            }
        }
    }
    found.in_order()
}

/// Explains a violation: the call that no order explains, and the states that were possible before.
pub fn reason(culprit: &ClientOp, states_before: &[String]) -> String {
    let states = match states_before {
        [] => "and no order of the calls before it explains that".to_owned(),
        [state] => format!("but just before only this could be the case: {state}"),
        states => format!("but just before only these could be the case: {}", states.join("; ")),
    };
    format!("{}, {states}", culprit.describe())
}

fn counter_example(key: &str, violation: &Violation, ops: &[Option<&ClientOp>]) -> CounterExample {
    let shown = |at: &usize| {
        ops[*at].map(|op| ShownCall {
            process: op.process,
            node: op.node,
            from_ms: ms(op.invoked),
            to_ms: op.acked().map(ms),
            call: op.describe(),
            culprit: *at == violation.call,
            invoked: op.index,
        })
    };
    let culprit = ops[violation.call];
    CounterExample {
        key: key.to_owned(),
        at_ms: culprit.and_then(ClientOp::acked).map(ms).unwrap_or_default(),
        reason: culprit.map_or_else(|| violation.reason.clone(), |op| reason(op, &violation.states_before)),
        states_before: violation.states_before.clone(),
        calls: violation.calls.iter().filter_map(shown).collect(),
    }
}

impl Linearizability {
    /// Adds the result for other names or groups.
    fn and(mut self, other: Self) -> Self {
        self.checked += other.checked;
        self.linearizable += other.linearizable;
        self.not_linearizable.extend(other.not_linearizable);
        self.unknown.extend(other.unknown);
        self.counter_examples.extend(other.counter_examples);
        self.in_order()
    }

    fn in_order(mut self) -> Self {
        self.counter_examples.sort_by(|a, b| a.at_ms.total_cmp(&b.at_ms));
        self.counter_examples.truncate(SHOWN_MAX);
        self
    }
}

impl fmt::Display for Linearizability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} explained", self.linearizable, self.checked)
    }
}

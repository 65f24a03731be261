//! Checks one object by racing two search engines.
//!
//! Both engines are sound and complete, so the result does not depend on which one is faster. The
//! depth-first search begins alone, because most histories are linearizable and it explains those
//! in one pass. After that both run in parallel.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};

use super::budget::{Budget, SearchOutcome, StepCounter};
use super::dfs::Dfs;
use super::frontier::{Frontier, Unexplained};
use super::history::ObjectHistory;
use super::minimise;
use super::{CheckResult, Counterexample};
use crate::call::Call;
use crate::spec::Spec;

/// The choice of search engines. All choices give the same verdict if they finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engines {
    /// Both engines run, and the first result counts.
    Race,
    /// The depth-first search, which is fast on linearizable histories.
    DepthFirst,
    /// The breadth-first search, which is fast on violations.
    Frontier,
}

/// A linearizable history without open calls takes one to three steps a call.
const HEAD_START_STEPS_PER_CALL: u64 = 4;
const HEAD_START_STEPS: u64 = 10_000;

pub(super) fn check_object<S: Spec>(
    spec: &S,
    calls: &[&Call<S::Op, S::Ret>],
    budget: &Budget,
    engines: Engines,
) -> CheckResult {
    if let Some(reason) = calls.iter().copied().find_map(invalid_times) {
        return CheckResult::Unknown(reason);
    }
    let history = ObjectHistory::new(spec, calls);
    let mut frontier = Frontier::new(spec, &history, spec.initial_states(), &[]);
    let mut counter = StepCounter::new(*budget, None);
    let found = match engines {
        Engines::DepthFirst => Dfs::new(spec, &history).run(&mut counter),
        Engines::Frontier => frontier.run(&mut counter),
        Engines::Race => {
            let head_start =
                HEAD_START_STEPS + HEAD_START_STEPS_PER_CALL * history.calls.len() as u64;
            let head_start = Budget { steps: budget.steps.min(head_start), ..*budget };
            let mut dfs = Dfs::new(spec, &history);
            match dfs.run(&mut StepCounter::new(head_start, None)) {
                SearchOutcome::Stopped(_) => race(&mut dfs, &mut frontier, budget),
                found => found,
            }
        }
    };
    match found {
        SearchOutcome::Explained => CheckResult::Linearizable,
        SearchOutcome::Stopped(reason) => CheckResult::Unknown(reason.to_owned()),
        SearchOutcome::Unexplained(call) => {
            let known = (engines != Engines::DepthFirst).then(|| frontier.unexplained()).flatten();
            CheckResult::NotLinearizable(Box::new(describe(spec, &history, calls, call, known)))
        }
    }
}

/// Returns the reason if the engines would misread the times of a call.
fn invalid_times<O: Debug, R>(call: &Call<O, R>) -> Option<String> {
    let problem = match call.complete? {
        u64::MAX => {
            "returns at u64::MAX, which is reserved. Use Call::unknown if it never returned"
        }
        complete if complete < call.invoke => {
            "returns before it is invoked. Use one monotonic clock"
        }
        _ => return None,
    };
    Some(format!("{:?} of process {} at time {} {problem}", call.op, call.process, call.invoke))
}

fn race<S: Spec>(
    dfs: &mut Dfs<'_, '_, S>,
    frontier: &mut Frontier<'_, '_, S>,
    budget: &Budget,
) -> SearchOutcome {
    let done = AtomicBool::new(false);
    let decided = |found: &SearchOutcome| {
        if !matches!(found, SearchOutcome::Stopped(_)) {
            done.store(true, Ordering::Relaxed);
        }
    };
    let (by_depth, by_frontier) = std::thread::scope(|scope| {
        let by_depth = scope.spawn(|| {
            let found = dfs.run(&mut StepCounter::new(*budget, Some(&done)));
            decided(&found);
            found
        });
        let by_frontier = frontier.run(&mut StepCounter::new(*budget, Some(&done)));
        decided(&by_frontier);
        (by_depth.join().expect("an engine does not panic"), by_frontier)
    });
    match (by_depth, by_frontier) {
        (SearchOutcome::Stopped(_), SearchOutcome::Stopped(reason)) => {
            SearchOutcome::Stopped(reason)
        }
        (SearchOutcome::Stopped(_), found) | (found, _) => found,
    }
}

fn describe<S: Spec>(
    spec: &S,
    history: &ObjectHistory<'_, S>,
    calls: &[&Call<S::Op, S::Ret>],
    call: u32,
    known: Option<Unexplained<S::State>>,
) -> Counterexample {
    let explanation = minimise::explain(spec, history, call, known);
    let culprit = history.call(explanation.culprit);
    let called = calls[culprit.index as usize];
    let returned = match &called.result {
        Some(result) => format!("returned {result:?}"),
        None => "returned".to_owned(),
    };
    let states = match &explanation.states_before[..] {
        [] => "no order of the operations explains it".to_owned(),
        [state] => format!("the state can only have been {state}"),
        states if explanation.states_complete => {
            format!("the state can only have been one of {}", states.join(", "))
        }
        states => format!("no possible state explains it, among them {}", states.join(", ")),
    };
    Counterexample {
        key: None,
        call: culprit.index as usize,
        at: culprit.complete,
        reason: format!("{:?} of process {} {returned}, but {states}", called.op, called.process),
        states_before: explanation.states_before,
        calls: explanation.calls.iter().map(|&call| history.call(call).index as usize).collect(),
        from_any_state: explanation.from_any_state,
    }
}

//! Checks one object by racing two search engines.
//!
//! The depth-first search ([`super::dfs`]) needs only one valid order, so it is fast on a
//! linearizable history, but it may backtrack for a long time before it can report a violation. The
//! frontier search ([`super::frontier`]) follows all orders together, and stops at the first return
//! that none of them explains. Nobody knows in advance which case applies, so both engines run, as
//! in Lowe's competition parallel (Lowe 2017, *Testing for linearizability*).
//!
//! Both engines are sound and complete, so the verdict does not depend on which one is faster.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};

use super::budget::{Budget, SearchOutcome, StepCounter};
use super::dfs::Dfs;
use super::frontier::Frontier;
use super::history::{NEVER, ObjectHistory};
use super::minimise::{self, Explanation};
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

/// The steps for which the depth-first search runs alone: a base, and an allowance for each call.
/// A linearizable history without open calls takes one to three steps for each call.
const HEAD_START_STEPS: u64 = 10_000;
const HEAD_START_STEPS_PER_CALL: u64 = 4;

/// Checks the calls on one object. The indexes in a counterexample refer to `calls`.
pub(super) fn check_object<S: Spec>(
    spec: &S,
    calls: &[&Call<S::Op, S::Ret>],
    budget: &Budget,
    engines: Engines,
) -> CheckResult {
    for call in calls {
        if let Err(reason) = validate_times(call) {
            return CheckResult::Unknown(reason);
        }
    }

    let history = ObjectHistory::new(spec, calls);
    let mut frontier = Frontier::new(spec, &history, spec.initial_states(), &[]);
    let outcome = match engines {
        Engines::DepthFirst => Dfs::new(spec, &history).run(&mut StepCounter::new(*budget, None)),
        Engines::Frontier => frontier.run(&mut StepCounter::new(*budget, None)),
        Engines::Race => race(spec, &history, &mut frontier, budget),
    };

    match outcome {
        SearchOutcome::Explained => CheckResult::Linearizable,
        SearchOutcome::Stopped(reason) => CheckResult::Unknown(reason.to_owned()),
        SearchOutcome::Unexplained(call) => {
            let explanation = minimise::explain(spec, &history, call, frontier.failure());
            CheckResult::NotLinearizable(Box::new(counterexample(&history, calls, explanation)))
        }
    }
}

/// Rejects a call whose times the engines would misread.
fn validate_times<O: Debug, R>(call: &Call<O, R>) -> Result<(), String> {
    let problem = match call.complete {
        Some(NEVER) => {
            "returns at u64::MAX, which is reserved. Use Call::unknown if it never returned"
        }
        Some(complete) if complete < call.invoke => {
            "returns before it is invoked. Use one monotonic clock"
        }
        Some(_) | None => return Ok(()),
    };
    Err(format!("{:?} of process {} at time {} {problem}", call.op, call.process, call.invoke))
}

/// Runs both engines, and returns the first verdict.
fn race<S: Spec>(
    spec: &S,
    history: &ObjectHistory<'_, S>,
    frontier: &mut Frontier<'_, '_, S>,
    budget: &Budget,
) -> SearchOutcome {
    // Most histories are linearizable, and the depth-first search explains them in one pass. It
    // therefore gets a head start, which usually saves the second thread.
    let steps = HEAD_START_STEPS + HEAD_START_STEPS_PER_CALL * history.calls.len() as u64;
    let head_start = Budget { steps: budget.steps.min(steps), ..*budget };
    let mut dfs = Dfs::new(spec, history);
    let outcome = dfs.run(&mut StepCounter::new(head_start, None));
    if is_verdict(&outcome) {
        return outcome;
    }

    // The depth-first search continues where it stopped, and the frontier search joins it.
    let decided = AtomicBool::new(false);
    let (dfs_outcome, frontier_outcome) = std::thread::scope(|scope| {
        let dfs_thread = scope.spawn(|| compete(budget, &decided, |counter| dfs.run(counter)));
        let frontier_outcome = compete(budget, &decided, |counter| frontier.run(counter));
        (dfs_thread.join().expect("an engine does not panic"), frontier_outcome)
    });
    if is_verdict(&dfs_outcome) { dfs_outcome } else { frontier_outcome }
}

/// Runs one engine of a race. A verdict sets `decided`, which cancels the other engine. An engine
/// that merely gives up lets the other one continue.
fn compete(
    budget: &Budget,
    decided: &AtomicBool,
    engine: impl FnOnce(&mut StepCounter) -> SearchOutcome,
) -> SearchOutcome {
    let outcome = engine(&mut StepCounter::new(*budget, Some(decided)));
    if is_verdict(&outcome) {
        decided.store(true, Ordering::Relaxed);
    }
    outcome
}

fn is_verdict(outcome: &SearchOutcome) -> bool {
    !matches!(outcome, SearchOutcome::Stopped(_))
}

/// Puts an explanation into words, and translates its ids to indexes into `calls`.
fn counterexample<S: Spec>(
    history: &ObjectHistory<'_, S>,
    calls: &[&Call<S::Op, S::Ret>],
    explanation: Explanation,
) -> Counterexample {
    let culprit = history.call(explanation.culprit);
    let Call { op, process, result, .. } = calls[culprit.index as usize];

    let returned = match result {
        Some(result) => format!("returned {result:?}"),
        None => "returned".to_owned(),
    };
    let objection = match &explanation.states_before[..] {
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
        reason: format!("{op:?} of process {process} {returned}, but {objection}"),
        states_before: explanation.states_before,
        calls: explanation.calls.iter().map(|&id| history.call(id).index as usize).collect(),
        from_any_state: explanation.from_any_state,
    }
}

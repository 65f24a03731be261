//! Reduces a violation to a few calls that contradict each other.
//!
//! An engine only names the *culprit*: the call whose return is the first that no order explains.
//! A reader also needs the calls that the culprit contradicts, without thousands of others.
//!
//! Simply dropping a call can create a new contradiction, for example if the call wrote a value
//! that another call read. The history is therefore only changed in ways that allow more orders, so
//! that any remaining contradiction is also one of the original:
//!
//! - A call that is left out becomes a *ghost*: it can take effect at any time, any number of
//!   times, or never. Ghosts that only read are dropped.
//! - The history ends at the culprit's return. Calls that are still pending become ghosts.
//! - The history may begin later, in any state that the search reached. Calls that returned before
//!   the new beginning are dropped.
//!
//! For example, take the sequential calls `write 1`, `read 1`, `write 2`, `read 1`. The last two
//! contradict each other in whichever state they begin, so the first two are not reported.
//!
//! Within these rules, delta debugging removes ever smaller chunks of calls as long as the
//! contradiction remains (Zeller & Hildebrandt 2002, *Simplifying and isolating failure-inducing
//! input*). Each *trial* is a frontier search of the remaining calls. Trials are limited by steps,
//! not by time, so the result is the same on every machine, though not always minimal.

use std::ops::Range;

use super::STATES_SHOWN_MAX;
use super::budget::{Budget, SearchOutcome, StepCounter};
use super::frontier::{Failure, Frontier};
use super::history::{CallId, ClassId, ObjectHistory};
use crate::spec::Spec;

/// Step limit for finding the states before the violation. If it is exceeded, the explanation lists
/// no states.
const STATES_STEPS_MAX: u64 = 3_000_000;

/// Step limit for all trials together: a base, and an allowance for each state that was reached.
const ALL_TRIALS_STEPS: u64 = 500_000;
const ALL_TRIALS_STEPS_PER_STATE: u64 = 20;

/// Step limit for one trial: a base, and an allowance for each call and each initial state. Without
/// the limit, ghosts that keep creating states, such as appends, would use the whole budget.
const TRIAL_STEPS: u64 = 2_000;
const TRIAL_STEPS_PER_CALL: u64 = 100;
const TRIAL_STEPS_PER_STATE: u64 = 10;

/// The material for a counterexample.
pub(super) struct Explanation {
    pub culprit: CallId,
    /// The states that were possible just before the culprit returned, or none if they are unknown.
    pub states_before: Vec<String>,
    /// False if `states_before` was truncated.
    pub states_complete: bool,
    /// The calls that contradict each other, in ascending order. The culprit is one of them.
    pub calls: Vec<CallId>,
    /// True if the calls contradict each other from every state that the search reached.
    pub from_any_state: bool,
}

/// Explains why no order explains the return of the call `unexplained`. `failure` is present if the
/// frontier search has already arrived at that return.
pub(super) fn explain<S: Spec>(
    spec: &S,
    history: &ObjectHistory<'_, S>,
    unexplained: CallId,
    failure: Option<Failure<S::State>>,
) -> Explanation {
    // Shortcuts use knowledge of later calls, so a specification with shortcuts can fail earlier
    // than the plain one. Prefer the plain failure, which does not depend on later calls.
    let plain_spec = spec.without_shortcuts();
    let plain_failure = plain_spec.as_ref().and_then(|plain| find_failure(plain, history));
    let (culprit, failure) = match plain_failure {
        Some((culprit, failure)) => (culprit, Some(failure)),
        None => (unexplained, reproducible_failure(spec, history, failure)),
    };

    let (states_before, all_states) = match &failure {
        Some(failure) => (&failure.states_before[..], Some(&failure.all_states[..])),
        None => (&[][..], None),
    };
    let state_count = all_states.unwrap_or_default().len() as u64;
    let mut reducer = Reducer {
        spec: plain_spec.as_ref().unwrap_or(spec),
        history,
        culprit,
        steps_left: ALL_TRIALS_STEPS + ALL_TRIALS_STEPS_PER_STATE * state_count,
    };
    let (calls, start) = reducer.reduce(all_states);

    let shown = states_before.iter().take(STATES_SHOWN_MAX);
    Explanation {
        culprit,
        states_before: shown.map(|state| format!("{state:?}")).collect(),
        states_complete: states_before.len() <= STATES_SHOWN_MAX,
        calls,
        from_any_state: matches!(start, Start::AnyState { .. }),
    }
}

/// Runs a frontier search, and returns the call at which it fails. Returns `None` if the search
/// succeeds or takes too long.
fn find_failure<S: Spec>(
    spec: &S,
    history: &ObjectHistory<'_, S>,
) -> Option<(CallId, Failure<S::State>)> {
    let mut frontier = Frontier::new(spec, history, spec.initial_states(), &[]);
    let mut counter = StepCounter::new(Budget::steps(STATES_STEPS_MAX), None);
    match frontier.run(&mut counter) {
        SearchOutcome::Unexplained(call) => Some((call, frontier.failure()?)),
        SearchOutcome::Explained | SearchOutcome::Stopped(_) => None,
    }
}

/// Returns what [`find_failure`] would learn, and reuses a `known` failure to save the search.
fn reproducible_failure<S: Spec>(
    spec: &S,
    history: &ObjectHistory<'_, S>,
    known: Option<Failure<S::State>>,
) -> Option<Failure<S::State>> {
    match known {
        Some(failure) if failure.steps <= STATES_STEPS_MAX => Some(failure),
        // Using this failure would make the explanation depend on which engine won the race.
        Some(_) => None,
        None => find_failure(spec, history).map(|(_, failure)| failure),
    }
}

/// The beginning of a reduced history.
enum Start<'s, T> {
    /// The beginning of the original history, in one of the specification's initial states.
    Initial,
    /// A later time, in any of these states.
    AnyState { time: u64, states: &'s [T] },
}

/// The delta debugging of one violation.
///
/// The kept calls always ascend, include the culprit, and are known to be contradictory. The
/// reduction can therefore stop whenever its steps run out.
struct Reducer<'p, 'a, S: Spec> {
    spec: &'p S,
    history: &'p ObjectHistory<'a, S>,
    culprit: CallId,
    steps_left: u64,
}

impl<S: Spec> Reducer<'_, '_, S> {
    /// Returns a few contradictory calls, and their beginning. `all_states` are the states that the
    /// search reached, if they are known.
    fn reduce<'s>(
        &mut self,
        all_states: Option<&'s [S::State]>,
    ) -> (Vec<CallId>, Start<'s, S::State>) {
        debug_assert!(!self.history.call(self.culprit).is_open(), "the culprit never returned");
        let end = self.end();
        let ids = 0..self.history.calls.len() as CallId;
        let returned: Vec<CallId> =
            ids.filter(|&id| self.history.call(id).complete <= end).collect();

        // A contradiction is usually recent, and a suffix discards most calls in a few trials.
        let suffix = all_states.and_then(|states| self.contradictory_suffix(&returned, states));
        let (kept, start) = suffix.unwrap_or((returned, Start::Initial));

        (self.remove_chunks(kept, &start), start)
    }

    /// Returns the time of the culprit's return, at which every reduced history ends.
    fn end(&self) -> u64 {
        self.history.call(self.culprit).complete
    }

    /// Looks for a suffix of `calls` that is contradictory from all of `states`. The first suffix
    /// begins at the culprit, and each further one reaches twice as far back.
    fn contradictory_suffix<'s>(
        &mut self,
        calls: &[CallId],
        states: &'s [S::State],
    ) -> Option<(Vec<CallId>, Start<'s, S::State>)> {
        let position = calls.binary_search(&self.culprit).expect("the culprit is in the history");
        let mut length = 1;
        while length < position && self.steps_left > 0 {
            let time = self.history.call(calls[position + 1 - length]).invoke;
            let suffix: Vec<CallId> =
                calls.iter().copied().filter(|&id| self.history.call(id).invoke >= time).collect();

            let start = Start::AnyState { time, states };
            if self.is_contradictory(&suffix, &start) {
                return Some((suffix, start));
            }
            length *= 2;
        }
        None
    }

    /// Removes the chunks that the contradiction does not need: halves of the calls, then quarters,
    /// and finally single calls.
    fn remove_chunks(&mut self, mut kept: Vec<CallId>, start: &Start<S::State>) -> Vec<CallId> {
        debug_assert!(!kept.is_empty(), "the culprit was removed");
        let mut chunk_len = kept.len().div_ceil(2);
        while self.steps_left > 0 {
            let mut position = 0;
            while position < kept.len() {
                let chunk = position..kept.len().min(position + chunk_len);
                let fewer = self.without_chunk(&kept, &chunk);
                if fewer.len() < kept.len() && self.is_contradictory(&fewer, start) {
                    // The next chunk has moved up to `position`.
                    kept = fewer;
                } else {
                    position = chunk.end;
                }
            }

            if chunk_len == 1 {
                break;
            }
            chunk_len = chunk_len.div_ceil(2);
        }
        kept
    }

    /// Returns the calls outside a range of positions, and the culprit wherever it is.
    fn without_chunk(&self, calls: &[CallId], chunk: &Range<usize>) -> Vec<CallId> {
        let mut rest = Vec::new();
        for (position, &id) in calls.iter().enumerate() {
            if !chunk.contains(&position) || id == self.culprit {
                rest.push(id);
            }
        }
        rest
    }

    /// Runs a trial, and returns whether it proved that no order explains the `kept` calls. A trial
    /// that runs out of steps proves nothing.
    fn is_contradictory(&mut self, kept: &[CallId], start: &Start<S::State>) -> bool {
        let (start_time, initial_states) = match *start {
            Start::Initial => (0, self.spec.initial_states()),
            Start::AnyState { time, states } => (time, states.to_vec()),
        };
        let ghosts = self.ghosts(kept, start_time);
        let part = self.history.part(kept);

        let steps = TRIAL_STEPS
            + TRIAL_STEPS_PER_CALL * kept.len() as u64
            + TRIAL_STEPS_PER_STATE * initial_states.len() as u64;
        let mut counter = StepCounter::new(Budget::steps(steps.min(self.steps_left)), None);
        let outcome = Frontier::new(self.spec, &part, initial_states, &ghosts).run(&mut counter);

        // Preparing a trial scans the whole history, which costs time as well.
        let preparation_steps = 1 + self.history.calls.len() as u64 / 2;
        self.steps_left = self.steps_left.saturating_sub(counter.steps + preparation_steps);
        matches!(outcome, SearchOutcome::Unexplained(_))
    }

    /// Returns the classes of the calls that are left out, but may have changed the state between
    /// `start_time` and the culprit's return.
    fn ghosts(&self, kept: &[CallId], start_time: u64) -> Vec<ClassId> {
        let end = self.end();
        let mut ghosts = Vec::new();
        for (id, call) in self.history.calls.iter().enumerate() {
            let overlaps = call.invoke <= end && call.complete >= start_time;
            if !call.is_read && overlaps && kept.binary_search(&(id as CallId)).is_err() {
                ghosts.push(call.class);
            }
        }

        ghosts.sort_unstable();
        ghosts.dedup();
        ghosts
    }
}

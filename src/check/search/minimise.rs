//! Reduces a violation to a few calls that contradict each other.
//!
//! Dropping a call can create a contradiction, for example if the call wrote a value that another
//! one read. So the history is only changed in ways that allow more orders, and what remains is a
//! violation of the original:
//!
//! - The history is cut at the first event that no order explains. Calls that return later become
//!   ghosts.
//! - A call that is left out becomes a *ghost*: it can take effect at any time, any number of
//!   times, or never. Ghosts that only read are dropped.
//! - The calls that returned before the first remaining one are replaced by any state that the
//!   search reached.
//!
//! Within these rules, delta debugging removes ever smaller chunks of calls as long as the
//! contradiction remains (Zeller & Hildebrandt 2002, *Simplifying and isolating failure-inducing
//! input*). Tests are limited by steps, not by time, so the result is the same on every machine,
//! though not always minimal.

use super::STATES_SHOWN_MAX;
use super::budget::{Budget, SearchOutcome, StepCounter};
use super::frontier::{Frontier, Unexplained};
use super::history::{ObjectHistory, PreparedCall};
use crate::spec::Spec;

pub(super) struct Explanation {
    pub culprit: u32,
    pub states_before: Vec<String>,
    /// Whether `states_before` is complete.
    pub states_complete: bool,
    pub calls: Vec<u32>,
    pub from_any_state: bool,
}

/// Step limit for finding the states before the violation. If it is exceeded, the explanation lists
/// no states.
const STATES_STEPS_MAX: u64 = 3_000_000;
/// Step limit for all tests together.
const TESTS_STEPS_MAX: u64 = 500_000;
const TESTS_STEPS_PER_STATE: u64 = 20;
/// Base step limit for one test, so that ghosts that keep creating states, such as appends, cannot
/// use the whole budget.
const TEST_STEPS_LEAST: u64 = 2_000;
const TEST_STEPS_PER_CALL: u64 = 100;
const TEST_STEPS_PER_STATE: u64 = 10;

/// Explains why no order explains the return of `found`. `known` comes from the frontier search.
///
/// Shortcuts use knowledge of later calls, so a specification with shortcuts can fail earlier than
/// one without. The explanation uses the later, plain failure if the search finds it.
pub(super) fn explain<S: Spec>(
    spec: &S,
    history: &ObjectHistory<'_, S>,
    found: u32,
    known: Option<Unexplained<S::State>>,
) -> Explanation {
    let plain = spec.without_shortcuts();
    let (culprit, known) = match plain.as_ref().and_then(|plain| first_event(plain, history)) {
        Some((culprit, known)) => (culprit, Some(known)),
        // The result must not depend on whether the frontier search ran before.
        None => match known {
            Some(known) => (found, (known.steps <= STATES_STEPS_MAX).then_some(known)),
            None => (found, first_event(spec, history).map(|(_, known)| known)),
        },
    };
    let state_count = known.as_ref().map_or(0, |known| known.all_states.len() as u64);
    let steps_left = TESTS_STEPS_MAX + TESTS_STEPS_PER_STATE * state_count;
    let spec = plain.as_ref().unwrap_or(spec);
    let mut search = Search { spec, history, culprit, known: known.as_ref(), steps_left };
    let (calls, from_any_state) = search.run();
    let states = known.as_ref().map_or(&[][..], |known| &known.states_before);
    Explanation {
        culprit,
        states_before: states
            .iter()
            .take(STATES_SHOWN_MAX)
            .map(|state| format!("{state:?}"))
            .collect(),
        states_complete: states.len() <= STATES_SHOWN_MAX,
        calls,
        from_any_state,
    }
}

/// Returns the first unexplained return and the search's end, or `None` if the search took too
/// long.
fn first_event<S: Spec>(
    spec: &S,
    history: &ObjectHistory<'_, S>,
) -> Option<(u32, Unexplained<S::State>)> {
    let mut frontier = Frontier::new(spec, history, spec.initial_states(), &[]);
    match frontier.run(&mut StepCounter::new(Budget::steps(STATES_STEPS_MAX), None)) {
        SearchOutcome::Unexplained(call) => frontier.unexplained().map(|known| (call, known)),
        SearchOutcome::Explained | SearchOutcome::Stopped(_) => None,
    }
}

struct Search<'p, 'a, S: Spec> {
    spec: &'p S,
    history: &'p ObjectHistory<'a, S>,
    culprit: u32,
    known: Option<&'p Unexplained<S::State>>,
    steps_left: u64,
}

impl<S: Spec> Search<'_, '_, S> {
    fn run(&mut self) -> (Vec<u32>, bool) {
        let end = self.history.call(self.culprit).complete;
        // In the order of their invocations.
        let whole: Vec<u32> = (0..self.history.calls.len() as u32)
            .filter(|&call| self.history.call(call).complete <= end)
            .collect();
        let (mut kept, from) = self.window(&whole);
        let mut piece = kept.len().div_ceil(2);
        while piece > 0 && self.steps_left > 0 {
            let mut at = 0;
            while at < kept.len() {
                let start = at;
                let stop = (at + piece).min(kept.len());
                let fewer: Vec<u32> = (0..kept.len())
                    .filter(|position| {
                        !(start..stop).contains(position) || kept[*position] == self.culprit
                    })
                    .map(|position| kept[position])
                    .collect();
                if fewer.len() < kept.len() && self.contradicts(&fewer, from) {
                    kept = fewer;
                } else {
                    at = stop;
                }
            }
            piece = if piece == 1 { 0 } else { piece.div_ceil(2) };
        }
        (kept, from.is_some())
    }

    /// Returns a suffix of the calls up to the culprit's return that is contradictory from any
    /// state, together with its start time. Returns all calls if there is no such suffix.
    fn window(&mut self, whole: &[u32]) -> (Vec<u32>, Option<u64>) {
        let position = whole.binary_search(&self.culprit).expect("the culprit is in the history");
        let mut size = 1;
        while self.known.is_some() && size < position && self.steps_left > 0 {
            let from = self.history.call(whole[position + 1 - size]).invoke;
            let kept: Vec<u32> = whole
                .iter()
                .copied()
                .filter(|&call| self.history.call(call).invoke >= from)
                .collect();
            if self.contradicts(&kept, Some(from)) {
                return (kept, Some(from));
            }
            size *= 2;
        }
        (whole.to_vec(), None)
    }

    /// Returns whether the kept calls are provably contradictory when all other calls become
    /// ghosts.
    fn contradicts(&mut self, kept: &[u32], from: Option<u64>) -> bool {
        let end = self.history.call(self.culprit).complete;
        let start = from.unwrap_or(0);
        let mut ghosts = Vec::new();
        for (call, prepared) in self.history.calls.iter().enumerate() {
            let PreparedCall { invoke, complete, read, class, .. } = *prepared;
            if !read
                && invoke <= end
                && complete >= start
                && kept.binary_search(&(call as u32)).is_err()
            {
                ghosts.push(class);
            }
        }
        ghosts.sort_unstable();
        ghosts.dedup();
        let part = self.history.part(kept);
        let initial = match (from, self.known) {
            (Some(_), Some(known)) => known.all_states.clone(),
            (None, _) | (_, None) => self.spec.initial_states(),
        };
        let most = TEST_STEPS_LEAST
            + TEST_STEPS_PER_CALL * kept.len() as u64
            + TEST_STEPS_PER_STATE * initial.len() as u64;
        let mut counter = StepCounter::new(Budget::steps(most.min(self.steps_left)), None);
        let found = Frontier::new(self.spec, &part, initial, &ghosts).run(&mut counter);
        // Preparing a test costs time as well.
        self.steps_left =
            self.steps_left.saturating_sub(counter.steps + 1 + self.history.calls.len() as u64 / 2);
        matches!(found, SearchOutcome::Unexplained(_))
    }
}

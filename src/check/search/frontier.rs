//! Breadth-first search that follows all possible orders from one return to the next.
//!
//! A call is *pending* between its invocation and its return, and it is *taken* once an order has
//! applied it to the state. A *configuration* is a state together with the pending calls that were
//! taken. The *frontier* is the set of configurations that explain the history so far.
//!
//! Nothing is taken until a call returns. Each configuration is then extended by pending calls, in
//! all orders that end with the returning call (just-in-time linearization: Lowe 2017, *Testing for
//! linearizability*, section 5). The results *survive* the return, and form the next frontier.
//!
//! ```text
//! A  [-------]             write 1     After A: state 1, or state 1 with B taken before A.
//! B     [-------]          write 2     After B: state 2, or state 1.
//! C                [---]   read 3      After C: nothing survives, so C is the violation.
//! ```
//!
//! The search works with *classes* of interchangeable calls (see [`super::history`]), and with sets
//! of pending calls in which each call is one bit, its *slot* (see [`super::pending`]).
//!
//! The size of the frontier depends on how many calls overlap, not on the length of the history.
//!
//! Two more kinds of calls can extend a configuration. An *open* call never returned, and can be
//! taken at most once (see [`super::open_sets`]). A *ghost* can be taken any number of times, and
//! exists only while a counterexample is reduced (see [`super::minimise`]).

use std::collections::{HashMap, VecDeque};

use super::budget::{CACHE_BYTES_MAX, OUT_OF_MEMORY, SearchOutcome, StepCounter, StopReason};
use super::cached_spec::{CachedSpec, StateId};
use super::history::{CallId, ClassId, ObjectHistory};
use super::open_sets::{EMPTY, MinimalSets, OpenPosition, OpenSet, OpenSets};
use super::pending::{PendingCalls, SlotSet, slots_in};
use crate::hash::FastHash;
use crate::spec::Spec;

/// Maximum number of configurations tried for one return, at about 60 bytes each.
const CONFIGURATIONS_MAX: usize = 6_000_000;
/// Size of new states that counts as one step when a ghost creates them. A ghost that appends to
/// a list creates longer and longer states, whose cost would otherwise be quadratic in the steps.
const GHOST_BYTES_PER_STEP: usize = 64;

/// A breadth-first search, which can be run once.
///
/// Invariants:
/// - Configurations refer only to the slots of pending calls. Slots are reused, so a stale
///   reference would be mistaken for a later call.
/// - Only configurations that have not taken the returning call are extended. Any calls after the
///   returning call can still be taken at a later return.
pub(super) struct Frontier<'p, 'a, S: Spec> {
    history: &'p ObjectHistory<'a, S>,
    spec: CachedSpec<'p, 'a, S>,
    open_sets: OpenSets,
    ghosts: &'p [ClassId],
    /// The configurations that explain all returns so far.
    configurations: Vec<Configuration>,
    /// The number of steps that the search took, if it ended at an unexplained return.
    steps_until_failure: Option<u64>,

    // The calls that can be taken: those that have been invoked, and have not returned.
    /// The first call that has not been invoked yet.
    next_call: CallId,
    /// The position of the first open call that has not been invoked yet.
    next_open: OpenPosition,
    pending: PendingCalls,
    open_classes: Vec<OpenClass>,
    /// The index of each class in `open_classes`.
    open_class_indexes: HashMap<ClassId, usize, FastHash>,

    // The work on the current return.
    /// The slot of the returning call, as a set.
    returning: SlotSet,
    /// The configurations found that have not taken the returning call.
    reached: MinimalSets<Key>,
    /// The configurations found that have taken the returning call.
    survivors: MinimalSets<Key>,
    /// The reached configurations that have not been extended yet.
    queue: VecDeque<Configuration>,
    /// A cache of the pending reads that fit each state.
    fitting_reads: HashMap<StateId, SlotSet, FastHash>,
}

/// A state, and the calls that were taken to reach it and have not returned.
#[derive(Clone, Copy)]
struct Configuration {
    key: Key,
    /// The open calls that were taken.
    open: OpenSet,
}

/// A configuration without its open calls. Among configurations with the same key, only those with
/// minimal sets of open calls are kept.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    taken: SlotSet,
    state: StateId,
}

/// The open calls of one class. They are interchangeable, so they are taken in the order of their
/// invocations.
struct OpenClass {
    class: ClassId,
    positions: Vec<OpenPosition>,
}

/// The end of the queue at which a configuration is added. Those that have just taken an open call
/// go to the back, because one with fewer open calls often makes them redundant meanwhile.
#[derive(Clone, Copy)]
enum QueueEnd {
    Front,
    Back,
}

/// The knowledge of a search that ended at an unexplained return.
pub(super) struct Failure<T> {
    /// The number of steps that the search took.
    pub steps: u64,
    /// The states that were possible just before the return.
    pub states_before: Vec<T>,
    /// All states that the search reached.
    pub all_states: Vec<T>,
}

impl<'p, 'a, S: Spec> Frontier<'p, 'a, S> {
    pub fn new(
        spec: &'p S,
        history: &'p ObjectHistory<'a, S>,
        initial_states: Vec<S::State>,
        ghosts: &'p [ClassId],
    ) -> Self {
        let mut spec = CachedSpec::new(spec, history);
        let mut configurations = Vec::with_capacity(initial_states.len());
        for state in initial_states {
            let key = Key { taken: 0, state: spec.intern(state) };
            configurations.push(Configuration { key, open: EMPTY });
        }

        Self {
            history,
            spec,
            open_sets: OpenSets::new(history.opens.len()),
            ghosts,
            configurations,
            steps_until_failure: None,
            next_call: 0,
            next_open: 0,
            pending: PendingCalls::new(),
            open_classes: Vec::new(),
            open_class_indexes: HashMap::default(),
            returning: 0,
            reached: MinimalSets::new(),
            survivors: MinimalSets::new(),
            queue: VecDeque::new(),
            fitting_reads: HashMap::default(),
        }
    }

    /// Searches until there is a verdict, or until the search exceeds one of its limits.
    pub fn run(&mut self, counter: &mut StepCounter) -> SearchOutcome {
        debug_assert_eq!(self.returning, 0, "the search has run before");

        for &returning in &self.history.returns {
            // Any call that has been invoked by now can take effect before this return.
            let now = self.history.call(returning).complete;
            if let Err(reason) = self.admit_calls_until(now) {
                return SearchOutcome::Stopped(reason);
            }

            let slot = self.pending.slot_of(returning).expect("a returning call is pending");
            if let Err(reason) = self.advance_past_return(slot, counter) {
                return SearchOutcome::Stopped(reason);
            }
            if self.configurations.is_empty() {
                self.steps_until_failure = Some(counter.steps);
                return SearchOutcome::Unexplained(returning);
            }
            self.pending.release(slot);
        }

        debug_assert_eq!(self.pending.all(), 0, "calls are pending after the last return");
        SearchOutcome::Explained
    }

    /// Returns what the search has learned, if it ended at an unexplained return.
    pub fn failure(&self) -> Option<Failure<S::State>> {
        let steps = self.steps_until_failure?;

        // Nothing has survived the last return, so `reached` has every state that was possible.
        let mut ids = Vec::new();
        self.reached.for_each(|key, _| ids.push(key.state));
        ids.sort_unstable();
        ids.dedup();

        let states = self.spec.states();
        let states_before = ids.into_iter().map(|id| states[id as usize].clone()).collect();
        Some(Failure { steps, states_before, all_states: states.to_vec() })
    }

    /// Makes the calls that have been invoked by `now` available to be taken.
    fn admit_calls_until(&mut self, now: u64) -> Result<(), StopReason> {
        let history = self.history;
        while let Some(call) = history.calls.get(self.next_call as usize)
            && call.invoke <= now
        {
            if call.is_open() {
                self.admit_open(self.next_call, self.next_open);
                self.next_open += 1;
            } else {
                self.pending.admit(self.next_call, call)?;
            }
            self.next_call += 1;
        }
        Ok(())
    }

    /// Makes an open call available for the rest of the search.
    fn admit_open(&mut self, id: CallId, position: OpenPosition) {
        debug_assert_eq!(self.history.opens[position as usize], id, "an open call was skipped");
        let class = self.history.call(id).class;
        let index = *self.open_class_indexes.entry(class).or_insert(self.open_classes.len());
        if index == self.open_classes.len() {
            self.open_classes.push(OpenClass { class, positions: Vec::new() });
        }
        self.open_classes[index].positions.push(position);
    }

    /// Replaces the frontier by the configurations that survive the return of the call in `slot`.
    fn advance_past_return(
        &mut self,
        slot: u8,
        counter: &mut StepCounter,
    ) -> Result<(), StopReason> {
        self.returning = 1 << slot;
        self.reached.clear();
        self.survivors.clear();
        self.fitting_reads.clear();
        self.queue.clear();

        // Configurations that have taken the call earlier survive. All others must be extended.
        for configuration in std::mem::take(&mut self.configurations) {
            self.reach(configuration, QueueEnd::Front);
        }

        while let Some(configuration) = self.queue.pop_front() {
            counter.step()?;

            // While the configuration waited, its key may have been reached with fewer open calls.
            if self.reached.is_still_minimal(configuration.key, configuration.open) {
                self.extend_by_pending_calls(configuration, counter);
                self.extend_by_ghosts(configuration, counter);
                self.extend_by_open_calls(configuration, counter);
            }

            // The extensions stop halfway if memory runs out. The survivors are then incomplete,
            // and must not lead to a verdict.
            if self.is_out_of_memory() {
                return Err(OUT_OF_MEMORY);
            }
        }

        self.survivors.for_each(|key, open| self.configurations.push(Configuration { key, open }));
        Ok(())
    }

    /// Returns whether the search has used up its memory. Once true, it stays true for this return.
    fn is_out_of_memory(&self) -> bool {
        self.reached.len() + self.survivors.len() > CONFIGURATIONS_MAX
            || self.spec.bytes() + self.open_sets.bytes() > CACHE_BYTES_MAX
    }

    /// Tries each pending call as the next one. Reads are left to [`reach`](Self::reach).
    fn extend_by_pending_calls(&mut self, from: Configuration, counter: &mut StepCounter) {
        let taken = from.key.taken;
        debug_assert_eq!(taken & self.returning, 0, "a survivor is extended");

        for slot in slots_in(self.pending.writes() & !taken) {
            counter.steps += 1;
            if self.pending.waits_for_twin(slot, taken) {
                continue;
            }

            let class = self.pending.class(slot);
            let key = Key { taken: taken | (1 << slot), ..from.key };
            self.apply(Configuration { key, ..from }, class, QueueEnd::Front);
        }
    }

    /// Tries each ghost as the next call. A ghost is never marked as taken, so it can recur.
    fn extend_by_ghosts(&mut self, from: Configuration, counter: &mut StepCounter) {
        for &class in self.ghosts {
            if self.is_out_of_memory() {
                return;
            }

            let bytes_before = self.spec.heap_bytes();
            self.apply(from, class, QueueEnd::Front);
            let new_bytes = self.spec.heap_bytes() - bytes_before;
            counter.steps += 1 + (new_bytes / GHOST_BYTES_PER_STEP) as u64;
        }
    }

    /// Tries the first untaken open call of each class as the next call.
    fn extend_by_open_calls(&mut self, from: Configuration, counter: &mut StepCounter) {
        for index in 0..self.open_classes.len() {
            if self.is_out_of_memory() {
                return;
            }
            counter.steps += 1;

            let class = self.open_classes[index].class;
            let mut positions = self.open_classes[index].positions.iter().copied();
            let untaken = positions.find(|&position| !self.open_sets.contains(from.open, position));
            if let Some(position) = untaken
                && self.spec.fits(from.key.state, class)
            {
                let open = self.open_sets.with(from.open, position);
                self.apply(Configuration { open, ..from }, class, QueueEnd::Back);
            }
        }
    }

    /// Applies a call of `class` to the state of `from`, and records each outcome. The caller has
    /// already marked the call as taken.
    fn apply(&mut self, from: Configuration, class: ClassId, end: QueueEnd) {
        let successors = self.spec.step(from.key.state, class);
        let mut choice = 0;
        while let Some(state) = self.spec.successor(successors, choice) {
            let key = Key { state, ..from.key };
            self.reach(Configuration { key, ..from }, end);
            choice += 1;
        }
    }

    /// Records a configuration as a survivor, or queues it to be extended.
    fn reach(&mut self, configuration: Configuration, end: QueueEnd) {
        let Configuration { mut key, open } = configuration;

        // A read leaves the state unchanged, so taking it early never rules out a valid order.
        key.taken |= self.reads_that_fit(key.state);
        debug_assert_eq!(key.taken & !self.pending.all(), 0, "a taken call is not pending");

        // A survivor forgets the returning call, whose slot is about to be reused.
        if key.taken & self.returning != 0 {
            key.taken &= !self.returning;
            self.survivors.insert(&self.open_sets, key, open);
            return;
        }

        let is_new = self.reached.insert(&self.open_sets, key, open);
        if is_new {
            match end {
                QueueEnd::Front => self.queue.push_front(Configuration { key, open }),
                QueueEnd::Back => self.queue.push_back(Configuration { key, open }),
            }
        }
    }

    /// Returns the pending reads that can have returned their result in `state`.
    fn reads_that_fit(&mut self, state: StateId) -> SlotSet {
        if self.pending.reads() == 0 {
            return 0;
        }
        if let Some(&cached) = self.fitting_reads.get(&state) {
            return cached;
        }

        let mut fitting = 0;
        for slot in slots_in(self.pending.reads()) {
            if self.spec.fits(state, self.pending.class(slot)) {
                fitting |= 1 << slot;
            }
        }
        self.fitting_reads.insert(state, fitting);
        fitting
    }
}

//! A specification as the engines use it: states are numbers, and each step is computed once.
//!
//! A search applies the same call to the same state over and over, because many orders pass through
//! that state. States may also be large, which makes them expensive to copy, compare and hash. Each
//! distinct state is therefore stored once and given an id (interned), and the outcome of each step
//! is cached by the ids of the state and of the call's class (see [`super::history`]).

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::history::{ClassId, ObjectHistory};
use crate::hash::FastHash;
use crate::spec::Spec;

/// The position of a state among those that a [`CachedSpec`] has stored.
pub(super) type StateId = u32;

/// The states that a step can lead to. [`CachedSpec::successor`] reads them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Successors {
    /// The call cannot have returned its result in this state.
    Impossible,
    One(StateId),
    /// A range of [`CachedSpec::successor_lists`], for a nondeterministic step.
    Many {
        start: u32,
        end: u32,
    },
}

/// A specification with interned states and cached steps.
///
/// Two states have the same id if and only if they are equal. Nothing is ever evicted, so ids and
/// [`Successors`] stay valid. The engines watch [`bytes`](Self::bytes) and give up instead.
pub(super) struct CachedSpec<'p, 'a, S: Spec> {
    spec: &'p S,
    history: &'p ObjectHistory<'a, S>,
    /// All states so far, by id.
    states: Vec<S::State>,
    /// The inverse of `states`.
    ids: HashMap<S::State, StateId, FastHash>,
    steps: HashMap<Step, Successors, FastHash>,
    /// The successors of all nondeterministic steps, one list after the other.
    successor_lists: Vec<StateId>,
    /// A buffer for [`Spec::step`], which is empty between steps and reused to avoid allocations.
    scratch: Vec<S::State>,
    heap_bytes: usize,
}

/// The application of a call to a state.
#[derive(PartialEq, Eq, Hash)]
struct Step {
    state: StateId,
    class: ClassId,
}

impl<'p, 'a, S: Spec> CachedSpec<'p, 'a, S> {
    pub fn new(spec: &'p S, history: &'p ObjectHistory<'a, S>) -> Self {
        Self {
            spec,
            history,
            states: Vec::new(),
            ids: HashMap::default(),
            steps: HashMap::default(),
            successor_lists: Vec::new(),
            scratch: Vec::new(),
            heap_bytes: 0,
        }
    }

    /// Returns the states that a call of `class` can lead to from `state`.
    pub fn step(&mut self, state: StateId, class: ClassId) -> Successors {
        let step = Step { state, class };
        if let Some(&cached) = self.steps.get(&step) {
            return cached;
        }

        let mut found = std::mem::take(&mut self.scratch);
        debug_assert!(found.is_empty(), "the buffer holds the states of an earlier step");
        let (op, ret) = self.history.classes[class as usize];
        self.spec.step(&self.states[state as usize], op, ret, &mut found);

        let successors = match found.len() {
            0 => Successors::Impossible,
            1 => Successors::One(self.intern(found.remove(0))),
            _ => self.intern_list(found.drain(..)),
        };
        self.scratch = found;
        self.steps.insert(step, successors);
        successors
    }

    /// Returns whether a call of `class` can have returned its result in `state`.
    pub fn fits(&mut self, state: StateId, class: ClassId) -> bool {
        self.step(state, class) != Successors::Impossible
    }

    /// Returns the successor with the index `choice`, or `None` if there are not that many.
    pub fn successor(&self, successors: Successors, choice: u32) -> Option<StateId> {
        match successors {
            Successors::One(state) if choice == 0 => Some(state),
            Successors::Many { start, end } if start + choice < end => {
                Some(self.successor_lists[(start + choice) as usize])
            }
            Successors::Impossible | Successors::One(_) | Successors::Many { .. } => None,
        }
    }

    /// Returns the id of a state, and stores the state if it is new.
    pub fn intern(&mut self, state: S::State) -> StateId {
        debug_assert_eq!(self.ids.len(), self.states.len(), "each state has exactly one id");
        match self.ids.entry(state) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(new) => {
                let id = self.states.len() as StateId;
                self.heap_bytes += self.spec.heap_bytes(new.key());
                self.states.push(new.key().clone());
                *new.insert(id)
            }
        }
    }

    /// Stores the successors of a nondeterministic step, without duplicates.
    fn intern_list(&mut self, states: impl Iterator<Item = S::State>) -> Successors {
        let start = self.successor_lists.len();
        for state in states {
            let id = self.intern(state);
            if !self.successor_lists[start..].contains(&id) {
                self.successor_lists.push(id);
            }
        }
        Successors::Many { start: start as u32, end: self.successor_lists.len() as u32 }
    }

    /// Returns all states so far, by id.
    pub fn states(&self) -> &[S::State] {
        &self.states
    }

    /// Estimates the memory of the whole cache.
    pub fn bytes(&self) -> usize {
        // Each state is stored twice: in `states`, and as a key of `ids`.
        let state_bytes = 2 * self.states.len() * size_of::<S::State>();
        let step_bytes = self.steps.len() * size_of::<(Step, Successors)>();
        self.heap_bytes + state_bytes + step_bytes
    }

    /// Estimates the memory that the states point to.
    pub fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }
}

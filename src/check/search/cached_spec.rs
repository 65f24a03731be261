//! A specification as the engines use it: states are numbers, and each step is computed once.

use std::collections::HashMap;

use super::history::ObjectHistory;
use crate::hash::FastHash;
use crate::spec::Spec;

/// States that a step leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Nowhere,
    One(u32),
    /// Range of [`CachedSpec::many`].
    Many {
        start: u32,
        end: u32,
    },
}

/// Specification with numbered states and cached steps.
pub(super) struct CachedSpec<'p, 'a, S: Spec> {
    spec: &'p S,
    history: &'p ObjectHistory<'a, S>,
    states: Vec<S::State>,
    number_of: HashMap<S::State, u32, FastHash>,
    steps: HashMap<(u32, u32), Next, FastHash>,
    many: Vec<u32>,
    scratch: Vec<S::State>,
    heap_bytes: usize,
}

impl<'p, 'a, S: Spec> CachedSpec<'p, 'a, S> {
    pub fn new(spec: &'p S, history: &'p ObjectHistory<'a, S>) -> Self {
        Self {
            spec,
            history,
            states: Vec::new(),
            number_of: HashMap::default(),
            steps: HashMap::default(),
            many: Vec::new(),
            scratch: Vec::new(),
            heap_bytes: 0,
        }
    }

    pub fn number(&mut self, state: S::State) -> u32 {
        let next = self.states.len() as u32;
        let states = &mut self.states;
        *self.number_of.entry(state).or_insert_with_key(|state| {
            self.heap_bytes += self.spec.heap_bytes(state);
            states.push(state.clone());
            next
        })
    }

    /// Estimates the memory of the states and steps so far.
    pub fn bytes(&self) -> usize {
        let steps = self.steps.len() * size_of::<((u32, u32), Next)>();
        self.heap_bytes + 2 * self.states.len() * size_of::<S::State>() + steps
    }

    /// Estimates the memory that the states so far point to.
    pub fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    /// Returns all states so far, by number.
    pub fn states(&self) -> &[S::State] {
        &self.states
    }

    /// Returns the states that a call of `class` leads to from `state`.
    pub fn step(&mut self, state: u32, class: u32) -> Next {
        if let Some(&next) = self.steps.get(&(state, class)) {
            return next;
        }
        let (op, ret) = self.history.classes[class as usize];
        let mut found = std::mem::take(&mut self.scratch);
        self.spec.step(&self.states[state as usize], op, ret, &mut found);
        let next = match found.len() {
            0 => Next::Nowhere,
            1 => Next::One(found.pop().map(|state| self.number(state)).expect("one was found")),
            _ => {
                let start = self.many.len() as u32;
                for state in found.drain(..) {
                    let number = self.number(state);
                    if !self.many[start as usize..].contains(&number) {
                        self.many.push(number);
                    }
                }
                Next::Many { start, end: self.many.len() as u32 }
            }
        };
        found.clear();
        self.scratch = found;
        self.steps.insert((state, class), next);
        next
    }

    /// Returns the `choice`-th state of `next`, if there are that many.
    pub fn choose(&self, next: Next, choice: u32) -> Option<u32> {
        match next {
            Next::Nowhere => None,
            Next::One(state) => (choice == 0).then_some(state),
            Next::Many { start, end } => {
                (start + choice < end).then(|| self.many[(start + choice) as usize])
            }
        }
    }
}

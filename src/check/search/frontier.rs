//! Breadth-first search that follows all configurations from one return to the next.
//!
//! A configuration is a state with the set of pending calls that were taken. Calls are taken only
//! when one of them returns, and only in orders that end with it (just-in-time linearization: Lowe
//! 2017, *Testing for linearizability*, section 5). The search ends at the first return that no
//! configuration survives. Its memory depends on how many calls overlap, not on how long the
//! history is.

use std::collections::{HashMap, VecDeque};

use super::budget::{OUT_OF_MEMORY, REMEMBERED_BYTES_MAX, SearchOutcome, StepCounter};
use super::cached_spec::{CachedSpec, Next};
use super::history::{NONE, ObjectHistory};
use super::open_sets::{EMPTY, OpenSet, OpenSets, SmallestSets};
use crate::hash::FastHash;
use crate::spec::Spec;

/// Maximum number of configurations tried for one return, at about 60 bytes each.
const CONFIGURATIONS_MAX: usize = 6_000_000;
/// Maximum number of concurrent calls that return, which is the number of bits in [`Slots`].
const SLOT_COUNT: usize = 128;
/// Size of new states that counts as one step when a ghost creates them. A ghost that appends to
/// a list creates longer and longer states, whose cost would otherwise be quadratic in the steps.
const GHOST_BYTES_PER_STEP: usize = 64;

/// Set of pending calls, by slot.
type Slots = u128;

/// State of the frontier search at the return that ended it.
pub(super) struct Unexplained<T> {
    pub steps: u64,
    pub states_before: Vec<T>,
    /// All states that the search reached.
    pub all_states: Vec<T>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    taken: Slots,
    state: u32,
}

/// Pending call that will return.
#[derive(Clone, Copy)]
struct Slot {
    call: u32,
    class: u32,
    /// Slot of the call of the same class that must be taken first, if it is still pending.
    before: u32,
}

/// Open calls of one class, in the order of their invocations, in which they are taken.
struct OpenClass {
    class: u32,
    positions: Vec<u32>,
}

pub(super) struct Frontier<'p, 'a, S: Spec> {
    history: &'p ObjectHistory<'a, S>,
    spec_cache: CachedSpec<'p, 'a, S>,
    sets: OpenSets,
    /// Classes of calls that can be taken any number of times at any time; see [`super::minimise`].
    ghosts: &'p [u32],
    slots: [Slot; SLOT_COUNT],
    pending: Slots,
    pending_reads: Slots,
    opens: Vec<OpenClass>,
    /// Index into `opens`, by class.
    open_classes: HashMap<u32, usize, FastHash>,
    configurations: Vec<(Key, OpenSet)>,
    reached: SmallestSets<Key>,
    survivors: SmallestSets<Key>,
    queue: VecDeque<(Key, OpenSet)>,
    /// Pending reads that fit each state, for the current return.
    fitting: HashMap<u32, Slots, FastHash>,
    steps: u64,
    failed_at: Option<u32>,
}

impl<'p, 'a, S: Spec> Frontier<'p, 'a, S> {
    pub fn new(
        spec: &'p S,
        history: &'p ObjectHistory<'a, S>,
        initial: Vec<S::State>,
        ghosts: &'p [u32],
    ) -> Self {
        let mut spec_cache = CachedSpec::new(spec, history);
        let configurations = initial
            .into_iter()
            .map(|state| (Key { taken: 0, state: spec_cache.number(state) }, EMPTY))
            .collect();
        Self {
            history,
            spec_cache,
            sets: OpenSets::new(history.opens.len()),
            ghosts,
            slots: [Slot { call: NONE, class: 0, before: NONE }; SLOT_COUNT],
            pending: 0,
            pending_reads: 0,
            opens: Vec::new(),
            open_classes: HashMap::default(),
            configurations,
            reached: SmallestSets::new(),
            survivors: SmallestSets::new(),
            queue: VecDeque::new(),
            fitting: HashMap::default(),
            steps: 0,
            failed_at: None,
        }
    }

    /// Runs to the end, or until the budget is used up. Callable once.
    pub fn run(&mut self, counter: &mut StepCounter) -> SearchOutcome {
        let mut invoked = 0;
        let mut opened = 0;
        for &call in &self.history.returns {
            let returned = self.history.call(call).complete;
            while let Some(pending) = self.history.calls.get(invoked)
                && pending.invoke <= returned
            {
                if pending.complete == u64::MAX {
                    self.admit_open(invoked as u32, opened);
                    opened += 1;
                } else if !self.admit(invoked as u32) {
                    return SearchOutcome::Stopped("more than 128 operations overlap");
                }
                invoked += 1;
            }
            let slot = (0..SLOT_COUNT)
                .find(|&slot| self.slots[slot].call == call)
                .expect("a returning call is pending");
            if let Some(reason) = self.explain(1 << slot, counter) {
                self.steps = counter.steps;
                return SearchOutcome::Stopped(reason);
            }
            if self.configurations.is_empty() {
                self.steps = counter.steps;
                self.failed_at = Some(call);
                return SearchOutcome::Unexplained(call);
            }
            self.release(slot);
        }
        SearchOutcome::Explained
    }

    /// Returns what is known about the return that ended the search, if one did.
    pub fn unexplained(&self) -> Option<Unexplained<S::State>> {
        self.failed_at?;
        let mut numbers = Vec::new();
        self.reached.for_each(|key, _| numbers.push(key.state));
        numbers.sort_unstable();
        numbers.dedup();
        let states = self.spec_cache.states();
        Some(Unexplained {
            steps: self.steps,
            states_before: numbers
                .into_iter()
                .map(|number| states[number as usize].clone())
                .collect(),
            all_states: states.to_vec(),
        })
    }

    fn admit(&mut self, call: u32) -> bool {
        let slot = (!self.pending).trailing_zeros() as usize;
        if slot == SLOT_COUNT {
            return false;
        }
        let prepared = self.history.call(call);
        let before = match prepared.before {
            NONE => NONE,
            twin => (0..SLOT_COUNT as u32)
                .find(|&slot| self.slots[slot as usize].call == twin)
                .unwrap_or(NONE),
        };
        self.slots[slot] = Slot { call, class: prepared.class, before };
        self.pending |= 1 << slot;
        if prepared.read {
            self.pending_reads |= 1 << slot;
        }
        true
    }

    fn admit_open(&mut self, call: u32, position: u32) {
        let class = self.history.call(call).class;
        let at = *self.open_classes.entry(class).or_insert(self.opens.len());
        if at == self.opens.len() {
            self.opens.push(OpenClass { class, positions: Vec::new() });
        }
        self.opens[at].positions.push(position);
    }

    fn release(&mut self, slot: usize) {
        self.pending &= !(1 << slot);
        self.pending_reads &= !(1 << slot);
        self.slots[slot].call = NONE;
        let mut rest = self.pending;
        while rest != 0 {
            let other = &mut self.slots[rest.trailing_zeros() as usize];
            if other.before == slot as u32 {
                other.before = NONE;
            }
            rest &= rest - 1;
        }
    }

    /// Replaces the configurations by those that explain the return of the call in `slot`. Returns
    /// the reason if the search had to stop.
    fn explain(&mut self, slot: Slots, counter: &mut StepCounter) -> Option<&'static str> {
        self.reached.clear();
        self.survivors.clear();
        self.fitting.clear();
        self.queue.clear();
        for (key, open) in std::mem::take(&mut self.configurations) {
            self.reach(key, open, slot, false);
        }
        while let Some((key, open)) = self.queue.pop_front() {
            if let Some(reason) = counter.step() {
                return Some(reason);
            }
            // A subset of these open calls may have been found since.
            if self.reached.holds(key, open) {
                self.expand(key, open, slot, counter);
            }
            if self.is_full() {
                return Some(OUT_OF_MEMORY);
            }
        }
        let configurations = &mut self.configurations;
        self.survivors.for_each(|key, open| configurations.push((key, open)));
        None
    }

    /// Returns whether the search has used up its memory. Once true, it stays true for this return.
    fn is_full(&self) -> bool {
        self.reached.len() + self.survivors.len() > CONFIGURATIONS_MAX
            || self.spec_cache.bytes() + self.sets.bytes() > REMEMBERED_BYTES_MAX
    }

    /// Adds every configuration that one more call leads to, unless the memory runs out.
    fn expand(&mut self, key: Key, open: OpenSet, slot: Slots, counter: &mut StepCounter) {
        let mut rest = self.pending & !self.pending_reads & !key.taken;
        while rest != 0 {
            let at = rest.trailing_zeros();
            rest &= rest - 1;
            let Slot { class, before, .. } = self.slots[at as usize];
            if before == NONE || key.taken & (1 << before) != 0 {
                self.follow(Key { taken: key.taken | 1 << at, ..key }, class, open, slot, false);
            }
            counter.steps += 1;
        }
        for ghost in 0..self.ghosts.len() {
            if self.is_full() {
                return;
            }
            let bytes_before = self.spec_cache.heap_bytes();
            self.follow(key, self.ghosts[ghost], open, slot, false);
            let new_bytes = self.spec_cache.heap_bytes() - bytes_before;
            counter.steps += 1 + (new_bytes / GHOST_BYTES_PER_STEP) as u64;
        }
        for at in 0..self.opens.len() {
            if self.is_full() {
                return;
            }
            let OpenClass { class, positions } = &self.opens[at];
            let class = *class;
            let position =
                positions.iter().copied().find(|&position| !self.sets.contains(open, position));
            if let Some(position) = position
                && self.spec_cache.step(key.state, class) != Next::Nowhere
            {
                let open = self.sets.with(open, position);
                self.follow(key, class, open, slot, true);
            }
            counter.steps += 1;
        }
    }

    /// Adds the configurations after a call of `class`, which `key.taken` contains already.
    fn follow(&mut self, key: Key, class: u32, open: OpenSet, slot: Slots, by_open: bool) {
        let next = self.spec_cache.step(key.state, class);
        let mut choice = 0;
        while let Some(state) = self.spec_cache.choose(next, choice) {
            self.reach(Key { state, ..key }, open, slot, by_open);
            choice += 1;
        }
    }

    fn reach(&mut self, mut key: Key, open: OpenSet, slot: Slots, by_open: bool) {
        key.taken |= self.fitting_reads(key.state);
        if key.taken & slot != 0 {
            self.survivors.insert(&self.sets, Key { taken: key.taken & !slot, ..key }, open);
        } else if self.reached.insert(&self.sets, key, open) {
            // Configurations with fewer open calls often make the others redundant.
            if by_open {
                self.queue.push_back((key, open));
            } else {
                self.queue.push_front((key, open));
            }
        }
    }

    fn fitting_reads(&mut self, state: u32) -> Slots {
        if self.pending_reads == 0 {
            return 0;
        }
        if let Some(&fitting) = self.fitting.get(&state) {
            return fitting;
        }
        let mut fitting = 0;
        let mut rest = self.pending_reads;
        while rest != 0 {
            let slot = rest.trailing_zeros() as usize;
            rest &= rest - 1;
            if self.spec_cache.step(state, self.slots[slot].class) != Next::Nowhere {
                fitting |= 1 << slot;
            }
        }
        self.fitting.insert(state, fitting);
        fitting
    }
}

//! Depth-first search for an order that explains a history.
//!
//! The search linearizes ("takes") any call that was invoked before the earliest unexplained
//! return, and backtracks when it is stuck (Wing & Gong 1993, *Testing and verifying concurrent
//! objects*, section 4). Visited configurations are memoised and skipped (Lowe 2017, *Testing for
//! linearizability*, section 4). The set of taken calls is a Zobrist hash, so that the cost of a
//! step does not depend on the length of the history.

use super::budget::{OUT_OF_MEMORY, REMEMBERED_BYTES_MAX, SearchOutcome, StepCounter};
use super::cached_spec::{CachedSpec, Next};
use super::history::{NONE, ObjectHistory};
use super::open_sets::{EMPTY, OpenSet, OpenSets, SmallestSets};
use crate::hash::zobrist_key;
use crate::spec::Spec;

/// Maximum number of memoised configurations, at about 50 bytes each.
const MEMO_LEN_MAX: usize = 10_000_000;
/// Reads are cheap to try, but they still count as steps, so that thousands of pending reads cannot
/// overrun the budget.
const READS_PER_STEP: u64 = 64;

/// Search that can be stopped, and continued by calling [`run`](Dfs::run) again.
pub(super) struct Dfs<'p, 'a, S: Spec> {
    history: &'p ObjectHistory<'a, S>,
    spec_cache: CachedSpec<'p, 'a, S>,
    sets: OpenSets,
    seen: SmallestSets<[u64; 2]>,
    /// Initial states that have not been searched yet.
    initial_states: Vec<u32>,
    /// Returned calls that are not taken, as a linked list in the order of their invocations. Index
    /// `calls.len()` is both its head and its end.
    after: Vec<u32>,
    before: Vec<u32>,
    taken: Vec<bool>,
    path: Vec<Decision>,
    at: Node,
    /// Highest number of returns that any order explained.
    furthest: usize,
}

#[derive(Clone, Copy)]
struct Node {
    state: u32,
    /// Number of explained returns: all calls of `returns[..explained]` are taken.
    explained: usize,
    /// Hash of the returned calls that are taken.
    hash: u128,
    open: OpenSet,
}

struct Decision {
    call: u32,
    /// The index of the chosen state among the call's possible ones. None if no other is left.
    choice: Option<u32>,
    from: Node,
}

/// The position at which the search resumes within a node of the search tree.
#[derive(Clone, Copy)]
enum Cursor {
    /// A returned call, and the index of its next possible state.
    Returned(u32, u32),
    /// A position in `opens`, and the index of that call's next possible state.
    Open(u32, u32),
}

impl<'p, 'a, S: Spec> Dfs<'p, 'a, S> {
    pub fn new(spec: &'p S, history: &'p ObjectHistory<'a, S>) -> Self {
        let mut spec_cache = CachedSpec::new(spec, history);
        let mut initial_states: Vec<u32> =
            spec.initial_states().into_iter().map(|state| spec_cache.number(state)).collect();
        initial_states.reverse();
        let first = initial_states.pop().expect("a specification has an initial state");
        let count = history.calls.len();
        let mut after = vec![NONE; count + 1];
        let mut before = vec![NONE; count + 1];
        let mut last = count as u32;
        for call in (0..count as u32).filter(|&call| history.call(call).complete != u64::MAX) {
            after[last as usize] = call;
            before[call as usize] = last;
            last = call;
        }
        after[last as usize] = count as u32;
        before[count] = last;
        Self {
            history,
            spec_cache,
            sets: OpenSets::new(history.opens.len()),
            seen: SmallestSets::new(),
            initial_states,
            after,
            before,
            taken: vec![false; count],
            path: Vec::new(),
            at: Node { state: first, explained: 0, hash: 0, open: EMPTY },
            furthest: 0,
        }
    }

    pub fn run(&mut self, counter: &mut StepCounter) -> SearchOutcome {
        loop {
            if let Some(reason) = counter.step() {
                return SearchOutcome::Stopped(reason);
            }
            if self.seen.len() > MEMO_LEN_MAX
                || self.spec_cache.bytes() + self.sets.bytes() > REMEMBERED_BYTES_MAX
            {
                return SearchOutcome::Stopped(OUT_OF_MEMORY);
            }
            self.skip_explained();
            counter.steps += self.take_reads() / READS_PER_STEP;
            self.furthest = self.furthest.max(self.at.explained);
            if self.at.explained == self.history.returns.len() {
                return SearchOutcome::Explained;
            }
            let key = self.at.hash ^ zobrist_key(u64::from(self.at.state) * 2 + 1);
            let fresh =
                self.seen.insert(&self.sets, [key as u64, (key >> 64) as u64], self.at.open);
            let mut cursor =
                fresh.then(|| Cursor::Returned(self.after[self.history.calls.len()], 0));
            loop {
                if let Some(cursor) = cursor
                    && self.take_next(cursor, counter)
                {
                    break;
                }
                cursor = match self.undo() {
                    Some(cursor) => Some(cursor),
                    None => match self.initial_states.pop() {
                        Some(state) => {
                            self.at.state = state;
                            break;
                        }
                        None => {
                            return SearchOutcome::Unexplained(self.history.returns[self.furthest]);
                        }
                    },
                }
            }
        }
    }

    /// Returns the time of the earliest unexplained return, by which a call must be invoked.
    fn limit(&self) -> u64 {
        self.history
            .returns
            .get(self.at.explained)
            .map_or(u64::MAX, |&call| self.history.call(call).complete)
    }

    fn skip_explained(&mut self) {
        while self
            .history
            .returns
            .get(self.at.explained)
            .is_some_and(|&call| self.taken[call as usize])
        {
            self.at.explained += 1;
        }
    }

    /// Takes every read that matches the state, which never rules out a valid order. Returns the
    /// number of calls tried.
    fn take_reads(&mut self) -> u64 {
        let mut tried = 0;
        let end = self.history.calls.len() as u32;
        let mut call = self.after[end as usize];
        let mut limit = self.limit();
        while call != end && self.history.call(call).invoke <= limit {
            let next = self.after[call as usize];
            let prepared = self.history.call(call);
            if prepared.read && self.spec_cache.step(self.at.state, prepared.class) != Next::Nowhere
            {
                self.take_returned(call, self.at.state, None);
                self.skip_explained();
                limit = self.limit();
            }
            call = next;
            tried += 1;
        }
        tried
    }

    /// Takes the first call at or after the cursor that the state allows, and returns whether there
    /// was one.
    fn take_next(&mut self, cursor: Cursor, counter: &mut StepCounter) -> bool {
        let end = self.history.calls.len() as u32;
        let limit = self.limit();
        let mut open = 0;
        let mut choice = 0;
        if let Cursor::Open(at, outcome) = cursor {
            open = at;
            choice = outcome;
        }
        if let Cursor::Returned(mut call, mut choice) = cursor {
            while call != end && self.history.call(call).invoke <= limit {
                let prepared = self.history.call(call);
                if !prepared.read && self.twin_is_taken(prepared.before) {
                    counter.steps += 1;
                    let next = self.spec_cache.step(self.at.state, prepared.class);
                    if let Some(state) = self.spec_cache.choose(next, choice) {
                        self.take_returned(call, state, Some(choice));
                        return true;
                    }
                }
                call = self.after[call as usize];
                choice = 0;
            }
        }
        while let Some(&call) = self.history.opens.get(open as usize)
            && self.history.call(call).invoke <= limit
        {
            let prepared = self.history.call(call);
            if !self.taken[call as usize] && self.twin_is_taken(prepared.before) {
                counter.steps += 1;
                let next = self.spec_cache.step(self.at.state, prepared.class);
                while let Some(state) = self.spec_cache.choose(next, choice) {
                    // Taking an open call that has no effect would only restrict later choices.
                    if state != self.at.state {
                        self.taken[call as usize] = true;
                        self.path.push(Decision { call, choice: Some(choice), from: self.at });
                        self.at.state = state;
                        self.at.open = self.sets.with(self.at.open, open);
                        return true;
                    }
                    choice += 1;
                }
            }
            open += 1;
            choice = 0;
        }
        false
    }

    fn twin_is_taken(&self, twin: u32) -> bool {
        twin == NONE || self.taken[twin as usize]
    }

    fn take_returned(&mut self, call: u32, state: u32, choice: Option<u32>) {
        self.path.push(Decision { call, choice, from: self.at });
        self.taken[call as usize] = true;
        let before = self.before[call as usize];
        let after = self.after[call as usize];
        self.after[before as usize] = after;
        self.before[after as usize] = before;
        self.at.state = state;
        self.at.hash ^= zobrist_key(u64::from(call) * 2);
    }

    /// Backtracks to the last node with an untried choice, and returns where to resume.
    fn undo(&mut self) -> Option<Cursor> {
        while let Some(Decision { call, choice, from }) = self.path.pop() {
            self.at = from;
            self.taken[call as usize] = false;
            let open = self.history.call(call).complete == u64::MAX;
            if !open {
                let before = self.before[call as usize];
                let after = self.after[call as usize];
                self.after[before as usize] = call;
                self.before[after as usize] = call;
            }
            match choice {
                Some(choice) if open => {
                    let position = self
                        .history
                        .opens
                        .binary_search(&call)
                        .expect("an open call is among the open calls");
                    return Some(Cursor::Open(position as u32, choice + 1));
                }
                Some(choice) => return Some(Cursor::Returned(call, choice + 1)),
                None => {}
            }
        }
        None
    }
}

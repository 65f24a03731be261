//! Depth-first search for an order that explains a history.
//!
//! The search builds an order by *taking* one call after the other, which applies the call to the
//! state. A return is *explained* once its call is taken. The earliest unexplained return is the
//! *deadline*: a call that was invoked after it cannot be next, because that would contradict real
//! time. The search takes any other call whose result fits the state, and backtracks when there is
//! none (Wing & Gong 1993, *Testing and verifying concurrent objects*, section 4).
//!
//! ```text
//! A  [-----------]            write 1     1. Take A, then B. The state is 2.
//! B     [-----------]         write 2     2. C does not fit. Undo B and A.
//! C                    [---]  read 1      3. Take B, then A. The state is 1, and C fits.
//! ```
//!
//! Many orders lead to the same *configuration*, which is a state together with the set of taken
//! calls. Configurations are memoised, and each is explored only once (Lowe 2017, *Testing for
//! linearizability*, section 4). The set is represented by its Zobrist hash, so that the cost of a
//! step does not depend on the length of the history.
//!
//! Calls that never returned (*open* calls) need not be taken at all, so they are tried last.

use super::budget::{CACHE_BYTES_MAX, OUT_OF_MEMORY, SearchOutcome, StepCounter};
use super::cached_spec::{CachedSpec, StateId};
use super::history::{CallId, NEVER, NO_CALL, ObjectHistory, PreparedCall};
use super::open_sets::{EMPTY, MinimalSets, OpenPosition, OpenSet, OpenSets};
use crate::hash::zobrist_key;
use crate::spec::Spec;

/// Maximum number of memoised configurations, at about 50 bytes each.
const VISITED_MAX: usize = 10_000_000;
/// Number of calls that count as one step when the search scans for reads. Scanning is cheap, but
/// thousands of pending reads must not overrun the budget.
const READS_PER_STEP: u64 = 64;

/// A depth-first search. After it has stopped, [`run`](Dfs::run) can continue it.
///
/// Invariants:
/// - `path` is the beginning of a valid order, and `current` is the configuration after it.
/// - A call is marked in `is_taken` if and only if it is on `path`, where it appears only once.
/// - `remaining` has exactly those calls that returned and are not taken.
/// - Whenever the search chooses a call, the return at the deadline is really unexplained.
///   Otherwise the deadline would be too early, and the search would miss valid orders.
pub(super) struct Dfs<'p, 'a, S: Spec> {
    history: &'p ObjectHistory<'a, S>,
    spec: CachedSpec<'p, 'a, S>,
    open_sets: OpenSets,
    /// The visited configurations, by the hash of their state and their returned calls.
    visited: MinimalSets<[u64; 2]>,
    /// The initial states that have not been searched yet, with the next one at the end.
    initial_states: Vec<StateId>,
    path: Vec<Decision>,
    current: Configuration,
    /// A flag for each call, by id.
    is_taken: Vec<bool>,
    remaining: CallList,
    /// The highest number of returns that any order has explained. If the search fails, the next
    /// return is the violation.
    most_explained: usize,
}

/// A node of the search tree.
#[derive(Clone, Copy)]
struct Configuration {
    state: StateId,
    /// The number of leading calls in the history's `returns` that are known to be taken.
    explained: usize,
    /// The Zobrist hash of the taken calls that returned.
    taken_hash: u128,
    /// The taken calls that are open.
    open: OpenSet,
}

/// A call on the path, with what is needed to undo it.
struct Decision {
    call: CallId,
    /// The index of the chosen state among those that the call can lead to. `None` for a read,
    /// which has no alternative that is worth trying.
    choice: Option<u32>,
    /// The configuration before the call.
    from: Configuration,
}

/// The next alternative to try in a configuration: a call, and the index of a state that the call
/// can lead to.
#[derive(Clone, Copy)]
enum Cursor {
    Returned { call: CallId, choice: u32 },
    Open { position: OpenPosition, choice: u32 },
}

impl<'p, 'a, S: Spec> Dfs<'p, 'a, S> {
    pub fn new(spec: &'p S, history: &'p ObjectHistory<'a, S>) -> Self {
        let mut cached_spec = CachedSpec::new(spec, history);
        let mut initial_states: Vec<StateId> =
            spec.initial_states().into_iter().map(|state| cached_spec.intern(state)).collect();
        initial_states.reverse();
        let state = initial_states.pop().expect("a specification has an initial state");

        Self {
            history,
            spec: cached_spec,
            open_sets: OpenSets::new(history.opens.len()),
            visited: MinimalSets::new(),
            initial_states,
            path: Vec::new(),
            current: Configuration { state, explained: 0, taken_hash: 0, open: EMPTY },
            is_taken: vec![false; history.calls.len()],
            remaining: CallList::of_returned(&history.calls),
            most_explained: 0,
        }
    }

    /// Searches until there is a verdict, or until the budget or the memory runs out.
    pub fn run(&mut self, counter: &mut StepCounter) -> SearchOutcome {
        loop {
            if let Err(reason) = counter.step() {
                return SearchOutcome::Stopped(reason);
            }
            if self.is_out_of_memory() {
                return SearchOutcome::Stopped(OUT_OF_MEMORY);
            }

            // Make all the progress that needs no choice.
            self.advance_deadline();
            let scanned = self.take_fitting_reads();
            counter.steps += scanned / READS_PER_STEP;
            self.most_explained = self.most_explained.max(self.current.explained);
            if self.current.explained == self.history.returns.len() {
                debug_assert!(self.remaining.is_empty(), "a returned call was never taken");
                return SearchOutcome::Explained;
            }

            // Go deeper, unless another order has led to this configuration before.
            let is_new = self.mark_visited();
            let first = Cursor::Returned { call: self.remaining.first(), choice: 0 };
            if is_new && self.take_next(first, counter) {
                continue;
            }

            // This is a dead end, so revise an earlier decision.
            if self.backtrack(counter) {
                continue;
            }

            // No order works from this initial state.
            debug_assert!(
                self.current.taken_hash == 0 && self.current.open == EMPTY,
                "calls are still taken after all decisions were undone"
            );
            let Some(state) = self.initial_states.pop() else {
                return SearchOutcome::Unexplained(self.history.returns[self.most_explained]);
            };
            self.current.state = state;
        }
    }

    fn is_out_of_memory(&self) -> bool {
        self.visited.len() > VISITED_MAX
            || self.spec.bytes() + self.open_sets.bytes() > CACHE_BYTES_MAX
    }

    /// Returns the time of the earliest unexplained return.
    fn deadline(&self) -> u64 {
        let Some(&call) = self.history.returns.get(self.current.explained) else { return NEVER };
        debug_assert!(!self.is_taken[call as usize], "call {call} is taken but sets the deadline");
        self.history.call(call).complete
    }

    /// Moves the deadline past the returns whose calls have been taken.
    fn advance_deadline(&mut self) {
        while let Some(&call) = self.history.returns.get(self.current.explained)
            && self.is_taken[call as usize]
        {
            self.current.explained += 1;
        }
    }

    /// Takes every read that fits the state. A read leaves the state unchanged, so taking it early
    /// never rules out a valid order. Returns the number of calls that were scanned.
    fn take_fitting_reads(&mut self) -> u64 {
        let mut scanned = 0;
        let mut deadline = self.deadline();
        let mut id = self.remaining.first();
        while id != self.remaining.end() && self.history.call(id).invoke <= deadline {
            let call = self.history.call(id);
            let following = self.remaining.after(id);
            if call.is_read && self.spec.fits(self.current.state, call.class) {
                self.take_returned(id, self.current.state, None);
                self.advance_deadline();
                deadline = self.deadline();
            }
            id = following;
            scanned += 1;
        }
        scanned
    }

    /// Memoises the current configuration. Returns false if the search has visited it before, with
    /// the same open calls or a subset of them.
    fn mark_visited(&mut self) -> bool {
        let hash = self.current.taken_hash ^ state_key(self.current.state);
        // A `u128` would pad the table's entries, because it is aligned to 16 bytes.
        let halves = [hash as u64, (hash >> 64) as u64];
        self.visited.insert(&self.open_sets, halves, self.current.open)
    }

    /// Takes the first possible call at or after the cursor. Returns false if there is none.
    fn take_next(&mut self, cursor: Cursor, counter: &mut StepCounter) -> bool {
        let deadline = self.deadline();
        match cursor {
            Cursor::Returned { call, choice } => {
                self.take_next_returned(call, choice, deadline, counter)
                    || self.take_next_open(0, 0, deadline, counter)
            }
            Cursor::Open { position, choice } => {
                self.take_next_open(position, choice, deadline, counter)
            }
        }
    }

    /// Takes the first possible call that returned, beginning with `choice` of the call `id`.
    fn take_next_returned(
        &mut self,
        mut id: CallId,
        mut choice: u32,
        deadline: u64,
        counter: &mut StepCounter,
    ) -> bool {
        while id != self.remaining.end() && self.history.call(id).invoke <= deadline {
            let call = self.history.call(id);
            // The reads that fit this state have been taken already.
            if !call.is_read && !self.waits_for_twin(call) {
                counter.steps += 1;
                let successors = self.spec.step(self.current.state, call.class);
                if let Some(state) = self.spec.successor(successors, choice) {
                    self.take_returned(id, state, Some(choice));
                    return true;
                }
            }
            id = self.remaining.after(id);
            choice = 0;
        }
        false
    }

    /// Takes the first possible open call, beginning with `choice` of the call at `position`.
    fn take_next_open(
        &mut self,
        mut position: OpenPosition,
        mut choice: u32,
        deadline: u64,
        counter: &mut StepCounter,
    ) -> bool {
        while let Some(&id) = self.history.opens.get(position as usize)
            && self.history.call(id).invoke <= deadline
        {
            let call = self.history.call(id);
            if !self.is_taken[id as usize] && !self.waits_for_twin(call) {
                counter.steps += 1;
                let successors = self.spec.step(self.current.state, call.class);
                while let Some(state) = self.spec.successor(successors, choice) {
                    // Taking an open call that has no effect would only restrict later choices.
                    if state != self.current.state {
                        self.push_decision(id, state, Some(choice));
                        self.current.open = self.open_sets.with(self.current.open, position);
                        return true;
                    }
                    choice += 1;
                }
            }
            position += 1;
            choice = 0;
        }
        false
    }

    /// Returns whether an interchangeable call must be taken first (see [`super::history`]).
    fn waits_for_twin(&self, call: &PreparedCall) -> bool {
        call.twin != NO_CALL && !self.is_taken[call.twin as usize]
    }

    /// Takes a call that returned, and moves to `state`.
    fn take_returned(&mut self, call: CallId, state: StateId, choice: Option<u32>) {
        self.push_decision(call, state, choice);
        self.remaining.remove(call);
        self.current.taken_hash ^= call_key(call);
    }

    /// Appends a call to the path, and moves to `state`.
    fn push_decision(&mut self, call: CallId, state: StateId, choice: Option<u32>) {
        debug_assert!(!self.is_taken[call as usize], "call {call} is taken twice");
        self.path.push(Decision { call, choice, from: self.current });
        self.is_taken[call as usize] = true;
        self.current.state = state;
    }

    /// Undoes decisions until one has an alternative, and takes that alternative. Returns false if
    /// the whole path was undone without finding one.
    fn backtrack(&mut self, counter: &mut StepCounter) -> bool {
        while let Some(decision) = self.path.pop() {
            self.undo(&decision);
            if let Some(cursor) = self.cursor_after(&decision)
                && self.take_next(cursor, counter)
            {
                return true;
            }
        }
        false
    }

    fn undo(&mut self, decision: &Decision) {
        let call = decision.call;
        debug_assert!(self.is_taken[call as usize], "call {call} is on the path but not taken");
        self.is_taken[call as usize] = false;
        self.current = decision.from;
        if !self.history.call(call).is_open() {
            self.remaining.restore(call);
        }
    }

    /// Returns the alternative that follows a decision, or `None` for a read.
    fn cursor_after(&self, decision: &Decision) -> Option<Cursor> {
        let call = decision.call;
        let choice = decision.choice? + 1;
        if !self.history.call(call).is_open() {
            return Some(Cursor::Returned { call, choice });
        }

        let position =
            self.history.opens.binary_search(&call).expect("an open call is among the open calls");
        Some(Cursor::Open { position: position as OpenPosition, choice })
    }
}

/// Returns the Zobrist key of a call. Calls use the even keys, and states the odd ones.
fn call_key(call: CallId) -> u128 {
    zobrist_key(u64::from(call) * 2)
}

fn state_key(state: StateId) -> u128 {
    zobrist_key(u64::from(state) * 2 + 1)
}

/// A circular, doubly linked list of calls in the order of their invocations.
///
/// A removed call keeps its own links, so it can be restored in constant time, provided that calls
/// are restored in the reverse order of their removal (Knuth 2000, *Dancing links*).
struct CallList {
    /// The neighbours of each call, by id. The extra element at [`end`](Self::end) closes the ring.
    next: Vec<CallId>,
    previous: Vec<CallId>,
}

impl CallList {
    /// Creates the list of all calls that returned.
    fn of_returned(calls: &[PreparedCall]) -> Self {
        let end = calls.len();
        let mut next = vec![NO_CALL; end + 1];
        let mut previous = vec![NO_CALL; end + 1];

        let mut last = end;
        for (id, call) in calls.iter().enumerate() {
            if !call.is_open() {
                next[last] = id as CallId;
                previous[id] = last as CallId;
                last = id;
            }
        }
        next[last] = end as CallId;
        previous[end] = last as CallId;

        Self { next, previous }
    }

    /// Returns the id that follows the last call and precedes the first one.
    fn end(&self) -> CallId {
        (self.next.len() - 1) as CallId
    }

    fn first(&self) -> CallId {
        self.after(self.end())
    }

    fn after(&self, call: CallId) -> CallId {
        self.next[call as usize]
    }

    fn is_empty(&self) -> bool {
        self.first() == self.end()
    }

    fn remove(&mut self, call: CallId) {
        let previous = self.previous[call as usize];
        let next = self.next[call as usize];
        debug_assert_eq!(self.after(previous), call, "the call is not in the list");
        self.next[previous as usize] = next;
        self.previous[next as usize] = previous;
    }

    fn restore(&mut self, call: CallId) {
        let previous = self.previous[call as usize];
        let next = self.next[call as usize];
        debug_assert_eq!(self.after(previous), next, "call {call} is restored out of order");
        self.next[previous as usize] = call;
        self.previous[next as usize] = call;
    }
}

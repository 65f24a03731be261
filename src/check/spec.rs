//! Sequential specifications: what an object may do if calls come one at a time.

use std::fmt::Debug;
use std::hash::Hash;

/// State machine that takes one operation at a time.
///
/// It shares no code with the registry's own table, because it would share the mistakes as well.
pub trait Spec: Clone + Sync {
    /// State of the object, which is compared and hashed often.
    type State: Clone + Eq + Hash + Debug + Send + Sync;
    type Op: Eq + Hash + Debug + Sync;
    type Ret: Eq + Hash + Debug + Sync;

    /// Returns the states in which a history may begin, at least one.
    fn initial_states(&self) -> Vec<Self::State>;

    /// Appends to `next` every state that `op` can lead to if it is called in `state` and returns
    /// `ret`; none if it cannot return that.
    ///
    /// If `ret` is none, every possible result counts. The engines themselves try to leave out
    /// calls that never returned.
    fn step(&self, state: &Self::State, op: &Self::Op, ret: Option<&Self::Ret>, next: &mut Vec<Self::State>);

    /// Returns whether the operation with this result never changes the state. The engines take
    /// such calls as soon as they fit; `false` is always correct.
    fn is_read_only(&self, op: &Self::Op, ret: Option<&Self::Ret>) -> bool;

    /// Returns a number that is equal for operations which no result in the history can tell apart,
    /// so that the engines can exchange them. None: only equal operations can be exchanged.
    fn class(&self, _op: &Self::Op, _ret: Option<&Self::Ret>) -> Option<u32> {
        None
    }

    /// Estimates the memory that a state points to, so that a search over large states can stop
    /// before the machine is full.
    fn heap_bytes(&self, _state: &Self::State) -> usize {
        0
    }

    /// Returns the specification without shortcuts that rely on later calls, for explaining a part
    /// of a history. None: there are no such shortcuts.
    fn without_shortcuts(&self) -> Option<Self> {
        None
    }
}

//! Sequential specifications: what an object may do if calls come one at a time.
//!
//! The search proposes orders of the calls, and asks a [`Spec`] at each call whether the recorded
//! result is possible, and which states can follow. An *engine* is one of the search's algorithms.

use std::fmt::Debug;
use std::hash::Hash;

use crate::hash::hashed_bytes;

/// A state machine that takes one operation at a time, and may be nondeterministic.
///
/// Every [`Model`](crate::Model) is a `Spec`. Implement this trait directly if an operation can
/// have several correct outcomes, or cannot take effect in some states. The provided methods only
/// tune the search, and their defaults are always correct.
pub trait Spec: Clone + Sync {
    /// State of the object, which is compared and hashed often.
    type State: Clone + Eq + Hash + Debug + Send + Sync;
    /// An operation with its arguments.
    type Op: Eq + Hash + Debug + Sync;
    /// The result of an operation.
    type Ret: Eq + Hash + Debug + Sync;

    /// Returns the states in which a history may begin, at least one.
    fn initial_states(&self) -> Vec<Self::State>;

    /// Appends to `next` every state that `op` can lead to if it is called in `state` and returns
    /// `ret`; none if it cannot return that.
    ///
    /// If `ret` is `None`, include the states for every possible result. The engines already cover
    /// the case in which a call that never returned had no effect.
    fn step(
        &self,
        state: &Self::State,
        op: &Self::Op,
        ret: Option<&Self::Ret>,
        next: &mut Vec<Self::State>,
    );

    /// Returns whether the operation with this result never changes the state. The engines place
    /// such a call at the first point where its result is possible, and try no other position.
    fn is_read_only(&self, _op: &Self::Op, _ret: Option<&Self::Ret>) -> bool {
        false
    }

    /// Returns a number that is equal for operations which no result in the history can tell apart,
    /// so that the engines can exchange them. `None` if only equal operations can be exchanged.
    ///
    /// For example, all writes of values that nobody ever reads can have the same number.
    fn class(&self, _op: &Self::Op, _ret: Option<&Self::Ret>) -> Option<u32> {
        None
    }

    /// Estimates the memory that a state points to, so that a search over large states can stop
    /// before the machine is full. The default is derived from the amount of data that the
    /// state hashes.
    fn heap_bytes(&self, state: &Self::State) -> usize {
        // An engine keeps two copies of each state, and collections have spare capacity.
        3 * hashed_bytes(state).saturating_sub(size_of::<Self::State>())
    }

    /// Returns the specification without shortcuts that rely on later calls, for explaining a part
    /// of a history. `None` if there are no such shortcuts.
    ///
    /// For example, a specification that knows all fencing tokens of a history can reject an order
    /// as soon as the order skips a token. That speeds up the search, but blames a call that only
    /// looks wrong in the light of later calls.
    fn without_shortcuts(&self) -> Option<Self> {
        None
    }
}

//! The simplest way to describe an object: a sequential implementation of it.

use std::fmt::Debug;
use std::hash::Hash;

use crate::spec::Spec;

/// A deterministic, single-threaded implementation of the object under test.
///
/// A value of the type is one state of the object, and the value that is passed to
/// [`check`](crate::check) is the initial state. Equal states must behave identically, because the
/// search explores only one of them.
///
/// Implement [`Spec`] instead if an operation can have several correct outcomes in one state.
pub trait Model: Clone + Eq + Hash + Debug + Send + Sync {
    /// An operation with its arguments.
    type Op: Eq + Hash + Debug + Sync;
    /// The result of an operation.
    type Ret: Eq + Hash + Debug + Sync;

    /// Performs the operation, and returns the correct result.
    ///
    /// The search also tries orders that never happened, so this function must handle every
    /// operation in every state without a panic.
    fn apply(&mut self, op: &Self::Op) -> Self::Ret;

    /// Returns whether the operation leaves every state unchanged. The default, `false`, is always
    /// correct, and `true` makes histories with many concurrent reads faster to check.
    fn is_read(_op: &Self::Op) -> bool {
        false
    }
}

/// A model is a specification with one initial state, and at most one outcome for each step.
impl<M: Model> Spec for M {
    type State = M;
    type Op = M::Op;
    type Ret = M::Ret;

    fn initial_states(&self) -> Vec<M> {
        vec![self.clone()]
    }

    fn step(&self, state: &M, op: &M::Op, ret: Option<&M::Ret>, next: &mut Vec<M>) {
        let mut after = state.clone();
        let correct = after.apply(op);

        // The search ignores the effect of a read, so this mistake would cause wrong verdicts.
        assert!(
            !M::is_read(op) || after == *state,
            "{op:?} changed the state, but is_read is true"
        );

        // A call whose result is unknown may have returned anything.
        if ret.is_none_or(|ret| *ret == correct) {
            next.push(after);
        }
    }

    fn is_read_only(&self, op: &M::Op, _: Option<&M::Ret>) -> bool {
        M::is_read(op)
    }
}

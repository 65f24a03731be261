//! Specification of a lock, for histories that other tools recorded.

use crate::spec::Spec;

/// An operation on a lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MutexOp {
    /// Takes the lock, which must be free.
    Acquire,
    /// Frees the lock, which must be held.
    Release,
}

/// The state of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lock {
    Free,
    Held,
}

/// Specification of a lock without an owner, as Knossos has it. It can be acquired only when it is
/// free, and released only when it is held.
#[derive(Clone, Copy, Debug, Default)]
pub struct MutexSpec;

impl Spec for MutexSpec {
    type State = Lock;
    type Op = MutexOp;
    type Ret = ();

    fn initial_states(&self) -> Vec<Lock> {
        vec![Lock::Free]
    }

    fn step(&self, state: &Lock, op: &MutexOp, _: Option<&()>, next: &mut Vec<Lock>) {
        match (state, op) {
            (Lock::Free, MutexOp::Acquire) => next.push(Lock::Held),
            (Lock::Held, MutexOp::Release) => next.push(Lock::Free),
            // The call cannot take effect in this state.
            (Lock::Held, MutexOp::Acquire) | (Lock::Free, MutexOp::Release) => {}
        }
    }
}

//! Specification of a register with read, write and compare-and-set. Maelstrom's workload `lin-kv`
//! and most histories of other tools are about registers.
//!
//! A value is *seen* if some call of the history read it or compared with it. No result can tell
//! two unseen values apart, so they share one state, and the search need not try the orders of the
//! writes that stored them. For example, if 1, 2 and 3 are written concurrently and only 3 is ever
//! read, the writes of 1 and 2 are interchangeable.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use crate::call::Call;
use crate::hash::FastHash;
use crate::search::{Budget, CheckResult, check_keys};
use crate::spec::Spec;

/// The [`Spec::class`] of all writes of unseen values.
const UNSEEN_WRITE: u32 = 0;

/// An operation on one of several registers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyedRegisterCall {
    /// The key of the register. Each register is checked separately.
    pub key: String,
    /// The operation, with its timing and result.
    pub call: Call<RegisterOp, RegisterRet>,
}

/// Checks each register separately. All of them begin as nil.
pub fn check_registers(history: &[KeyedRegisterCall], budget: &Budget) -> CheckResult {
    check_keys(
        history,
        |keyed| (&keyed.key, &keyed.call),
        |_, calls| RegisterSpec::naming_all_values(calls),
        budget,
    )
}

/// Value of a register, as histories write it.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Value {
    /// No value. A register begins as nil by default.
    Nil,
    /// An integer that fits in 64 bits.
    Int(i64),
    /// Any other value, as canonical EDN. A string includes its quotes.
    Text(Arc<str>),
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Nil => f.write_str("nil"),
            Value::Int(number) => write!(f, "{number}"),
            Value::Text(text) => f.write_str(text),
        }
    }
}

/// An operation on a register.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum RegisterOp {
    /// Returns the current value.
    Read,
    /// Sets the value unconditionally.
    Write(Value),
    /// Sets the second value if the register holds the first.
    Cas(Value, Value),
}

/// The result of an operation on a register.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum RegisterRet {
    /// The value that a read returned.
    Read(Value),
    /// A write or compare-and-set took effect.
    Done,
    /// Compare-and-set that found another value.
    Mismatch,
}

/// The content of a register, as far as the history can tell.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum RegisterState {
    Value(Value),
    /// Some value that no call read or compared with.
    Unseen,
}

impl RegisterState {
    /// Returns whether the register holds `value`, which must be a seen value.
    fn holds(&self, value: &Value) -> bool {
        matches!(self, RegisterState::Value(held) if held == value)
    }
}

impl fmt::Debug for RegisterState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RegisterState::Value(value) => write!(f, "{value:?}"),
            RegisterState::Unseen => f.write_str("a value that was never read"),
        }
    }
}

/// Specification of a register. Values that no call read or compared with are indistinguishable, so
/// they share one state.
#[derive(Clone, Debug)]
pub struct RegisterSpec {
    /// Values that calls read or compared with.
    seen: HashSet<Value, FastHash>,
    /// Values that the register may begin with, at least one.
    initial: Vec<Value>,
}

impl RegisterSpec {
    /// Creates the specification of a register that begins as nil.
    pub fn of(calls: &[&Call<RegisterOp, RegisterRet>]) -> Self {
        let mut seen = HashSet::default();
        for call in calls {
            let value = match (&call.op, &call.result) {
                (RegisterOp::Read, Some(RegisterRet::Read(read))) => read,
                (RegisterOp::Cas(expected, _), _) => expected,
                (RegisterOp::Read | RegisterOp::Write(_), _) => continue,
            };
            if !seen.contains(value) {
                seen.insert(value.clone());
            }
        }
        Self { seen, initial: vec![Value::Nil] }
    }

    /// Creates the same specification with a state for each written value, so that a counterexample
    /// can name the value. The search is slower, which does not matter for short histories.
    fn naming_all_values(calls: &[&Call<RegisterOp, RegisterRet>]) -> Self {
        let mut spec = Self::of(calls).beginning_with(vec![Value::Nil]);
        for call in calls {
            if let RegisterOp::Write(value) | RegisterOp::Cas(_, value) = &call.op {
                spec.seen.insert(value.clone());
            }
        }
        spec
    }

    /// Lets the register begin with any one of these values.
    pub fn beginning_with(mut self, initial: Vec<Value>) -> Self {
        // Mark the values as seen, so that counterexamples can name them.
        self.seen.extend(initial.iter().cloned());
        Self { initial, ..self }
    }

    /// Returns the state after a write of this value.
    pub fn state(&self, value: &Value) -> RegisterState {
        if self.seen.contains(value) {
            RegisterState::Value(value.clone())
        } else {
            RegisterState::Unseen
        }
    }
}

impl Spec for RegisterSpec {
    type State = RegisterState;
    type Op = RegisterOp;
    type Ret = RegisterRet;

    fn initial_states(&self) -> Vec<RegisterState> {
        self.initial.iter().map(|value| self.state(value)).collect()
    }

    fn step(
        &self,
        state: &RegisterState,
        op: &RegisterOp,
        ret: Option<&RegisterRet>,
        next: &mut Vec<RegisterState>,
    ) {
        use RegisterOp::{Cas, Read, Write};
        use RegisterRet::{Done, Mismatch};

        let after = match (op, ret) {
            (Read, Some(RegisterRet::Read(value))) if state.holds(value) => state.clone(),
            (Read, None) => state.clone(),
            (Write(value), Some(Done) | None) => self.state(value),
            (Cas(old, new), Some(Done) | None) if state.holds(old) => self.state(new),
            (Cas(old, _), Some(Mismatch) | None) if !state.holds(old) => state.clone(),
            // The operation cannot return this result in this state.
            (Read | Write(_) | Cas(..), _) => return,
        };
        next.push(after);
    }

    fn is_read_only(&self, op: &RegisterOp, ret: Option<&RegisterRet>) -> bool {
        match op {
            RegisterOp::Read => true,
            RegisterOp::Write(_) => false,
            RegisterOp::Cas(old, new) => match ret {
                Some(RegisterRet::Mismatch) => true,
                Some(RegisterRet::Done) => old == new,
                Some(RegisterRet::Read(_)) | None => false,
            },
        }
    }

    fn heap_bytes(&self, _: &RegisterState) -> usize {
        // A state shares its strings with the calls.
        0
    }

    fn class(&self, op: &RegisterOp, _: Option<&RegisterRet>) -> Option<u32> {
        match op {
            RegisterOp::Write(value) if !self.seen.contains(value) => Some(UNSEEN_WRITE),
            RegisterOp::Write(_) | RegisterOp::Read | RegisterOp::Cas(..) => None,
        }
    }
}

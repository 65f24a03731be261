//! Registers: the objects of `lin-kv`, and of histories that other tools recorded.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use crate::call::Call;
use crate::hash::FastHash;
use crate::search::{Budget, CheckResult, check_keys};
use crate::spec::Spec;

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

#[derive(Clone, PartialEq, Eq, Hash)]
pub enum RegisterState {
    Value(Value),
    /// Some value that no call read or compared with.
    Unseen,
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
            match (&call.op, &call.result) {
                (RegisterOp::Read, Some(RegisterRet::Read(value)))
                | (RegisterOp::Cas(value, _), _) => {
                    if !seen.contains(value) {
                        seen.insert(value.clone());
                    }
                }
                (RegisterOp::Read | RegisterOp::Write(_), _) => {}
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
        let holds = |value: &Value| matches!(state, RegisterState::Value(held) if held == value);
        let found = match (op, ret) {
            (RegisterOp::Read, Some(RegisterRet::Read(value))) => {
                holds(value).then(|| state.clone())
            }
            (RegisterOp::Read, None) => Some(state.clone()),
            (RegisterOp::Write(value), Some(RegisterRet::Done) | None) => Some(self.state(value)),
            (RegisterOp::Cas(old, new), Some(RegisterRet::Done)) => {
                holds(old).then(|| self.state(new))
            }
            (RegisterOp::Cas(old, _), Some(RegisterRet::Mismatch)) => {
                (!holds(old)).then(|| state.clone())
            }
            (RegisterOp::Cas(old, new), None) => {
                Some(if holds(old) { self.state(new) } else { state.clone() })
            }
            // The operation cannot return these results.
            (RegisterOp::Read, Some(RegisterRet::Done | RegisterRet::Mismatch))
            | (RegisterOp::Write(_), Some(RegisterRet::Read(_) | RegisterRet::Mismatch))
            | (RegisterOp::Cas(..), Some(RegisterRet::Read(_))) => None,
        };
        next.extend(found);
    }

    fn is_read_only(&self, op: &RegisterOp, ret: Option<&RegisterRet>) -> bool {
        match op {
            RegisterOp::Read => true,
            RegisterOp::Write(_) => false,
            RegisterOp::Cas(old, new) => {
                ret == Some(&RegisterRet::Mismatch) || old == new && ret == Some(&RegisterRet::Done)
            }
        }
    }

    fn heap_bytes(&self, _: &RegisterState) -> usize {
        // A state shares its strings with the calls.
        0
    }

    fn class(&self, op: &RegisterOp, _: Option<&RegisterRet>) -> Option<u32> {
        match op {
            RegisterOp::Write(value) => (!self.seen.contains(value)).then_some(0),
            RegisterOp::Read | RegisterOp::Cas(..) => None,
        }
    }
}

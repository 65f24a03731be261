//! Registers and locks: the objects of `lin-kv`, and of histories that other tools recorded.

use std::collections::{BTreeMap, HashSet};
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

/// Read or write of one register in a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum TxnPart {
    /// `None` if the value that was read is unknown.
    Read(Value, Option<Value>),
    /// The key of a register, and its new value.
    Write(Value, Value),
}

/// Transaction: its parts in order, with the results of its reads.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Txn(pub Vec<TxnPart>);

/// The state of all registers. Registers that were never written hold the common initial value.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Registers {
    /// The initial value, or `None` if it is unknown and matches every read.
    beginning: Option<Value>,
    written: Arc<BTreeMap<Value, Value>>,
}

impl fmt::Debug for Registers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.beginning {
            Some(beginning) => write!(f, "{:?}, the rest {beginning:?}", self.written),
            None => write!(f, "{:?}", self.written),
        }
    }
}

/// Specification of several registers. A transaction performs all of its reads and writes
/// atomically.
#[derive(Clone, Debug)]
pub struct MultiRegisterSpec {
    initial: Registers,
}

impl MultiRegisterSpec {
    /// Creates a specification in which every register begins with this value.
    pub fn beginning_with(value: Value) -> Self {
        Self { initial: Registers { beginning: Some(value), written: Arc::default() } }
    }

    /// Creates a specification in which only some initial values are known. Other registers can be
    /// read as anything until they are written, so a violation holds however they begin.
    pub fn partly_known(values: BTreeMap<Value, Value>) -> Self {
        Self { initial: Registers { beginning: None, written: Arc::new(values) } }
    }
}

impl Spec for MultiRegisterSpec {
    type State = Registers;
    type Op = Txn;
    /// Acknowledgement. The results of reads are part of the transaction.
    type Ret = ();

    fn initial_states(&self) -> Vec<Registers> {
        vec![self.initial.clone()]
    }

    fn step(&self, state: &Registers, op: &Txn, _: Option<&()>, next: &mut Vec<Registers>) {
        let mut after = state.clone();
        for part in &op.0 {
            match part {
                TxnPart::Read(_, None) => {}
                TxnPart::Read(key, Some(value)) => {
                    if after
                        .written
                        .get(key)
                        .or(after.beginning.as_ref())
                        .is_some_and(|held| held != value)
                    {
                        return;
                    }
                }
                TxnPart::Write(key, value) => {
                    Arc::make_mut(&mut after.written).insert(key.clone(), value.clone());
                }
            }
        }
        next.push(after);
    }

    fn is_read_only(&self, op: &Txn, _: Option<&()>) -> bool {
        op.0.iter().all(|part| matches!(part, TxnPart::Read(..)))
    }

    fn heap_bytes(&self, state: &Registers) -> usize {
        // The nodes of a tree are about two thirds full.
        state.written.len() * 3 * size_of::<Value>()
    }
}

/// An operation on a lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MutexOp {
    /// Takes the lock, which must be free.
    Acquire,
    /// Frees the lock, which must be held.
    Release,
}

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
            (Lock::Held, MutexOp::Acquire) | (Lock::Free, MutexOp::Release) => {}
        }
    }
}

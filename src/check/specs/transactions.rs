//! Specification of several registers with atomic transactions.
//!
//! A transaction such as "read 1 from x, write 2 to y" spans several registers, so the history
//! cannot be split by register, and one state holds all of them. The values that a transaction read
//! are part of its operation. The transaction is possible in a state if all of its reads match.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::registers::Value;
use crate::spec::Spec;

/// Read or write of one register in a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum TxnPart {
    /// The key of a register, and the value that was read, or `None` if that is unknown.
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
    initial_value: Option<Value>,
    /// The other registers, by key. States share the map until one of them is written.
    written: Arc<BTreeMap<Value, Value>>,
}

impl Registers {
    /// Returns the value of a register, or `None` if the value is unknown.
    fn get(&self, key: &Value) -> Option<&Value> {
        self.written.get(key).or(self.initial_value.as_ref())
    }
}

impl fmt::Debug for Registers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.initial_value {
            Some(value) => write!(f, "{:?}, the rest {value:?}", self.written),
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
        Self { initial: Registers { initial_value: Some(value), written: Arc::default() } }
    }

    /// Creates a specification in which only some initial values are known. Other registers can be
    /// read as anything until they are written, so a violation holds however they begin.
    pub fn partly_known(values: BTreeMap<Value, Value>) -> Self {
        Self { initial: Registers { initial_value: None, written: Arc::new(values) } }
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

    fn step(&self, state: &Registers, Txn(parts): &Txn, _: Option<&()>, next: &mut Vec<Registers>) {
        // Reads consult `after`, because a transaction sees its own earlier writes.
        let mut after = state.clone();
        for part in parts {
            match part {
                TxnPart::Read(_, None) => {}
                TxnPart::Read(key, Some(read)) => {
                    if after.get(key).is_some_and(|held| held != read) {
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

    fn is_read_only(&self, Txn(parts): &Txn, _: Option<&()>) -> bool {
        parts.iter().all(|part| matches!(part, TxnPart::Read(..)))
    }

    fn heap_bytes(&self, state: &Registers) -> usize {
        // An entry has two values, and the nodes of a tree are about two thirds full.
        state.written.len() * 3 * size_of::<Value>()
    }
}

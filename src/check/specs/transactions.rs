//! Specification of several registers with atomic transactions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::registers::Value;
use crate::spec::Spec;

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

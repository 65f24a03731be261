//! Works out the values with which the registers of a history may have begun.
//!
//! A history does not state its initial values. If it is not linearizable when all registers begin
//! as nil, it is checked again under the most generous assumption, so that a reported violation
//! holds however the registers began. Only values that some call observed early need to be tried:
//! in `read 3`, `write 1`, `read 2`, the register may have begun with 3, but not with 2.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::objects::FailedWrites;
use crate::call::Call;
use crate::specs::registers::{RegisterOp, RegisterRet, Value};
use crate::specs::transactions::{Txn, TxnPart};

/// The most common initial value after nil.
pub(super) const ZERO: Value = Value::Int(0);

/// Returns the possible initial values of one register in ascending order: nil, and the values that
/// calls may have found before the first write took effect.
pub(super) fn possible(
    key: &str,
    calls: &[&Call<RegisterOp, RegisterRet>],
    failed_writes: &FailedWrites,
) -> Vec<Value> {
    // A call that is invoked after a write has returned cannot find the initial value.
    let writes = calls.iter().filter(|call| call.result == Some(RegisterRet::Done));
    let overwritten_at = writes.filter_map(|call| call.complete).min().unwrap_or(u64::MAX);

    let mut values = BTreeSet::from([Value::Nil]);
    for call in calls.iter().filter(|call| call.invoke <= overwritten_at) {
        let found = match (&call.op, &call.result) {
            (RegisterOp::Read, Some(RegisterRet::Read(read))) => read,
            (RegisterOp::Cas(expected, _), Some(RegisterRet::Done) | None) => expected,
            (_, _) => continue,
        };

        // Finding the value of a failed write is a well-known anomaly, an aborted read, and must
        // not be excused as an initial value. Only 0 is common enough to be a coincidence.
        let found_at = call.complete.unwrap_or(call.invoke);
        let attempted_at = failed_writes.get(&(key.to_owned(), found.clone()));
        let is_aborted_read = attempted_at.is_some_and(|&time| time < found_at);
        if *found == ZERO || !is_aborted_read {
            values.insert(found.clone());
        }
    }
    values.into_iter().collect()
}

/// Returns the initial values that transactions prove, by key: those that were read before any
/// write of their key was invoked. The calls must be in the order of their invocations.
pub(super) fn certain(calls: &[&Call<Txn, ()>]) -> BTreeMap<Value, Value> {
    let mut first_writes = HashMap::new();
    for call in calls {
        let Txn(parts) = &call.op;
        for part in parts {
            if let TxnPart::Write(key, _) = part {
                first_writes.entry(key).or_insert(call.invoke);
            }
        }
    }

    let mut values = BTreeMap::new();
    for call in calls {
        let Some(complete) = call.complete else { continue };
        let Txn(parts) = &call.op;
        for part in parts {
            if let TxnPart::Read(key, Some(value)) = part
                && first_writes.get(key).is_none_or(|&first_write| complete < first_write)
            {
                values.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
    }
    values
}

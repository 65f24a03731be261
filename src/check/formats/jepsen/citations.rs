//! Rewords a counterexample so that it cites the lines of the history's file, for example:
//!
//! ```text
//! line 4: process 1 :ok :read 2, but the state can only have been 1 (written in line 2)
//! ```
//!
//! The search knows only the times of events. Each event of a file has its own time, so a time
//! identifies the event.

use std::collections::{BTreeMap, HashMap};

use super::objects::{KeyedCall, ObjectCalls};
use super::{CallLog, Kind, excerpt};
use crate::call::Call;
use crate::search::{Counterexample, STATES_SHOWN_MAX};
use crate::specs::registers::{RegisterOp, RegisterRet, RegisterSpec, RegisterState, Value};

/// The completions that have a result, by time. Only these can be the violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Citations(HashMap<u64, Citation>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Citation {
    line: usize,
    /// The event, such as `process 1 :ok :read 2`.
    text: String,
}

impl Citations {
    pub fn of(log: &CallLog) -> Self {
        let mut citations = HashMap::new();
        for completion in log.calls.iter().filter_map(|call| call.completion.as_ref()) {
            let event = &completion.event;
            let kind = match event.kind {
                Kind::Ok => "ok",
                Kind::Fail if log.failed_cas_is_mismatch => "fail",
                Kind::Fail | Kind::Info | Kind::Invoke => continue,
            };
            let text = excerpt(format_args!(
                "process {} :{kind} :{} {}",
                event.process, event.function, event.value
            ));
            citations.insert(completion.time, Citation { line: event.line, text });
        }
        Self(citations)
    }

    /// Rewrites the reason and the key of a violation that was found in `objects`.
    pub fn reword(&self, violation: &mut Counterexample, objects: &ObjectCalls) {
        if let Some(Citation { line, text }) = self.at(violation.at) {
            let states = self.states_before(violation, objects);
            // A list of the maximum length may have been truncated.
            violation.reason = if states.is_empty() || states.len() >= STATES_SHOWN_MAX {
                format!("line {line}: {text}, but no order of the operations explains it")
            } else {
                let states = states.join(" or ");
                format!("line {line}: {text}, but the state can only have been {states}")
            };
        }

        // The key is empty if the history has only one object.
        violation.key = match violation.key.as_deref() {
            None | Some("") => None,
            Some(key) => Some(format!("key {}", excerpt(key))),
        };
    }

    fn at(&self, time: u64) -> Option<&Citation> {
        self.0.get(&time)
    }

    /// Describes the states that were possible just before a violation.
    fn states_before(&self, violation: &Counterexample, objects: &ObjectCalls) -> Vec<String> {
        if let ObjectCalls::Register(calls, _) = objects
            && violation.states_before.len() < STATES_SHOWN_MAX
        {
            let values = register_values(violation, calls);
            return values.iter().map(|(value, writes)| self.describe(value, writes)).collect();
        }
        violation.states_before.iter().map(excerpt).collect()
    }

    /// Describes a register's value, and cites its origin if only one write can have stored it.
    fn describe(&self, value: &str, writes: &[Write]) -> String {
        let value = excerpt(value);
        if let [only] = writes
            && let Some(time) = only.returned
            && let Some(citation) = self.at(time)
        {
            return format!("{value} (written in line {})", citation.line);
        }
        value
    }
}

/// A write or compare-and-set that was invoked before the violation.
struct Write<'c> {
    value: &'c Value,
    invoked: u64,
    /// The time of the return, if the call returned before the violation.
    returned: Option<u64>,
}

/// Returns the values that a register may have held just before a violation, each with the writes
/// that may have stored it.
fn register_values<'c>(
    violation: &Counterexample,
    all_calls: &'c [KeyedCall<RegisterOp, RegisterRet>],
) -> BTreeMap<String, Vec<Write<'c>>> {
    let key = violation.key.as_deref().unwrap_or_default();
    let calls: Vec<_> =
        all_calls.iter().filter(|keyed| keyed.key == key).map(|keyed| &keyed.call).collect();

    // The search merges all values that were never read into one state, which means little to a
    // reader. That state is replaced by the values that may still have been current.
    let unseen = format!("{:?}", RegisterState::Unseen);
    let mut values: BTreeMap<String, Vec<Write>> =
        violation.states_before.iter().map(|state| (state.clone(), Vec::new())).collect();
    let has_unseen = values.remove(&unseen).is_some();

    let spec = RegisterSpec::of(&calls);
    for write in last_writes(&calls, violation.at) {
        let value = format!("{:?}", write.value);
        let is_unseen = spec.state(write.value) == RegisterState::Unseen;
        if values.contains_key(&value) || (has_unseen && is_unseen) {
            values.entry(value).or_default().push(write);
        }
    }
    values
}

/// Returns the writes that may be the most recent one at `time`.
fn last_writes<'c>(calls: &[&'c Call<RegisterOp, RegisterRet>], time: u64) -> Vec<Write<'c>> {
    let mut writes = Vec::new();
    for &call in calls {
        let (RegisterOp::Write(value) | RegisterOp::Cas(_, value)) = &call.op else { continue };
        if call.invoke < time && call.result != Some(RegisterRet::Mismatch) {
            let returned = call.complete.filter(|&complete| complete < time);
            writes.push(Write { value, invoked: call.invoke, returned });
        }
    }

    // A write has certainly been overwritten if another one began and returned after it.
    let finished = writes.iter().filter(|write| write.returned.is_some());
    let last_invoked = finished.map(|write| write.invoked).max().unwrap_or(0);
    writes.retain(|write| write.returned.is_none_or(|returned| returned > last_invoked));
    writes
}

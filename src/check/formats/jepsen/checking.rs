//! Checks a Jepsen history, and explains the result by citing lines of the file.
//!
//! A history does not state the initial value of its registers. Most tests use nil or 0 for all
//! keys, so a history is linearizable if either value explains it, and not linearizable if no
//! initial values do. Otherwise the result is unknown, because another initial value could be
//! either intended or a bug.
//!
//! It can also be unclear whether the values contain keys. In that case, both interpretations must
//! give the same verdict.

use std::collections::{BTreeMap, HashMap};
use std::str::FromStr;

use super::objects::{self, FailedWrites, KeyedCall, ObjectCalls};
use super::{CallLog, Kind, short};
use crate::call::Call;
use crate::formats::CheckedHistory;
use crate::formats::edn::EdnReader;
use crate::search::{Budget, CheckResult, Counterexample, STATES_SHOWN_MAX, check_keys};
use crate::spec::Spec;
use crate::specs::kv::KvSpec;
use crate::specs::mutex::MutexSpec;
use crate::specs::registers::{RegisterOp, RegisterRet, RegisterSpec, RegisterState, Value};
use crate::specs::transactions::{MultiRegisterSpec, Txn, TxnPart};

/// Value that every register holds before the first call. It is written as in EDN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialValue(Value);

impl FromStr for InitialValue {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let mut reader = EdnReader::new(text);
        match (reader.next_element(), reader.next_element()) {
            (Ok(Some((_, element))), Ok(None)) => Ok(Self(objects::value(&element))),
            _ => {
                Err("expected one value as the history writes it, such as nil, 0 or '\"a\"'"
                    .to_owned())
            }
        }
    }
}

const ZERO: Value = Value::Int(0);

/// The calls of a history file, ready to be checked against a built-in model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JepsenHistory {
    objects: ObjectCalls,
    /// The alternative interpretation, if the values could also be keys of several objects.
    with_keys: Option<Box<JepsenHistory>>,
    /// The line number and text of each completion that can be a violation, keyed by its time.
    completions: HashMap<u64, (usize, String)>,
    first_line: usize,
}

impl JepsenHistory {
    pub(super) fn new(objects: ObjectCalls, with_keys: Option<ObjectCalls>, log: &CallLog) -> Self {
        let completions = log.calls.iter().filter_map(|call| {
            let (kind, (at, event)) = match call.ended(Kind::Ok) {
                Some(ok) => ("ok", ok),
                None if log.failed_cas_is_mismatch => ("fail", call.ended(Kind::Fail)?),
                None => return None,
            };
            let words = short(format_args!(
                "process {} :{kind} :{} {}",
                event.process, event.f, event.value
            ));
            Some((at, (event.line, words)))
        });
        let first_line = log.calls.first().map_or(1, |call| call.invocation.line);
        let with_keys = with_keys.map(|objects| Box::new(Self::new(objects, None, log)));
        Self { objects, with_keys, completions: completions.collect(), first_line }
    }

    /// Keeps only the calls on one key, and returns whether there are any.
    pub fn only(&mut self, key: &str) -> bool {
        fn retain<O, R>(calls: &mut Vec<KeyedCall<O, R>>, key: &str) -> bool {
            // The shell strips the quotes from a string key.
            let spellings = [key.to_owned(), format!("{key:?}"), format!(":{key}")];
            let key = spellings.iter().find(|key| calls.iter().any(|call| call.key == **key));
            calls.retain(|call| Some(&call.key) == key);
            key.is_some()
        }
        // Selecting a key implies that the history has keys.
        if let Some(with_keys) = self.with_keys.take() {
            *self = *with_keys;
        }
        match &mut self.objects {
            ObjectCalls::Register(calls, _) => retain(calls, key),
            ObjectCalls::MultiRegister(calls) => retain(calls, key),
            ObjectCalls::Kv(calls) => retain(calls, key),
            ObjectCalls::Mutex(calls) => retain(calls, key),
        }
    }

    /// Returns whether the objects are registers, whose initial value can be chosen.
    pub fn has_registers(&self) -> bool {
        matches!(self.objects, ObjectCalls::Register(..) | ObjectCalls::MultiRegister(_))
    }

    /// Checks each key separately. Without `initial`, registers may begin with nil or with 0.
    pub fn check(&self, initial: Option<&InitialValue>, budget: &Budget) -> CheckedHistory {
        let as_one = self.check_reading(initial, budget);
        let Some(with_keys) = &self.with_keys else { return as_one };
        let (reading, found) =
            match (&as_one.result, with_keys.check_reading(initial, budget).result) {
                (
                    CheckResult::NotLinearizable(found),
                    CheckResult::Linearizable | CheckResult::Unknown(_),
                ) => ("Without keys", found.to_string()),
                (CheckResult::Linearizable, CheckResult::NotLinearizable(found)) => {
                    ("With keys", found.to_string())
                }
                (CheckResult::Linearizable, unknown @ CheckResult::Unknown(_)) => {
                    return unknown.into();
                }
                (CheckResult::Linearizable, CheckResult::Linearizable)
                | (CheckResult::NotLinearizable(_), CheckResult::NotLinearizable(_))
                | (CheckResult::Unknown(_), _) => return as_one,
            };
        CheckResult::Unknown(format!(
            "the verdict depends on whether the values name keys. If they do, check each with \
             --key. If not, give all events the same :key. {reading}: {found}"
        ))
        .into()
    }

    fn check_reading(&self, initial: Option<&InitialValue>, budget: &Budget) -> CheckedHistory {
        let (calls, responded) = match &self.objects {
            ObjectCalls::Register(calls, _) => count(calls),
            ObjectCalls::MultiRegister(calls) => count(calls),
            ObjectCalls::Kv(calls) => count(calls),
            ObjectCalls::Mutex(calls) => count(calls),
        };
        let noted = |note: &str| CheckedHistory {
            result: CheckResult::Linearizable,
            note: Some(note.to_owned()),
        };
        if calls == 0 {
            return noted("every operation failed, so this history says nothing about the system");
        }
        if responded == 0 {
            let line = self.first_line;
            let reason = format!(
                "line {line}: no operation from here on ends with :ok, so nothing was checked"
            );
            return CheckResult::Unknown(reason).into();
        }
        let first_try =
            self.check_from(Some(initial.map_or(&Value::Nil, |initial| &initial.0)), budget);
        let unexplained = match first_try.violation() {
            Some(violation) if initial.is_none() && self.depends_on_initial_value() => violation,
            _ => return first_try.into(),
        };
        match self.check_from(None, budget) {
            CheckResult::Linearizable if self.check_from(Some(&ZERO), budget).is_linearizable() => {
                noted(
                    "assumed that registers begin with 0. If they begin empty, pass --initial nil",
                )
            }
            CheckResult::Linearizable => CheckResult::Unknown(format!(
                "the verdict depends on the initial value of the registers. Set it with --initial \
                 VALUE. With nil: {unexplained}"
            ))
            .into(),
            result @ (CheckResult::NotLinearizable(_) | CheckResult::Unknown(_)) => result.into(),
        }
    }

    /// Returns whether an initial value other than nil can change the result.
    fn depends_on_initial_value(&self) -> bool {
        let ObjectCalls::Register(calls, failed) = &self.objects else {
            return self.has_registers();
        };
        let mut by_key = BTreeMap::<&str, Vec<_>>::new();
        calls.iter().for_each(|keyed| by_key.entry(&keyed.key).or_default().push(&keyed.call));
        by_key.iter().any(|(key, calls)| possible_initial_values(key, calls, failed).len() > 1)
    }

    /// Checks the history with the given initial value. If it is `None`, each register may start
    /// with any value.
    fn check_from(&self, initial: Option<&Value>, budget: &Budget) -> CheckResult {
        let mut result = match &self.objects {
            ObjectCalls::Register(calls, failed) => by_key(calls, budget, |key, calls| {
                let values = match initial {
                    Some(value) => vec![value.clone()],
                    None => possible_initial_values(key, calls, failed),
                };
                RegisterSpec::of(calls).beginning_with(values)
            }),
            ObjectCalls::MultiRegister(calls) => by_key(calls, budget, |_, calls| match initial {
                Some(value) => MultiRegisterSpec::beginning_with(value.clone()),
                None => MultiRegisterSpec::partly_known(certain_initial_values(calls)),
            }),
            ObjectCalls::Kv(calls) => by_key(calls, budget, |_, calls| KvSpec::of(calls)),
            ObjectCalls::Mutex(calls) => by_key(calls, budget, |_, _| MutexSpec),
        };
        if let CheckResult::NotLinearizable(found) = &mut result {
            if let Some((line, words)) = self.completions.get(&found.at) {
                let states = self.states_before(found);
                found.reason = if (1..STATES_SHOWN_MAX).contains(&states.len()) {
                    format!(
                        "line {line}: {words}, but the state can only have been {}",
                        states.join(" or ")
                    )
                } else {
                    format!("line {line}: {words}, but no order of the operations explains it")
                };
            }
            found.key = found
                .key
                .take()
                .filter(|key| !key.is_empty())
                .map(|key| format!("key {}", short(key)));
        }
        result
    }

    /// Describes the possible states before a violation. For a register, also cites the lines that
    /// wrote them.
    ///
    /// The search merges all values that were never read into one state. The description expands
    /// that state into the values that may still have been current.
    fn states_before(&self, found: &Counterexample) -> Vec<String> {
        let calls: Vec<_> = match &self.objects {
            ObjectCalls::Register(calls, _) if found.states_before.len() < STATES_SHOWN_MAX => {
                let key = found.key.as_deref().unwrap_or_default();
                calls.iter().filter(|keyed| keyed.key == key).map(|keyed| &keyed.call).collect()
            }
            _ => return found.states_before.iter().map(short).collect(),
        };
        let spec = RegisterSpec::of(&calls);
        let unseen = format!("{:?}", RegisterState::Unseen);
        let mut states: BTreeMap<_, _> = found
            .states_before
            .iter()
            .filter(|state| **state != unseen)
            .map(|state| (state.clone(), Vec::new()))
            .collect();
        let has_unseen = found.states_before.contains(&unseen);
        for (value, complete) in last_writes(&calls, found.at) {
            let state = format!("{value:?}");
            if states.contains_key(&state)
                || has_unseen && spec.state(value) == RegisterState::Unseen
            {
                states.entry(state).or_default().push(complete);
            }
        }
        let in_words = |(state, writes): (String, Vec<Option<u64>>)| {
            let only_write =
                if let [Some(at)] = writes[..] { self.completions.get(&at) } else { None };
            let written = only_write.map(|(line, _)| format!(" (written in line {line})"));
            short(state) + &written.unwrap_or_default()
        };
        states.into_iter().map(in_words).collect()
    }
}

/// Returns the writes that may be the most recent at time `at`: each value, with its completion
/// time if that is before `at`.
fn last_writes<'c>(
    calls: &[&'c Call<RegisterOp, RegisterRet>],
    at: u64,
) -> Vec<(&'c Value, Option<u64>)> {
    let writes =
        calls.iter().copied().filter(|call| call.invoke < at).filter_map(|call| match &call.op {
            RegisterOp::Write(value) | RegisterOp::Cas(_, value)
                if call.result != Some(RegisterRet::Mismatch) =>
            {
                Some((value, call.invoke, call.complete.filter(|complete| *complete < at)))
            }
            RegisterOp::Read | RegisterOp::Write(_) | RegisterOp::Cas(..) => None,
        });
    let latest = writes
        .clone()
        .filter_map(|(_, invoke, complete)| complete.map(|_| invoke))
        .max()
        .unwrap_or(0);
    let last = writes.filter(|(_, _, complete)| complete.is_none_or(|complete| complete > latest));
    last.map(|(value, _, complete)| (value, complete)).collect()
}

/// Returns the number of calls, and of those that returned.
fn count<O, R>(calls: &[KeyedCall<O, R>]) -> (usize, usize) {
    (calls.len(), calls.iter().filter(|keyed| keyed.call.complete.is_some()).count())
}

fn by_key<S: Spec>(
    calls: &[KeyedCall<S::Op, S::Ret>],
    budget: &Budget,
    spec: impl Fn(&str, &[&Call<S::Op, S::Ret>]) -> S + Sync,
) -> CheckResult {
    check_keys(calls, |keyed| (&keyed.key, &keyed.call), |key, calls| spec(key, calls), budget)
}

/// Returns nil, and the values that calls may have found before the first write took effect.
///
/// A value other than 0 is excluded if a failed write had attempted it before it was observed. That
/// is a well-known anomaly, an aborted read.
fn possible_initial_values(
    key: &str,
    calls: &[&Call<RegisterOp, RegisterRet>],
    failed: &FailedWrites,
) -> Vec<Value> {
    let writes = calls.iter().filter(|call| call.result == Some(RegisterRet::Done));
    let written = writes.filter_map(|call| call.complete).min().unwrap_or(u64::MAX);
    let found = calls.iter().filter(|call| call.invoke <= written).filter_map(|call| {
        let ((RegisterOp::Read, Some(RegisterRet::Read(value)))
        | (RegisterOp::Cas(value, _), Some(RegisterRet::Done) | None)) = (&call.op, &call.result)
        else {
            return None;
        };
        let offered = failed.get(&(key.to_owned(), value.clone()));
        let is_aborted_read = offered.is_some_and(|at| *at < call.complete.unwrap_or(call.invoke));
        (*value == ZERO || !is_aborted_read).then(|| value.clone())
    });
    let mut values: Vec<Value> = found.chain([Value::Nil]).collect();
    values.sort();
    values.dedup();
    values
}

/// Returns the values that transactions read before any write of their keys was invoked.
fn certain_initial_values(calls: &[&Call<Txn, ()>]) -> BTreeMap<Value, Value> {
    let mut first_writes = HashMap::new();
    for call in calls {
        for part in &call.op.0 {
            if let TxnPart::Write(key, _) = part {
                first_writes.entry(key).or_insert(call.invoke);
            }
        }
    }
    let mut values = BTreeMap::new();
    for call in calls {
        for part in &call.op.0 {
            if let (TxnPart::Read(key, Some(value)), Some(complete)) = (part, call.complete)
                && first_writes.get(key).is_none_or(|written| complete < *written)
            {
                values.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
    }
    values
}

//! Checks a Jepsen history, without letting the verdict depend on a guess.
//!
//! A history does not state the initial value of its registers. Most tests use nil or 0 for all
//! keys, so a history is linearizable if either value explains it, and not linearizable if no
//! initial values do. Otherwise the result is unknown, because another initial value could be
//! either intended or a bug.
//!
//! It can also be unclear whether the values contain keys. In that case, both interpretations must
//! give the same verdict.

use std::collections::BTreeMap;
use std::str::FromStr;

use super::CallLog;
use super::citations::Citations;
use super::initial_values::{self, ZERO};
use super::objects::{Interpretations, KeyedCall, ObjectCalls};
use super::operations::to_value;
use crate::call::Call;
use crate::formats::CheckedHistory;
use crate::formats::edn::EdnReader;
use crate::search::{Budget, CheckResult, check_keys};
use crate::spec::Spec;
use crate::specs::kv::KvSpec;
use crate::specs::mutex::MutexSpec;
use crate::specs::registers::{RegisterSpec, Value};
use crate::specs::transactions::MultiRegisterSpec;

/// Value that every register holds before the first call. It is written as in EDN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialValue(Value);

impl FromStr for InitialValue {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let mut reader = EdnReader::new(text);
        if let Ok(Some((_, element))) = reader.next_element()
            && let Ok(None) = reader.next_element()
        {
            return Ok(Self(to_value(&element)));
        }
        Err("expected one value as the history writes it, such as nil, 0 or '\"a\"'".to_owned())
    }
}

/// The calls of a history file, ready to be checked against a built-in model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JepsenHistory {
    objects: ObjectCalls,
    /// The alternative interpretation, if the values could also be keys of several objects.
    with_keys: Option<ObjectCalls>,
    citations: Citations,
    /// The line of the first invocation.
    first_line: usize,
}

/// An assumption about the initial value of the registers. Other models ignore it.
#[derive(Clone, Copy)]
enum Initially<'v> {
    /// All registers begin with this value.
    All(&'v Value),
    /// Each register begins with whichever value suits the history.
    Anything,
}

impl JepsenHistory {
    pub(super) fn new(interpretations: Interpretations, log: &CallLog) -> Self {
        let Interpretations { objects, with_keys } = interpretations;
        let first_line = log.invocations().next().map_or(1, |event| event.line);
        Self { objects, with_keys, citations: Citations::of(log), first_line }
    }

    /// Checks each key separately. Without `initial`, registers may begin with nil or with 0.
    pub fn check(&self, initial: Option<&InitialValue>, budget: &Budget) -> CheckedHistory {
        let checked = self.check_interpretation(&self.objects, initial, budget);
        let Some(with_keys) = &self.with_keys else { return checked };
        let keyed_result = self.check_interpretation(with_keys, initial, budget).result;

        // A verdict counts only if both interpretations reach it.
        let violation = match (&checked.result, keyed_result) {
            (CheckResult::Linearizable, CheckResult::Linearizable)
            | (CheckResult::NotLinearizable(_), CheckResult::NotLinearizable(_))
            | (CheckResult::Unknown(_), _) => return checked,
            (CheckResult::Linearizable, CheckResult::Unknown(reason)) => {
                return unknown(reason);
            }
            (CheckResult::Linearizable, CheckResult::NotLinearizable(violation)) => {
                format!("With keys: {violation}")
            }
            (CheckResult::NotLinearizable(violation), _) => format!("Without keys: {violation}"),
        };
        unknown(format!(
            "the verdict depends on whether the values name keys. If they do, check each with \
             --key. If not, give all events the same :key. {violation}"
        ))
    }

    /// Keeps only the calls on one key, and returns whether there are any.
    pub fn only(&mut self, key: &str) -> bool {
        // Selecting a key implies that the history has keys.
        if let Some(with_keys) = self.with_keys.take() {
            self.objects = with_keys;
        }

        match &mut self.objects {
            ObjectCalls::Register(calls, _) => retain_key(calls, key),
            ObjectCalls::MultiRegister(calls) => retain_key(calls, key),
            ObjectCalls::Kv(calls) => retain_key(calls, key),
            ObjectCalls::Mutex(calls) => retain_key(calls, key),
        }
    }

    /// Returns whether the objects are registers, whose initial value can be chosen.
    pub fn has_registers(&self) -> bool {
        matches!(self.objects, ObjectCalls::Register(..) | ObjectCalls::MultiRegister(_))
    }

    fn check_interpretation(
        &self,
        objects: &ObjectCalls,
        initial: Option<&InitialValue>,
        budget: &Budget,
    ) -> CheckedHistory {
        // A history without any result is trivially linearizable, which the user needs to know.
        let count = CallCount::of(objects);
        if count.total == 0 {
            return passed("every operation failed, so this history says nothing about the system");
        }
        if count.returned == 0 {
            let line = self.first_line;
            return unknown(format!(
                "line {line}: no operation from here on ends with :ok, so nothing was checked"
            ));
        }

        match initial {
            Some(InitialValue(value)) => self.search(objects, Initially::All(value), budget).into(),
            None => self.check_without_initial_value(objects, budget),
        }
    }

    fn check_without_initial_value(
        &self,
        objects: &ObjectCalls,
        budget: &Budget,
    ) -> CheckedHistory {
        let from_nil = self.search(objects, Initially::All(&Value::Nil), budget);
        let Some(violation) = from_nil.violation() else { return from_nil.into() };
        if !depends_on_initial_value(objects) {
            return from_nil.into();
        }

        // The violation is real only if no other initial values explain the history.
        let from_anything = self.search(objects, Initially::Anything, budget);
        if !from_anything.is_linearizable() {
            return from_anything.into();
        }

        // Some initial values do. The history passes only if they are the usual ones.
        if self.search(objects, Initially::All(&ZERO), budget).is_linearizable() {
            return passed(
                "assumed that registers begin with 0. If they begin empty, pass --initial nil",
            );
        }
        unknown(format!(
            "the verdict depends on the initial value of the registers. Set it with --initial \
             VALUE. With nil: {violation}"
        ))
    }

    /// Runs the linearizability check under one assumption about the initial values.
    fn search(&self, objects: &ObjectCalls, initially: Initially, budget: &Budget) -> CheckResult {
        let mut result = match objects {
            ObjectCalls::Register(calls, failed_writes) => {
                check_each(calls, budget, |key, calls| {
                    let values = match initially {
                        Initially::All(value) => vec![value.clone()],
                        Initially::Anything => initial_values::possible(key, calls, failed_writes),
                    };
                    RegisterSpec::of(calls).beginning_with(values)
                })
            }
            ObjectCalls::MultiRegister(calls) => {
                check_each(calls, budget, |_, calls| match initially {
                    Initially::All(value) => MultiRegisterSpec::beginning_with(value.clone()),
                    Initially::Anything => {
                        MultiRegisterSpec::partly_known(initial_values::certain(calls))
                    }
                })
            }
            ObjectCalls::Kv(calls) => check_each(calls, budget, |_, calls| KvSpec::of(calls)),
            ObjectCalls::Mutex(calls) => check_each(calls, budget, |_, _| MutexSpec),
        };

        if let CheckResult::NotLinearizable(violation) = &mut result {
            self.citations.reword(violation, objects);
        }
        result
    }
}

/// Checks each key against the specification that `spec` creates for the key and its calls.
fn check_each<S: Spec>(
    calls: &[KeyedCall<S::Op, S::Ret>],
    budget: &Budget,
    spec: impl Fn(&str, &[&Call<S::Op, S::Ret>]) -> S + Sync,
) -> CheckResult {
    check_keys(calls, |keyed| (&keyed.key, &keyed.call), |key, calls| spec(key, calls), budget)
}

/// Returns whether an initial value other than nil can change the result.
fn depends_on_initial_value(objects: &ObjectCalls) -> bool {
    let (calls, failed_writes) = match objects {
        ObjectCalls::Register(calls, failed_writes) => (calls, failed_writes),
        ObjectCalls::MultiRegister(_) => return true,
        ObjectCalls::Kv(_) | ObjectCalls::Mutex(_) => return false,
    };

    let mut by_key = BTreeMap::<&str, Vec<_>>::new();
    for keyed in calls {
        by_key.entry(&keyed.key).or_default().push(&keyed.call);
    }
    // Nil is always one of the possible values.
    by_key.iter().any(|(key, calls)| initial_values::possible(key, calls, failed_writes).len() > 1)
}

/// Keeps only the calls on a key that the user typed, and returns whether there are any.
fn retain_key<O, R>(calls: &mut Vec<KeyedCall<O, R>>, typed: &str) -> bool {
    // The shell strips the quotes from a string, and the colon of a keyword may be omitted.
    let spellings = [typed.to_owned(), format!("{typed:?}"), format!(":{typed}")];
    for key in spellings {
        if calls.iter().any(|call| call.key == key) {
            calls.retain(|call| call.key == key);
            return true;
        }
    }
    calls.clear();
    false
}

fn passed(note: &str) -> CheckedHistory {
    CheckedHistory { result: CheckResult::Linearizable, note: Some(note.to_owned()) }
}

fn unknown(reason: String) -> CheckedHistory {
    CheckResult::Unknown(reason).into()
}

struct CallCount {
    /// The number of calls, without those that failed.
    total: usize,
    returned: usize,
}

impl CallCount {
    fn of(objects: &ObjectCalls) -> Self {
        match objects {
            ObjectCalls::Register(calls, _) => Self::of_calls(calls),
            ObjectCalls::MultiRegister(calls) => Self::of_calls(calls),
            ObjectCalls::Kv(calls) => Self::of_calls(calls),
            ObjectCalls::Mutex(calls) => Self::of_calls(calls),
        }
    }

    fn of_calls<O, R>(calls: &[KeyedCall<O, R>]) -> Self {
        let returned = calls.iter().filter(|keyed| keyed.call.complete.is_some()).count();
        Self { total: calls.len(), returned }
    }
}

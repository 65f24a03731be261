//! Converts the logged calls to calls on the objects of a model, each with the key of its object.
//!
//! The completion of a logged call decides what becomes of it:
//!
//! - `:ok`: the call returned a result.
//! - `:fail`: the call had no effect, and is left out. Only in some old logs is a failed `:cas` a
//!   result (see [`super::lines`]).
//! - `:info`, or no completion: the outcome is unknown, so the call never returns.

use std::collections::HashMap;

use super::operations::{FromEvents, Operand, pair, to_value};
use super::{CallLog, Kind, LogEvent, LoggedCall, inference};
use crate::call::Call;
use crate::formats::edn::Edn;
use crate::formats::{FormatError, HistoryModel};
use crate::specs::kv::{KvOp, KvRet};
use crate::specs::mutex::MutexOp;
use crate::specs::registers::{RegisterOp, RegisterRet, Value};
use crate::specs::transactions::Txn;

/// The ways in which a log can be understood.
pub(super) struct Interpretations {
    pub objects: ObjectCalls,
    /// The alternative, if the calls appear to use one object but their values could also be keys.
    pub with_keys: Option<ObjectCalls>,
}

/// The calls of a history, by model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ObjectCalls {
    /// Registers, with or without compare-and-set.
    Register(Vec<KeyedCall<RegisterOp, RegisterRet>>, FailedWrites),
    MultiRegister(Vec<KeyedCall<Txn, ()>>),
    Kv(Vec<KeyedCall<KvOp, KvRet>>),
    Mutex(Vec<KeyedCall<MutexOp, ()>>),
}

/// A call on one of many objects. The key is EDN, and empty if there is only one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyedCall<O, R> {
    pub key: String,
    pub call: Call<O, R>,
}

/// The invocation time of the first failed write of each key and value.
pub(super) type FailedWrites = HashMap<(String, Value), u64>;

/// Converts the calls for `model`, or else for the model that is inferred from their operations.
pub(super) fn interpret(
    log: &CallLog,
    model: Option<HistoryModel>,
) -> Result<Interpretations, FormatError> {
    let model = inference::choose_model(log, model)?;
    let convert = |key_place| CallReader { log, key_place }.objects(model);
    if inference::has_keys(log, model)? {
        return Ok(Interpretations { objects: convert(KeyPlace::Pair)?, with_keys: None });
    }

    // A `:key` field leaves no doubt.
    let objects = convert(KeyPlace::Field)?;
    if log.invocations().any(|event| event.key.is_some()) {
        return Ok(Interpretations { objects, with_keys: None });
    }

    let with_keys = match objects {
        // Reads that are invoked with nil show no key, but their results may.
        ObjectCalls::Register(..) if inference::pairs_may_have_keys(log) => {
            convert(KeyPlace::Pair).ok()
        }
        ObjectCalls::Mutex(_) if inference::values_may_name_locks(log)? => {
            Some(convert(KeyPlace::Value)?)
        }
        ObjectCalls::Register(..)
        | ObjectCalls::Mutex(_)
        | ObjectCalls::MultiRegister(_)
        | ObjectCalls::Kv(_) => None,
    };
    Ok(Interpretations { objects, with_keys })
}

/// The place of the key in an event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyPlace {
    /// The field `:key`. Without that field, there is only one object.
    Field,
    /// The first part of the value `[key value]`.
    Pair,
    /// The whole value of the invocation.
    Value,
}

/// The conversion of a log under one assumption about the place of its keys.
struct CallReader<'l> {
    log: &'l CallLog<'l>,
    key_place: KeyPlace,
}

impl<'l> CallReader<'l> {
    fn objects(&self, model: HistoryModel) -> Result<ObjectCalls, FormatError> {
        match model {
            HistoryModel::MultiRegister => Ok(ObjectCalls::MultiRegister(self.calls()?)),
            HistoryModel::Kv => Ok(ObjectCalls::Kv(self.calls()?)),
            HistoryModel::Mutex => Ok(ObjectCalls::Mutex(self.calls()?)),
            // Names and groups have been rejected before this point.
            HistoryModel::Register
            | HistoryModel::CasRegister
            | HistoryModel::Names
            | HistoryModel::Groups => {
                Ok(ObjectCalls::Register(self.calls()?, self.failed_writes()))
            }
        }
    }

    fn calls<O: FromEvents>(&self) -> Result<Vec<KeyedCall<O, O::Ret>>, FormatError> {
        let mut calls = Vec::new();
        for logged in &self.log.calls {
            calls.extend(self.convert(logged)?);
        }
        Ok(calls)
    }

    /// Converts one call, or returns `None` if the call cannot affect the verdict.
    fn convert<O: FromEvents>(
        &self,
        logged: &'l LoggedCall<'l>,
    ) -> Result<Option<KeyedCall<O, O::Ret>>, FormatError> {
        let mismatch_time = self.mismatch_time(logged);
        if logged.completed_as(Kind::Fail).is_some() && mismatch_time.is_none() {
            return Ok(None);
        }

        // Find the object and the request.
        let Some(event) = self.event_with_key(logged) else { return Ok(None) };
        let (key, request) = self.split(event)?;
        if logged.invocation.key.is_some() != self.log.calls[0].invocation.key.is_some() {
            return Err(logged.invocation.error(
                "only some operations have a :key. Give a key to all operations or to none",
            ));
        }

        // Find the outcome.
        let ok = logged.completed_as(Kind::Ok);
        let response = match ok {
            Some(ok) => Some(self.response(&ok.event, key.as_deref(), request)?),
            None => None,
        };
        let (op, result) = O::from_events(request, response)?;
        let (complete, result) = match mismatch_time {
            Some(time) => (Some(time), O::MISMATCH),
            None => (ok.map(|ok| ok.time), result),
        };

        let call =
            Call { process: logged.process, op, invoke: logged.invoked_at, complete, result };
        Ok(Some(KeyedCall { key: key.unwrap_or_default(), call }))
    }

    /// Returns the event that has a call's key. That is the invocation, except for a read that is
    /// invoked with nil. If such a read has no result either, no event has its key.
    fn event_with_key(&self, logged: &'l LoggedCall<'l>) -> Option<&'l LogEvent<'l>> {
        let invocation = &logged.invocation;
        if self.key_place == KeyPlace::Pair
            && invocation.function == "read"
            && invocation.value == Edn::Nil
        {
            return Some(&logged.completed_as(Kind::Ok)?.event);
        }
        Some(invocation)
    }

    /// Returns the value of an `:ok` event, which must be about the same key as the request.
    fn response(
        &self,
        event: &'l LogEvent<'l>,
        key: Option<&str>,
        request: Operand<'l>,
    ) -> Result<Operand<'l>, FormatError> {
        // Some clients complete a write with nil instead of repeating its value.
        let has_result = matches!(event.function, "read" | "get" | "txn");
        if event.value == Edn::Nil && !has_result {
            return Ok(Operand { event, element: request.element });
        }

        let (response_key, response) = self.split(event)?;
        let has_own_key = response_key.is_some() && self.key_place != KeyPlace::Value;
        if has_own_key && response_key.as_deref() != key {
            return Err(response.expected("the key of the invocation"));
        }
        Ok(response)
    }

    /// Splits an event into its key, if it has one, and the rest of its value.
    fn split(&self, event: &'l LogEvent<'l>) -> Result<(Option<String>, Operand<'l>), FormatError> {
        let whole = Operand { event, element: &event.value };
        match self.key_place {
            KeyPlace::Field => Ok((event.key.as_ref().map(Edn::to_string), whole)),
            KeyPlace::Value => Ok((Some(event.value.to_string()), whole)),
            KeyPlace::Pair => {
                let (key, element) =
                    pair(&event.value).ok_or_else(|| whole.expected("[key value]"))?;
                // Different keys that are printed alike would be merged into one object.
                whole.comparable(key)?;
                Ok((Some(key.to_string()), Operand { event, element }))
            }
        }
    }

    /// Returns the time of the completion, if the call is a `:cas` that found another value.
    fn mismatch_time(&self, logged: &LoggedCall) -> Option<u64> {
        let failure = logged.completed_as(Kind::Fail)?;
        // Any other value in the completion is an error message.
        let is_mismatch = self.log.failed_cas_is_mismatch
            && failure.event.function == "cas"
            && failure.event.value == logged.invocation.value;
        if is_mismatch { Some(failure.time) } else { None }
    }

    /// Collects the failed writes, which [`super::initial_values`] needs.
    fn failed_writes(&self) -> FailedWrites {
        let mut writes = FailedWrites::new();
        for logged in &self.log.calls {
            if logged.invocation.function == "write"
                && logged.completed_as(Kind::Fail).is_some()
                && let Ok((key, written)) = self.split(&logged.invocation)
            {
                let write = (key.unwrap_or_default(), to_value(written.element));
                writes.entry(write).or_insert(logged.invoked_at);
            }
        }
        writes
    }
}

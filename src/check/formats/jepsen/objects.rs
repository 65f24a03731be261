//! Converts logged calls to the operations of a model, each with the key of its object.
//!
//! Failed calls had no effect and are left out. Calls with an unknown outcome never return.

use std::collections::HashMap;
use std::sync::Arc;

use super::{CallLog, Kind, LogEvent, LoggedCall, short};
use crate::call::Call;
use crate::formats::edn::Edn;
use crate::formats::{FormatError, HistoryModel};
use crate::specs::kv::{KvOp, KvRet, Text};
use crate::specs::mutex::MutexOp;
use crate::specs::registers::{RegisterOp, RegisterRet, Value};
use crate::specs::transactions::{Txn, TxnPart};

/// Call about one of many objects. The key is EDN, and empty if there is only one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyedCall<O, R> {
    pub key: String,
    pub call: Call<O, R>,
}

/// The invocation time of the first failed write of each key and value.
pub(super) type FailedWrites = HashMap<(String, Value), u64>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ObjectCalls {
    /// With and without compare-and-set.
    Register(Vec<KeyedCall<RegisterOp, RegisterRet>>, FailedWrites),
    MultiRegister(Vec<KeyedCall<Txn, ()>>),
    Kv(Vec<KeyedCall<KvOp, KvRet>>),
    Mutex(Vec<KeyedCall<MutexOp, ()>>),
}

/// Converts the calls for `model`, or else for the model that is inferred from their operations.
///
/// If the calls appear to use one object, but their values could also be keys, the second result
/// holds that interpretation.
pub(super) fn of(
    log: &CallLog,
    model: Option<HistoryModel>,
) -> Result<(ObjectCalls, Option<ObjectCalls>), FormatError> {
    let invocations = || log.calls.iter().map(|call| &call.invocation);
    let model =
        model.or_else(|| invocations().find_map(model_of)).unwrap_or(HistoryModel::CasRegister);
    if let Some(event) = invocations().find(|event| !operations(model).contains(&event.f)) {
        let f = short(event.f);
        let known = operations(model).join(", :");
        let fits =
            |other: &HistoryModel| invocations().all(|event| operations(*other).contains(&event.f));
        let advice = match HistoryModel::ALL.into_iter().find(fits) {
            Some(other) => format!("Pass --model {other}"),
            None => {
                "No model supports all operations in this file. Use another checker, or remove \
                these operations if they change nothing"
                    .to_owned()
            }
        };
        return Err(
            event.error(format!("a {model} has no operation :{f}, only :{known}. {advice}"))
        );
    }
    let read = |keys| CallReader { log, keys }.objects(model);
    if has_keys(log, model)? {
        return Ok((read(KeyPlace::Pair)?, None));
    }
    let objects = read(KeyPlace::Field)?;
    let with_keys = match objects {
        _ if invocations().any(|event| event.key.is_some()) => None,
        // Reads that are invoked with nil show no key, but their results may.
        ObjectCalls::Register(..) if pairs_are_alike(log) => read(KeyPlace::Pair).ok(),
        ObjectCalls::Mutex(_) if may_name_locks(log)? => Some(read(KeyPlace::Value)?),
        ObjectCalls::Register(..)
        | ObjectCalls::Mutex(_)
        | ObjectCalls::MultiRegister(_)
        | ObjectCalls::Kv(_) => None,
    };
    Ok((objects, with_keys))
}

fn operations(model: HistoryModel) -> &'static [&'static str] {
    match model {
        HistoryModel::Register => &["read", "write"],
        HistoryModel::CasRegister => &["read", "write", "cas"],
        HistoryModel::MultiRegister => &["txn", "read", "write"],
        HistoryModel::Kv => &["get", "put", "append"],
        HistoryModel::Mutex => &["acquire", "release"],
        HistoryModel::Names | HistoryModel::Groups => &[],
    }
}

/// Returns whether the first elements of all pairs may be keys. A register that stores pairs can be
/// recognised by `:write [1 2]` together with `:cas [[1 2] [3 4]]`, or by `:cas [nil [1 2]]`.
fn pairs_are_alike(log: &CallLog) -> bool {
    let firsts = || log.calls.iter().filter_map(|call| Some(tuple(&call.invocation.value)?.0));
    firsts().all(|first| tuple(first).is_some())
        || firsts().all(|first| tuple(first).is_none() && *first != Edn::Nil)
}

/// Returns whether the calls on a lock have different values, which may name holders or locks.
fn may_name_locks(log: &CallLog) -> Result<bool, FormatError> {
    let invocations = || log.calls.iter().map(|call| &call.invocation);
    let mut names = invocations().map(|event| &event.value).filter(|name| **name != Edn::Nil);
    let differ = names.next().is_some_and(|first| names.any(|name| name != first));
    match invocations().find(|event| differ && event.value == Edn::Nil) {
        Some(event) => Err(event.error(
            "other operations may name their lock, but this one does not. Give each event a :key",
        )),
        None => Ok(differ),
    }
}

/// Returns the model that an invocation implies, or `None` if it could be a register operation.
fn model_of(event: &LogEvent) -> Option<HistoryModel> {
    let is_txn = |value: &Edn| {
        matches!(
            value,
            Edn::Sequence(parts)
                if matches!(
                    parts.first(),
                    Some(Edn::Sequence(part))
                        if matches!(
                            part[..],
                            [Edn::Keyword("r" | "read" | "w" | "write" | "append"), _, _]
                        )
                )
        )
    };
    let inner = tuple(&event.value).map(|(_, value)| value);
    match event.f {
        "acquire" | "release" => Some(HistoryModel::Mutex),
        "get" | "put" | "append" => Some(HistoryModel::Kv),
        "txn" => Some(HistoryModel::MultiRegister),
        "read" | "write" if is_txn(&event.value) || inner.is_some_and(is_txn) => {
            Some(HistoryModel::MultiRegister)
        }
        _ => None,
    }
}

/// Returns the parts of a pair, such as the `[key value]` of `jepsen.independent`.
fn tuple<'e, 'a>(element: &'e Edn<'a>) -> Option<(&'e Edn<'a>, &'e Edn<'a>)> {
    match element {
        Edn::Sequence(pair) if pair.len() == 2 => Some((&pair[0], &pair[1])),
        Edn::Tagged(_, record) => {
            tuple(record).or_else(|| record.get("key").zip(record.get("value")))
        }
        _ => None,
    }
}

/// Returns whether the values have the form `[key value]`. All unambiguous invocations must agree.
fn has_keys(log: &CallLog, model: HistoryModel) -> Result<bool, FormatError> {
    let is_sequence = |element: &Edn| matches!(element, Edn::Sequence(_));
    let shows = |event: &LogEvent| {
        let (None, Some((first, second))) = (&event.key, tuple(&event.value)) else {
            return Some(false);
        };
        match (model, event.f) {
            (HistoryModel::MultiRegister, _) => {
                Some(matches!(second, Edn::Sequence(parts) if parts.iter().all(is_sequence)))
            }
            // A register may hold pairs, and a lock's value may name its holder.
            (HistoryModel::Mutex, _) if *second != Edn::Nil => None,
            (_, "write") => None,
            (_, "cas") if tuple(second).is_none() => Some(false),
            (_, "cas") if is_sequence(first) || *first == Edn::Nil => None,
            (_, _) => Some(true),
        }
    };
    let invocations = || log.calls.iter().map(|call| &call.invocation);
    let mut shown = invocations().filter_map(|event| Some((shows(event)?, event)));
    let Some((has_keys, first)) = shown.next() else {
        // A history of only writes is linearizable under both interpretations.
        return invocations().find(|event| event.f != "write").map_or(Ok(true), |event| {
            Err(event.error("this pair may be [key value], or a value. Give each event a :key"))
        });
    };
    match shown.find(|(other, _)| *other != has_keys) {
        None => Ok(has_keys),
        Some((_, event)) => Err(event.error(format!(
            "only one of this operation and the one in line {} has [key value]. Give a key to all \
             operations or to none",
            first.line
        ))),
    }
}

/// Value of an event, without its key.
#[derive(Clone, Copy)]
struct Operand<'e, 'a> {
    event: &'e LogEvent<'a>,
    element: &'e Edn<'a>,
}

impl Operand<'_, '_> {
    fn expected(self, what: &str) -> FormatError {
        let f = self.event.f;
        let found = short(&self.event.value);
        self.event
            .error(format!("expected {what} for :{f}, found {found}. Fix or remove this operation"))
    }

    /// Returns a part of the operand as a value that can be compared.
    fn value(self, part: &Edn) -> Result<Value, FormatError> {
        if part.is_opaque() {
            Err(self.expected("a value that is printed in full"))
        } else {
            Ok(value(part))
        }
    }
}

pub(super) fn value(element: &Edn) -> Value {
    match element {
        Edn::Nil => Value::Nil,
        Edn::Int(number) => Value::Int(*number),
        other => Value::Text(Arc::from(other.to_string())),
    }
}

/// Operation and result of a call, made from its invocation and, if it was `:ok`, its completion.
type Converted<O, R> = Result<(O, Option<R>), FormatError>;

/// Place of the key in an event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyPlace {
    /// Field `:key`. Without it there is only one object.
    Field,
    /// First part of `[key value]`.
    Pair,
    /// Whole value of the invocation.
    Value,
}

struct CallReader<'l, 'a> {
    log: &'l CallLog<'a>,
    keys: KeyPlace,
}

impl<'l, 'a> CallReader<'l, 'a> {
    fn objects(&self, model: HistoryModel) -> Result<ObjectCalls, FormatError> {
        Ok(match model {
            HistoryModel::MultiRegister => ObjectCalls::MultiRegister(self.calls(txn)?),
            HistoryModel::Kv => ObjectCalls::Kv(self.calls(kv)?),
            HistoryModel::Mutex => ObjectCalls::Mutex(self.calls(mutex)?),
            HistoryModel::Register
            | HistoryModel::CasRegister
            | HistoryModel::Names
            | HistoryModel::Groups => {
                ObjectCalls::Register(self.calls(register)?, self.failed_writes())
            }
        })
    }

    fn split(
        &self,
        event: &'l LogEvent<'a>,
    ) -> Result<(Option<String>, Operand<'l, 'a>), FormatError> {
        let whole = Operand { event, element: &event.value };
        match self.keys {
            KeyPlace::Field => return Ok((event.key.as_ref().map(Edn::to_string), whole)),
            KeyPlace::Value => return Ok((Some(event.value.to_string()), whole)),
            KeyPlace::Pair => {}
        }
        let (key, element) = tuple(&event.value).ok_or_else(|| whole.expected("[key value]"))?;
        whole.value(key)?;
        Ok((Some(key.to_string()), Operand { event, element }))
    }

    fn calls<O, R: FailedCas>(
        &self,
        convert: impl Fn(Operand<'l, 'a>, Option<Operand<'l, 'a>>) -> Converted<O, R>,
    ) -> Result<Vec<KeyedCall<O, R>>, FormatError> {
        let mut calls = Vec::new();
        for logged in &self.log.calls {
            let mismatch = self.mismatch(logged);
            if logged.ended(Kind::Fail).is_some() && mismatch.is_none() {
                continue;
            }
            let ok = logged.ended(Kind::Ok);
            let lacks_key = self.keys == KeyPlace::Pair
                && logged.invocation.f == "read"
                && logged.invocation.value == Edn::Nil;
            let (key, asked) = match ok {
                Some((_, completion)) if lacks_key => self.split(completion)?,
                None if lacks_key => continue,
                Some(_) | None => self.split(&logged.invocation)?,
            };
            if logged.invocation.key.is_some() != self.log.calls[0].invocation.key.is_some() {
                return Err(logged.invocation.error(
                    "only some operations have a :key. Give a key to all operations or to none",
                ));
            }
            let response = match ok {
                // Some clients complete a write with nil.
                Some((_, event)) if event.value == Edn::Nil && !is_read(event.f) => {
                    Some(Operand { event, ..asked })
                }
                Some((_, event)) => match self.split(event)? {
                    (Some(other), response)
                        if self.keys != KeyPlace::Value && Some(&other) != key.as_ref() =>
                    {
                        return Err(response.expected("the key of the invocation"));
                    }
                    (_, response) => Some(response),
                },
                None => None,
            };
            let (op, result) = convert(asked, response)?;
            let (complete, result) = match mismatch {
                Some(at) => (Some(at), R::MISMATCH),
                None => (ok.map(|(at, _)| at), result),
            };
            let call =
                Call { process: logged.process, op, invoke: logged.invoked_at, complete, result };
            calls.push(KeyedCall { key: key.unwrap_or_default(), call });
        }
        Ok(calls)
    }

    /// Returns the time of the completion, if the call is a `:cas` that found another value.
    fn mismatch(&self, call: &LoggedCall) -> Option<u64> {
        let (at, failed) = call.ended(Kind::Fail)?;
        (self.log.failed_cas_is_mismatch
            && failed.f == "cas"
            && failed.value == call.invocation.value)
            .then_some(at)
    }

    fn failed_writes(&self) -> FailedWrites {
        let mut writes = FailedWrites::new();
        for call in self
            .log
            .calls
            .iter()
            .filter(|call| call.invocation.f == "write" && call.ended(Kind::Fail).is_some())
        {
            if let Ok((key, written)) = self.split(&call.invocation) {
                writes
                    .entry((key.unwrap_or_default(), value(written.element)))
                    .or_insert(call.invoked_at);
            }
        }
        writes
    }
}

/// A model's result type, which may be able to represent a failed compare-and-set.
trait FailedCas: Sized {
    const MISMATCH: Option<Self> = None;
}

impl FailedCas for RegisterRet {
    const MISMATCH: Option<Self> = Some(RegisterRet::Mismatch);
}

impl FailedCas for KvRet {}

impl FailedCas for () {}

fn is_read(f: &str) -> bool {
    matches!(f, "read" | "get" | "txn")
}

/// Returns the value that a call wrote. If the invocation has none, the completion's value is used,
/// as in Knossos.
fn written<'e, 'a>(
    asked: Operand<'e, 'a>,
    response: Option<Operand<'e, 'a>>,
) -> Result<Operand<'e, 'a>, FormatError> {
    match response {
        Some(response) if *asked.element == Edn::Nil => Ok(response),
        Some(response)
            if *response.element != Edn::Nil && value(response.element) != value(asked.element) =>
        {
            Err(response.expected("the value of the invocation"))
        }
        Some(_) | None => Ok(asked),
    }
}

fn register<'e, 'a>(
    asked: Operand<'e, 'a>,
    response: Option<Operand<'e, 'a>>,
) -> Converted<RegisterOp, RegisterRet> {
    if asked.event.f == "read" {
        let read = response.map(|response| response.value(response.element)).transpose()?;
        return Ok((RegisterOp::Read, read.map(RegisterRet::Read)));
    }
    let operand = written(asked, response)?;
    let op = if asked.event.f == "cas" {
        let (old, new) = tuple(operand.element).ok_or_else(|| operand.expected("[old new]"))?;
        RegisterOp::Cas(operand.value(old)?, operand.value(new)?)
    } else {
        RegisterOp::Write(operand.value(operand.element)?)
    };
    Ok((op, response.map(|_| RegisterRet::Done)))
}

fn txn<'e, 'a>(asked: Operand<'e, 'a>, response: Option<Operand<'e, 'a>>) -> Converted<Txn, ()> {
    // The completion has the results of reads.
    let operand = response.unwrap_or(asked);
    let expected = || operand.expected("a vector of [:r key value] and [:w key value]");
    let Edn::Sequence(parts) = operand.element else { return Err(expected()) };
    let parts = parts.iter().map(|part| {
        let Edn::Sequence(part) = part else { return Err(expected()) };
        match &part[..] {
            [Edn::Keyword("read" | "r"), key, read] => Ok(TxnPart::Read(
                operand.value(key)?,
                response.map(|_| operand.value(read)).transpose()?,
            )),
            [Edn::Keyword("write" | "w"), key, new] => {
                Ok(TxnPart::Write(operand.value(key)?, operand.value(new)?))
            }
            [Edn::Keyword("append"), ..] => Err(operand
                .event
                .error("list-append histories are not supported. Check them with Elle")),
            _ => Err(expected()),
        }
    });
    let parts = parts.collect::<Result<Vec<_>, _>>()?;
    if matches!(asked.element, Edn::Sequence(invoked) if invoked.len() > parts.len()) {
        return Err(operand.expected("all parts of the invocation"));
    }
    Ok((Txn(parts), response.map(|_| ())))
}

fn kv<'e, 'a>(asked: Operand<'e, 'a>, response: Option<Operand<'e, 'a>>) -> Converted<KvOp, KvRet> {
    let text = |operand: Operand| match operand.element {
        Edn::Text(text) if !operand.element.is_opaque() => Ok(Arc::<str>::from(&**text)),
        Edn::Nil => Ok(Arc::from("")),
        Edn::Int(number) => Ok(Arc::from(number.to_string())),
        _ => Err(operand.expected("a string")),
    };
    let op = match asked.event.f {
        "get" => {
            return Ok((
                KvOp::Get,
                response.map(text).transpose()?.map(|got| KvRet::Got(Text::new(&got))),
            ));
        }
        "put" => KvOp::Put(text(written(asked, response)?)?),
        _ => KvOp::Append(text(written(asked, response)?)?),
    };
    Ok((op, response.map(|_| KvRet::Done)))
}

fn mutex<'e, 'a>(
    asked: Operand<'e, 'a>,
    response: Option<Operand<'e, 'a>>,
) -> Converted<MutexOp, ()> {
    Ok((
        if asked.event.f == "acquire" { MutexOp::Acquire } else { MutexOp::Release },
        response.map(|_| ()),
    ))
}

//! Reads histories in EDN: maps with `:process :type :f :value`, in one list or vector, or one
//! after the other. Porcupine's key-value files have a `:key` too.
//!
//! The operations decide about the model: `:acquire` and `:release` for a mutex; `:txn`, with a
//! vector of `[:read k v]` and `[:write k v]`, for several registers; `:get`, `:put` and `:append`
//! for a key-value store; `:read`, `:write` and `:cas` for a register. If every value of a
//! register's history is a pair `[key value]`, the history is about many registers (Jepsen's
//! `independent`). Events of a process without a number, such as `:nemesis`, are ignored.

use std::collections::HashMap;
use std::sync::Arc;

use super::edn::{Edn, EdnReader};
use super::{FormatError, History, HistoryModel, KeyedCall, RecordedHistory};
use crate::checker::Call;
use crate::checker::kv::{KvOp, KvRet, Text};
use crate::checker::registers::{MutexOp, RegisterOp, RegisterRet, Txn, TxnPart, Value};

/// Value with its key, if the file has one.
struct KeyedValue<'a> {
    key: Option<Edn<'a>>,
    value: Edn<'a>,
}

type ClientCall<'a> = LoggedCall<'a, KeyedValue<'a>>;

pub(super) fn read(text: &str, model: Option<HistoryModel>) -> Result<RecordedHistory, FormatError> {
    let (events, any_event) = events(text)?;
    let calls = pair_events(text, events)?;
    let model = match model {
        Some(model) => model,
        None => model_of(text, &calls)?,
    };
    let calls = Calls { text, calls };
    let history = match model {
        HistoryModel::Register | HistoryModel::CasRegister => History::Register(calls.registers(model)?),
        HistoryModel::MultiRegister => History::MultiRegister(calls.txns()?),
        HistoryModel::Kv => History::Kv(calls.kv()?),
        HistoryModel::Mutex => History::Mutex(calls.mutex()?),
        HistoryModel::Names | HistoryModel::Groups => {
            return Err(FormatError::new(1, format!("histories of {model} are read from ndjson, not from EDN")));
        }
    };
    Ok(RecordedHistory { history, any_event })
}

/// Returns the clients' events, and whether there are any events at all.
fn events(text: &str) -> Result<(Vec<LogEvent<'_, KeyedValue<'_>>>, bool), FormatError> {
    let fail = |error: super::edn::EdnError| FormatError::at(text, error.at, error.message);
    let mut reader = EdnReader::new(text);
    let (mut events, mut any_event, mut inside) = (Vec::new(), false, false);
    loop {
        if inside && reader.close().map_err(fail)? {
            inside = false;
        } else if !inside && reader.open().map_err(fail)? {
            inside = true;
        } else if let Some((at, element)) = reader.next_element().map_err(fail)? {
            any_event = true;
            events.extend(event(text, at, element)?);
        } else if inside {
            return Err(fail(reader.error("the history is opened and never closed")));
        } else {
            return Ok((events, any_event));
        }
    }
}

/// Returns the event of a client, or none if somebody else made it.
fn event<'a>(text: &str, at: usize, element: Edn<'a>) -> Result<Option<LogEvent<'a, KeyedValue<'a>>>, FormatError> {
    let error = |message: &str| FormatError::at(text, at, message);
    let element = match element {
        Edn::Tagged(_, element) => *element,
        element => element,
    };
    let Edn::Map(entries) = element else { return Err(error("an event is a map")) };
    let (mut process, mut kind, mut f, mut key, mut value) = (None, None, None, None, Edn::Nil);
    for (name, content) in entries {
        match name {
            Edn::Keyword("process") => process = Some(content),
            Edn::Keyword("type") => kind = Some(content),
            Edn::Keyword("f") => f = Some(content),
            Edn::Keyword("key") => key = Some(content),
            Edn::Keyword("value") => value = content,
            _ => {}
        }
    }
    let process = process.ok_or_else(|| error("an event has a :process"))?;
    let Edn::Int(process) = process else { return Ok(None) };
    let process = u64::try_from(process).map_err(|_| error("a process is not negative"))?;
    let Some(Edn::Keyword(kind)) = kind else { return Err(error("an event has a :type")) };
    let kind = Kind::parse(kind).ok_or_else(|| error("the :type is :invoke, :ok, :fail or :info"))?;
    let Some(Edn::Keyword(f)) = f else { return Err(error("an event has an :f")) };
    Ok(Some(LogEvent { at, process, kind, f, value: KeyedValue { key, value } }))
}

fn model_of(text: &str, calls: &[ClientCall]) -> Result<HistoryModel, FormatError> {
    let mut model = HistoryModel::Register;
    for call in calls {
        match call.f {
            "acquire" | "release" => return Ok(HistoryModel::Mutex),
            "txn" => return Ok(HistoryModel::MultiRegister),
            "get" | "put" | "append" => return Ok(HistoryModel::Kv),
            "cas" => model = HistoryModel::CasRegister,
            "read" | "write" => {}
            other => {
                return Err(FormatError::at(
                    text,
                    call.at,
                    format!("no model is known that has an operation :{other}"),
                ));
            }
        }
    }
    Ok(model)
}

/// Returns a scalar as it is, and anything else as its text.
pub(super) fn value(element: &Edn) -> Value {
    match element {
        Edn::Nil => Value::Nil,
        Edn::Int(number) => Value::Int(*number),
        Edn::Text(text) => Value::Text(Arc::from(&**text)),
        other => Value::Text(Arc::from(other.to_string())),
    }
}

pub(super) fn cas_operands(element: &Edn) -> Option<(Value, Value)> {
    match element {
        Edn::Sequence(pair) if pair.len() == 2 => Some((value(&pair[0]), value(&pair[1]))),
        _ => None,
    }
}

/// Returns the parts of Jepsen's `independent` tuple, which may have a tag.
fn key_and_value<'e, 'a>(element: &'e Edn<'a>) -> Option<(&'e Edn<'a>, &'e Edn<'a>)> {
    match element {
        Edn::Sequence(pair) if pair.len() == 2 => Some((&pair[0], &pair[1])),
        Edn::Tagged(_, element) => key_and_value(element),
        _ => None,
    }
}

struct Calls<'a> {
    text: &'a str,
    calls: Vec<ClientCall<'a>>,
}

impl<'a> Calls<'a> {
    fn error(&self, call: &ClientCall, message: impl Into<String>) -> FormatError {
        FormatError::at(self.text, call.at, message)
    }

    /// Returns the calls that may have had an effect or a result, each with its answer if one came.
    fn relevant(&self) -> impl Iterator<Item = (&ClientCall<'a>, Option<(u64, &KeyedValue<'a>)>)> {
        self.calls.iter().filter_map(|call| match &call.answer {
            Some(answer) => match answer.kind {
                Kind::Ok => Some((call, Some((answer.complete, &answer.value)))),
                Kind::Fail => None,
                Kind::Info | Kind::Invoke => Some((call, None)),
            },
            None => Some((call, None)),
        })
    }

    fn registers(&self, model: HistoryModel) -> Result<Vec<KeyedCall<RegisterOp, RegisterRet>>, FormatError> {
        // The read of a single register is invoked with nil, and one of many with its key.
        let keyed = !self.calls.is_empty()
            && self.calls.iter().all(|call| match key_and_value(&call.asked.value) {
                Some((_, asked)) => call.f != "cas" || cas_operands(asked).is_some(),
                None => false,
            })
            && self.calls.iter().any(|call| call.f != "cas");
        let split = |valued: &KeyedValue<'a>| -> (Option<String>, Edn<'a>) {
            match key_and_value(&valued.value) {
                Some((key, value)) if keyed => (Some(key.to_string()), value.clone()),
                _ => (valued.key.as_ref().map(Edn::to_string), valued.value.clone()),
            }
        };
        let mut calls = Vec::new();
        for (call, answer) in self.relevant() {
            let (key, asked) = split(&call.asked);
            let op = match call.f {
                "read" => RegisterOp::Read,
                "write" => RegisterOp::Write(value(&asked)),
                "cas" if model == HistoryModel::CasRegister => {
                    let (old, new) = cas_operands(&asked).ok_or_else(|| self.error(call, ":cas needs [old new]"))?;
                    RegisterOp::Cas(old, new)
                }
                other => return Err(self.error(call, format!("a {model} has no operation :{other}"))),
            };
            let result = answer.map(|(_, answer)| match op {
                RegisterOp::Read => RegisterRet::Read(value(&split(answer).1)),
                RegisterOp::Write(_) | RegisterOp::Cas(..) => RegisterRet::Done,
            });
            let key = key.unwrap_or_else(|| "register".to_owned());
            calls.push(KeyedCall { key, call: timed(call, answer, op, result) });
        }
        Ok(calls)
    }

    fn txns(&self) -> Result<Vec<Call<Txn, ()>>, FormatError> {
        let mut calls = Vec::new();
        for (call, answer) in self.relevant() {
            if call.f != "txn" {
                return Err(self.error(call, format!("a multi-register has no operation :{}", call.f)));
            }
            // The answer has the results of reads.
            let parts = answer.map_or(&call.asked.value, |(_, answer)| &answer.value);
            let Edn::Sequence(parts) = parts else { return Err(self.error(call, "a :txn is a vector of operations")) };
            let parts: Option<Vec<TxnPart>> = parts.iter().map(|part| txn_part(part, answer.is_some())).collect();
            let parts =
                parts.ok_or_else(|| self.error(call, "a :txn holds [:read key value] and [:write key value]"))?;
            calls.push(timed(call, answer, Txn(parts), answer.map(|_| ())));
        }
        Ok(calls)
    }

    fn kv(&self) -> Result<Vec<KeyedCall<KvOp, KvRet>>, FormatError> {
        let mut calls = Vec::new();
        for (call, answer) in self.relevant() {
            let split = |valued: &KeyedValue<'a>| match (&valued.key, key_and_value(&valued.value)) {
                (Some(key), _) => Some((key.to_string(), valued.value.clone())),
                (None, Some((key, value))) => Some((key.to_string(), value.clone())),
                (None, None) => None,
            };
            let (key, asked) =
                split(&call.asked).ok_or_else(|| self.error(call, "an operation of a kv store has a :key"))?;
            let text = |element: &Edn| match element {
                Edn::Text(text) => Some(Arc::from(&**text)),
                Edn::Nil => Some(Arc::from("")),
                Edn::Int(number) => Some(Arc::from(number.to_string())),
                _ => None,
            };
            let no_text = || self.error(call, "a kv store holds texts");
            let op = match call.f {
                "get" => KvOp::Get,
                "put" => KvOp::Put(text(&asked).ok_or_else(no_text)?),
                "append" => KvOp::Append(text(&asked).ok_or_else(no_text)?),
                other => return Err(self.error(call, format!("a kv store has no operation :{other}"))),
            };
            let result = match (answer, &op) {
                (None, _) => None,
                (Some((_, answer)), KvOp::Get) => {
                    let (_, got) = split(answer).ok_or_else(|| self.error(call, "its answer has no :key"))?;
                    Some(KvRet::Got(Text::new(&text(&got).ok_or_else(no_text)?)))
                }
                (Some(_), KvOp::Put(_) | KvOp::Append(_)) => Some(KvRet::Done),
            };
            calls.push(KeyedCall { key, call: timed(call, answer, op, result) });
        }
        Ok(calls)
    }

    fn mutex(&self) -> Result<Vec<Call<MutexOp, ()>>, FormatError> {
        let mut calls = Vec::new();
        for (call, answer) in self.relevant() {
            let op = match call.f {
                "acquire" => MutexOp::Acquire,
                "release" => MutexOp::Release,
                other => return Err(self.error(call, format!("a mutex has no operation :{other}"))),
            };
            calls.push(timed(call, answer, op, answer.map(|_| ())));
        }
        Ok(calls)
    }
}

fn timed<O, R>(call: &ClientCall, answer: Option<(u64, &KeyedValue)>, op: O, result: Option<R>) -> Call<O, R> {
    Call { process: call.process, op, invoke: call.invoke, complete: answer.map(|(complete, _)| complete), result }
}

fn txn_part(element: &Edn, answered: bool) -> Option<TxnPart> {
    let Edn::Sequence(part) = element else { return None };
    match &part[..] {
        [Edn::Keyword("read" | "r"), key, read] => Some(TxnPart::Read(value(key), answered.then(|| value(read)))),
        [Edn::Keyword("write" | "w"), key, written] => Some(TxnPart::Write(value(key), value(written))),
        _ => None,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Invoke,
    Ok,
    Fail,
    Info,
}

impl Kind {
    /// Reads the word that Jepsen uses.
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "invoke" => Some(Kind::Invoke),
            "ok" => Some(Kind::Ok),
            "fail" => Some(Kind::Fail),
            "info" => Some(Kind::Info),
            _ => None,
        }
    }
}

/// Event in the log of a client.
pub(super) struct LogEvent<'a, V> {
    /// Position of its first byte.
    pub at: usize,
    pub process: u64,
    pub kind: Kind,
    pub f: &'a str,
    pub value: V,
}

/// Invocation of a call, with its answer. Times are positions in the log.
pub(super) struct LoggedCall<'a, V> {
    /// Position of the invocation's first byte.
    pub at: usize,
    pub process: u64,
    pub f: &'a str,
    pub asked: V,
    pub invoke: u64,
    pub answer: Option<Answer<V>>,
}

pub(super) struct Answer<V> {
    pub kind: Kind,
    pub value: V,
    pub complete: u64,
}

/// Pairs each invocation with the next event of its process. Errors are a second invocation during
/// a call, and an answer without a call, except `:info`, which may come at any time.
pub(super) fn pair_events<'a, V>(
    text: &str,
    events: Vec<LogEvent<'a, V>>,
) -> Result<Vec<LoggedCall<'a, V>>, FormatError> {
    let mut pairs: Vec<LoggedCall<'a, V>> = Vec::with_capacity(events.len() / 2 + 1);
    let mut under_way: HashMap<u64, usize> = HashMap::new();
    for (time, LogEvent { at, process, kind, f, value }) in events.into_iter().enumerate() {
        let time = time as u64;
        if kind == Kind::Invoke {
            if let Some(call) = under_way.insert(process, pairs.len()) {
                let line = super::line_of(text, pairs[call].at);
                let message = format!("process {process} invokes :{f} while its call of line {line} is under way");
                return Err(FormatError::at(text, at, message));
            }
            pairs.push(LoggedCall { at, process, f, asked: value, invoke: time, answer: None });
            continue;
        }
        match under_way.remove(&process) {
            Some(call) if pairs[call].f == f => {
                pairs[call].answer = Some(Answer { kind, value, complete: time });
            }
            Some(call) => {
                let message = format!("process {process} is answered :{f}, but had invoked :{}", pairs[call].f);
                return Err(FormatError::at(text, at, message));
            }
            None if kind == Kind::Info => {}
            None => {
                return Err(FormatError::at(
                    text,
                    at,
                    format!("process {process} is answered :{f}, but had invoked nothing"),
                ));
            }
        }
    }
    Ok(pairs)
}

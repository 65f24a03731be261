//! Reads log lines that Jepsen wrote in 2014 about a compare-and-set register in etcd, as porcupine
//! keeps them: `INFO  jepsen.util - PROCESS :TYPE :F VALUE`, separated by tabs or spaces.
//!
//! A compare-and-set that `:fail`ed is a result here: the register held another value. Other calls
//! that failed had no effect.

use super::edn::{Edn, EdnReader};
use super::jepsen::{Kind, LogEvent, cas_operands, pair_events, value};
use super::{FormatError, History, HistoryModel, KeyedCall, RecordedHistory};
use crate::checker::Call;
use crate::checker::registers::{RegisterOp, RegisterRet};

const MARK: &str = "jepsen.util - ";

/// Returns whether the text is such a log, by its first lines.
pub(super) fn is_one(text: &str) -> bool {
    text.lines().take(100).any(|line| line.contains(MARK) && !line.trim_start().starts_with(['{', '[', '(', ';']))
}

pub(super) fn read(text: &str, model: Option<HistoryModel>) -> Result<RecordedHistory, FormatError> {
    if let Some(model) = model
        && !matches!(model, HistoryModel::Register | HistoryModel::CasRegister)
    {
        return Err(FormatError::new(1, format!("a log of jepsen.util is about a cas-register, not {model}")));
    }
    let mut events = Vec::new();
    let mut at = 0;
    for line in text.split_inclusive('\n') {
        if let Some((_, said)) = line.split_once(MARK)
            && let Some(event) = event(text, at, said)?
        {
            events.push(event);
        }
        at += line.len();
    }
    let any_event = !events.is_empty();
    let mut calls = Vec::new();
    for pair in pair_events(text, events)? {
        let error = |message: &str| FormatError::at(text, pair.at, message);
        let op = match pair.f {
            "read" => RegisterOp::Read,
            "write" => RegisterOp::Write(value(&pair.asked)),
            "cas" => {
                let (old, new) = cas_operands(&pair.asked).ok_or_else(|| error(":cas needs [old new]"))?;
                RegisterOp::Cas(old, new)
            }
            other => return Err(error(&format!("a register has no operation :{other}"))),
        };
        let (complete, result) = match pair.answer {
            Some(answer) => match (answer.kind, &op) {
                (Kind::Ok, RegisterOp::Read) => (Some(answer.complete), Some(RegisterRet::Read(value(&answer.value)))),
                (Kind::Ok, _) => (Some(answer.complete), Some(RegisterRet::Done)),
                (Kind::Fail, RegisterOp::Cas(..)) if answer.value != Edn::Keyword("timed-out") => {
                    (Some(answer.complete), Some(RegisterRet::Mismatch))
                }
                (Kind::Fail, RegisterOp::Read | RegisterOp::Write(_)) => continue,
                (Kind::Fail | Kind::Info | Kind::Invoke, _) => (None, None),
            },
            None => (None, None),
        };
        let call = Call { process: pair.process, op, invoke: pair.invoke, complete, result };
        calls.push(KeyedCall { key: "register".to_owned(), call });
    }
    Ok(RecordedHistory { history: History::Register(calls), any_event })
}

/// Returns the event of a client, or none if the line is about something else.
fn event<'a>(text: &str, at: usize, said: &'a str) -> Result<Option<LogEvent<'a, Edn<'a>>>, FormatError> {
    let error = |message: &str| FormatError::at(text, at, message);
    let mut reader = EdnReader::new(said.trim_end());
    let mut next =
        || reader.next_element().map_err(|wrong| error(&wrong.message)).map(|found| found.map(|(_, element)| element));
    let Some(Edn::Int(process)) = next()? else { return Ok(None) };
    let process = u64::try_from(process).map_err(|_| error("a process is not negative"))?;
    let (Some(Edn::Keyword(kind)), Some(Edn::Keyword(f))) = (next()?, next()?) else {
        return Err(error("a process is followed by :TYPE :F VALUE"));
    };
    let kind = Kind::parse(kind).ok_or_else(|| error("the type is :invoke, :ok, :fail or :info"))?;
    let value = next()?.ok_or_else(|| error("the value is missing"))?;
    Ok(Some(LogEvent { at, process, kind, f, value }))
}

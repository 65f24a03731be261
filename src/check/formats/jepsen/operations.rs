//! Converts the values of one call's events to an operation of a model, and its result.
//!
//! For example, `:invoke :cas [1 2]` followed by `:ok :cas [1 2]` becomes the operation `Cas(1, 2)`
//! with the result `Done`. The *request* is the value of the invocation. The *response* is the
//! value of an `:ok` completion, and is absent if the call ended in any other way.

use std::sync::Arc;

use super::{LogEvent, excerpt};
use crate::formats::FormatError;
use crate::formats::edn::Edn;
use crate::specs::kv::{KvOp, KvRet, Text};
use crate::specs::mutex::MutexOp;
use crate::specs::registers::{RegisterOp, RegisterRet, Value};
use crate::specs::transactions::{Txn, TxnPart};

/// An operation that can be read from events.
pub(super) trait FromEvents: Sized {
    type Ret;

    /// The result of a `:cas` that found another value, if the model has that operation.
    const MISMATCH: Option<Self::Ret> = None;

    /// Converts a call. The caller has checked that the model has an operation of this name.
    fn from_events<'e>(request: Operand<'e>, response: Option<Operand<'e>>) -> Converted<Self>;
}

/// An operation, and its result if the call has a response.
type Converted<O> = Result<(O, Option<<O as FromEvents>::Ret>), FormatError>;

impl FromEvents for RegisterOp {
    type Ret = RegisterRet;

    const MISMATCH: Option<RegisterRet> = Some(RegisterRet::Mismatch);

    fn from_events<'e>(request: Operand<'e>, response: Option<Operand<'e>>) -> Converted<Self> {
        if request.event.function == "read" {
            let Some(response) = response else { return Ok((RegisterOp::Read, None)) };
            let read = response.comparable(response.element)?;
            return Ok((RegisterOp::Read, Some(RegisterRet::Read(read))));
        }

        let argument = argument(request, response)?;
        let op = if request.event.function == "cas" {
            let (old, new) =
                pair(argument.element).ok_or_else(|| argument.expected("[old new]"))?;
            RegisterOp::Cas(argument.comparable(old)?, argument.comparable(new)?)
        } else {
            RegisterOp::Write(argument.comparable(argument.element)?)
        };
        Ok((op, response.map(|_| RegisterRet::Done)))
    }
}

impl FromEvents for Txn {
    type Ret = ();

    fn from_events<'e>(request: Operand<'e>, response: Option<Operand<'e>>) -> Converted<Self> {
        const SHAPE: &str = "a vector of [:r key value] and [:w key value]";

        // The response repeats the request, with the results of the reads filled in.
        let operand = response.unwrap_or(request);
        let Edn::Sequence(elements) = operand.element else { return Err(operand.expected(SHAPE)) };

        let mut parts = Vec::new();
        for element in elements {
            let Edn::Sequence(fields) = element else { return Err(operand.expected(SHAPE)) };
            let part = match &fields[..] {
                [Edn::Keyword("read" | "r"), key, read] if response.is_some() => {
                    TxnPart::Read(operand.comparable(key)?, Some(operand.comparable(read)?))
                }
                [Edn::Keyword("read" | "r"), key, _] => {
                    TxnPart::Read(operand.comparable(key)?, None)
                }
                [Edn::Keyword("write" | "w"), key, new] => {
                    TxnPart::Write(operand.comparable(key)?, operand.comparable(new)?)
                }
                [Edn::Keyword("append"), ..] => {
                    let message = "list-append histories are not supported. Check them with Elle";
                    return Err(operand.event.error(message));
                }
                _ => return Err(operand.expected(SHAPE)),
            };
            parts.push(part);
        }

        // A response that omits a part would hide a write from the check.
        if let Edn::Sequence(requested) = request.element
            && requested.len() > parts.len()
        {
            return Err(operand.expected("all parts of the invocation"));
        }
        Ok((Txn(parts), response.map(|_| ())))
    }
}

impl FromEvents for KvOp {
    type Ret = KvRet;

    fn from_events<'e>(request: Operand<'e>, response: Option<Operand<'e>>) -> Converted<Self> {
        if request.event.function == "get" {
            let Some(response) = response else { return Ok((KvOp::Get, None)) };
            let got = Text::new(&response.string()?);
            return Ok((KvOp::Get, Some(KvRet::Got(got))));
        }

        let text = argument(request, response)?.string()?;
        let op = if request.event.function == "put" { KvOp::Put(text) } else { KvOp::Append(text) };
        Ok((op, response.map(|_| KvRet::Done)))
    }
}

impl FromEvents for MutexOp {
    type Ret = ();

    fn from_events<'e>(request: Operand<'e>, response: Option<Operand<'e>>) -> Converted<Self> {
        let op = match request.event.function {
            "acquire" => MutexOp::Acquire,
            _ => MutexOp::Release,
        };
        Ok((op, response.map(|_| ())))
    }
}

/// Returns the argument of a call that changes the state. Either event may have nil instead of the
/// argument, but the two must not disagree.
fn argument<'e>(
    request: Operand<'e>,
    response: Option<Operand<'e>>,
) -> Result<Operand<'e>, FormatError> {
    let Some(response) = response else { return Ok(request) };

    // Knossos also takes a missing argument from the completion.
    if *request.element == Edn::Nil {
        return Ok(response);
    }

    if *response.element != Edn::Nil && to_value(response.element) != to_value(request.element) {
        return Err(response.expected("the value of the invocation"));
    }
    Ok(request)
}

/// The value of an event, without its key.
#[derive(Clone, Copy)]
pub(super) struct Operand<'e> {
    /// The event, which error messages cite.
    pub event: &'e LogEvent<'e>,
    pub element: &'e Edn<'e>,
}

impl Operand<'_> {
    /// Converts a part of the operand. Rejects a part whose printed form does not identify it,
    /// because comparing such values could give a wrong verdict.
    pub fn comparable(self, part: &Edn) -> Result<Value, FormatError> {
        if part.is_opaque() {
            return Err(self.expected("a value that is printed in full"));
        }
        Ok(to_value(part))
    }

    /// Converts the operand to a string of a key-value store, in which a missing key is empty.
    fn string(self) -> Result<Arc<str>, FormatError> {
        match self.element {
            Edn::Text(text) if !self.element.is_opaque() => Ok(Arc::from(&**text)),
            Edn::Nil => Ok(Arc::from("")),
            Edn::Int(number) => Ok(Arc::from(number.to_string())),
            _ => Err(self.expected("a string")),
        }
    }

    /// Creates the error for an operand that does not have the expected shape.
    pub fn expected(self, shape: &str) -> FormatError {
        let function = self.event.function;
        let found = excerpt(&self.event.value);
        self.event.error(format!(
            "expected {shape} for :{function}, found {found}. Fix or remove this operation"
        ))
    }
}

/// Converts an element to the value of a register.
pub(super) fn to_value(element: &Edn) -> Value {
    match element {
        Edn::Nil => Value::Nil,
        Edn::Int(number) => Value::Int(*number),
        other => Value::Text(Arc::from(other.to_string())),
    }
}

/// Returns the parts of a pair. The `[key value]` of `jepsen.independent` may also be printed with
/// a tag, or as a record with the fields `:key` and `:value`.
pub(super) fn pair<'e, 'a>(element: &'e Edn<'a>) -> Option<(&'e Edn<'a>, &'e Edn<'a>)> {
    match element {
        Edn::Sequence(parts) if parts.len() == 2 => Some((&parts[0], &parts[1])),
        Edn::Tagged(_, record) if matches!(**record, Edn::Map(_)) => {
            Some((record.get("key")?, record.get("value")?))
        }
        Edn::Tagged(_, inner) => pair(inner),
        _ => None,
    }
}

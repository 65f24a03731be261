//! The calls that a history consists of.

use std::ops::{RangeFrom, RangeInclusive};

/// One execution of an operation by a client, from its invocation to its return.
///
/// Times come from a single clock or are positions in a log; only their order matters. A call that
/// returns at the instant when another is invoked is concurrent with it. Omit calls that definitely
/// had no effect from a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call<O, R> {
    /// The client that made the call. It is only a label, which the search ignores.
    pub process: u64,
    /// The operation with its arguments.
    pub op: O,
    /// The time just before the request was sent.
    pub invoke: u64,
    /// The time just after the response arrived, or `None` if the call never returned. Such an
    /// *open* call can take effect at any time after its invocation, or never.
    pub complete: Option<u64>,
    /// The result, or `None` if the result is unknown.
    pub result: Option<R>,
}

impl<O, R> Call<O, R> {
    /// Creates a call that was invoked at the start of `time`, and returned `result` at its end.
    pub fn returned(process: u64, time: RangeInclusive<u64>, op: O, result: R) -> Self {
        let (invoke, complete) = time.into_inner();
        Self { process, op, invoke, complete: Some(complete), result: Some(result) }
    }

    /// Creates a call whose outcome is unknown, for example because it timed out. It can take
    /// effect once at any point in `time`, or never.
    pub fn unknown(process: u64, time: RangeFrom<u64>, op: O) -> Self {
        Self { process, op, invoke: time.start, complete: None, result: None }
    }
}

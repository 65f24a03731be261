//! Writes the history of a register in two of Jepsen's formats, so that other checkers can confirm
//! a verdict.
//!
//! Both formats list *events* in the order of time. A call has two events: its invocation, and its
//! completion, which is `:ok`, `:fail`, or `:info` if the outcome is unknown. A read of 1 is
//! written like this in EDN, and in the log format:
//!
//! ```text
//! {:process 0, :type :invoke, :f :read, :value nil}
//! {:process 0, :type :ok, :f :read, :value 1}
//!
//! INFO  jepsen.util - 0   :invoke :read   nil
//! INFO  jepsen.util - 0   :ok     :read   1
//! ```

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::call::Call;
use crate::specs::registers::{RegisterOp, RegisterRet};

type RegisterCall = Call<RegisterOp, RegisterRet>;

/// Writes a register's history in Jepsen's EDN, one event on each line, as Knossos reads it.
pub fn edn(calls: &[RegisterCall]) -> String {
    write_edn(calls, None)
}

/// Writes the histories of several registers in Jepsen's EDN. Each value is a pair `[key value]`,
/// as in Jepsen's `independent`.
pub fn edn_of_many(registers: &BTreeMap<String, Vec<RegisterCall>>) -> String {
    registers.iter().map(|(key, calls)| write_edn(calls, Some(&quote(key)))).collect()
}

/// Writes a register's history in Jepsen's log format of 2014, which porcupine reads.
pub fn log(calls: &[RegisterCall]) -> String {
    let mut text = String::new();
    for event in events(calls) {
        let process = event.call.process;
        let kind = event.kind.keyword();
        let function = event.function();
        // This format has the error in place of the value.
        let value = match event.kind {
            EventKind::Info => ":timed-out".to_owned(),
            EventKind::Invoke | EventKind::Ok | EventKind::Fail => event.value(),
        };
        let _ = writeln!(text, "INFO  jepsen.util - {process}\t{kind}\t{function}\t{value}");
    }
    text
}

fn write_edn(calls: &[RegisterCall], key: Option<&str>) -> String {
    let mut text = String::new();
    for event in events(calls) {
        let process = event.call.process;
        let kind = event.kind.keyword();
        let function = event.function();
        let value = match key {
            Some(key) => format!("[{key} {}]", event.value()),
            None => event.value(),
        };
        let _ =
            writeln!(text, "{{:process {process}, :type {kind}, :f {function}, :value {value}}}");
    }
    text
}

/// Returns the events of all calls in the order of time. Calls that never returned complete last.
fn events(calls: &[RegisterCall]) -> Vec<Event<'_>> {
    let mut events = Vec::with_capacity(2 * calls.len());
    for call in calls {
        let kind = match (call.complete, &call.result) {
            (None, _) => EventKind::Info,
            (Some(_), Some(RegisterRet::Mismatch)) => EventKind::Fail,
            (Some(_), _) => EventKind::Ok,
        };
        events.push(Event { call, time: call.invoke, kind: EventKind::Invoke });
        events.push(Event { call, time: call.complete.unwrap_or(u64::MAX), kind });
    }

    // At equal times invocations come first, because calls whose times touch are concurrent.
    events.sort_by_key(|event| (event.time, event.kind != EventKind::Invoke));
    events
}

/// The invocation or the completion of a call.
struct Event<'a> {
    call: &'a RegisterCall,
    time: u64,
    kind: EventKind,
}

impl Event<'_> {
    /// Returns the event's `:f`, which names the operation.
    fn function(&self) -> &'static str {
        match self.call.op {
            RegisterOp::Read => ":read",
            RegisterOp::Write(_) => ":write",
            RegisterOp::Cas(..) => ":cas",
        }
    }

    /// Returns the event's `:value`: the arguments of a change, or the result of a completed read.
    fn value(&self) -> String {
        match (&self.call.op, &self.call.result) {
            (RegisterOp::Read, Some(RegisterRet::Read(read))) if self.kind == EventKind::Ok => {
                format!("{read:?}")
            }
            (RegisterOp::Read, _) => "nil".to_owned(),
            (RegisterOp::Write(written), _) => format!("{written:?}"),
            (RegisterOp::Cas(old, new), _) => format!("[{old:?} {new:?}]"),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EventKind {
    Invoke,
    Ok,
    /// A compare-and-set found another value.
    Fail,
    /// The call never returned.
    Info,
}

impl EventKind {
    fn keyword(self) -> &'static str {
        match self {
            EventKind::Invoke => ":invoke",
            EventKind::Ok => ":ok",
            EventKind::Fail => ":fail",
            EventKind::Info => ":info",
        }
    }
}

/// Quotes a text in EDN, which has the escapes of Java.
fn quote(text: &str) -> String {
    let mut quoted = String::from("\"");
    for char in text.chars() {
        match char {
            '"' | '\\' => quoted.extend(['\\', char]),
            '\n' => quoted.push_str("\\n"),
            '\t' => quoted.push_str("\\t"),
            '\r' => quoted.push_str("\\r"),
            _ => quoted.push(char),
        }
    }
    quoted.push('"');
    quoted
}

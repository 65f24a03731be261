//! Exports the history of a name as that of a compare-and-set register, in two formats, for
//! checkers that have no model of names.
//!
//! Each grant gets a number, and an initial write of 0 represents a free name. A registration swaps
//! 0 for the grant's number, a deletion swaps it back, and a lookup is a read. A lease can expire
//! at any time after its TTL.
//!
//! A register cannot express that fencing tokens increase, or that a deletion without a fencing
//! token found an owner. Every linearizable name is therefore a linearizable register, but the
//! converse does not hold.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;

use crate::call::Call;
use crate::specs::names::{NameCall, NameOp, NameRet};
use crate::specs::registers::{KeyedRegisterCall, RegisterOp, RegisterRet, Value};
use crate::specs::token::TokenValue;

type NameHistory<'a> = [&'a Call<NameOp, NameRet>];
type RegisterCall = Call<RegisterOp, RegisterRet>;

/// Value of a name that nobody holds.
const NOBODY: i64 = 0;

/// Converts the calls of each name with [`register`].
pub fn registers(calls: &[NameCall]) -> BTreeMap<String, Vec<RegisterCall>> {
    let mut names = BTreeMap::<&String, Vec<&Call<NameOp, NameRet>>>::new();
    for NameCall { name, call } in calls {
        names.entry(name).or_default().push(call);
    }
    names.into_iter().map(|(name, calls)| (name.clone(), register(&calls))).collect()
}

/// Returns the registers that stand for names, together with those of `lin-kv`.
pub fn all_registers(
    names: &[NameCall],
    plain: &[KeyedRegisterCall],
) -> BTreeMap<String, Vec<RegisterCall>> {
    let mut all = registers(names);
    for KeyedRegisterCall { key, call } in plain {
        all.entry(key.clone()).or_default().push(call.clone());
    }
    all
}

/// Converts the calls on a name to calls on a register that is initially nil. They follow the write
/// of 0, in invocation order.
pub fn register(calls: &NameHistory) -> Vec<RegisterCall> {
    let numbers = GrantNumbers::of(calls);
    // All times are shifted by two, so that the initial write completes before anything else
    // begins.
    let first = calls.iter().map(|call| call.process + 1).max().unwrap_or(0);
    let mut register = vec![Call {
        process: first,
        op: RegisterOp::Write(Value::Int(NOBODY)),
        invoke: 0,
        complete: Some(1),
        result: Some(RegisterRet::Done),
    }];
    let mut rest: Vec<RegisterCall> = calls
        .iter()
        .filter_map(|call| {
            let (op, result) = numbers.register_op(&call.op, call.result.as_ref())?;
            // A register can only express that a lease may have expired, so that call stays open.
            let complete = match call.op {
                NameOp::LeaseEnds { .. } => None,
                _ => call.complete.map(|complete| complete + 2),
            };
            Some(Call { process: call.process, op, invoke: call.invoke + 2, complete, result })
        })
        .collect();
    rest.sort_by_key(|call| call.invoke);
    register.append(&mut rest);
    register
}

/// Writes a register's history in Jepsen's EDN, one event on each line, as Knossos reads it.
pub fn edn(calls: &[RegisterCall]) -> String {
    write_edn(calls, None)
}

/// Writes the histories of several registers in Jepsen's EDN. Each value is a pair `[key value]`,
/// as in Jepsen's `independent`.
pub fn edn_of_many(registers: &BTreeMap<String, Vec<RegisterCall>>) -> String {
    registers.iter().map(|(key, calls)| write_edn(calls, Some(&edn_text(key)))).collect()
}

/// Writes a register's history in Jepsen's log format of 2014, which porcupine reads.
pub fn log(calls: &[RegisterCall]) -> String {
    let mut text = String::new();
    for LogLine { call, kind } in log_lines(calls) {
        let f = f(call);
        let operands = |read| value(call, read);
        let value_text = match (kind, &call.op) {
            ("invoke", _) => operands(false),
            ("info", _) => ":timed-out".to_owned(),
            (_, _) => operands(true),
        };
        let _ = writeln!(text, "INFO  jepsen.util - {}\t:{kind}\t:{f}\t{value_text}", call.process);
    }
    text
}

fn write_edn(calls: &[RegisterCall], key: Option<&str>) -> String {
    let mut text = String::new();
    for LogLine { call, kind } in log_lines(calls) {
        let value_text = value(call, kind == "ok");
        let value_text =
            key.map_or_else(|| value_text.clone(), |key| format!("[{key} {value_text}]"));
        let _ = writeln!(
            text,
            "{{:process {}, :type :{kind}, :f :{}, :value {value_text}}}",
            call.process,
            f(call)
        );
    }
    text
}

/// Line of a log: the invocation of a call, or its end.
struct LogLine<'a> {
    call: &'a RegisterCall,
    kind: &'static str,
}

/// Returns invocations and responses in order. Open calls end last.
fn log_lines(calls: &[RegisterCall]) -> Vec<LogLine<'_>> {
    let mut log_lines = Vec::with_capacity(2 * calls.len());
    for call in calls {
        log_lines.push((call.invoke, 0, LogLine { call, kind: "invoke" }));
        let (at, kind) = match (call.complete, &call.result) {
            (Some(at), Some(RegisterRet::Mismatch)) => (at, "fail"),
            (Some(at), _) => (at, "ok"),
            (None, _) => (u64::MAX, "info"),
        };
        log_lines.push((at, 1, LogLine { call, kind }));
    }
    log_lines.sort_by_key(|(at, last, _)| (*at, *last));
    log_lines.into_iter().map(|(_, _, line)| line).collect()
}

fn f(call: &RegisterCall) -> &'static str {
    match call.op {
        RegisterOp::Read => "read",
        RegisterOp::Write(_) => "write",
        RegisterOp::Cas(..) => "cas",
    }
}

/// Returns the value of a call. A read has the result, if `answered` is true.
fn value(call: &RegisterCall, responded: bool) -> String {
    match (&call.op, &call.result) {
        (RegisterOp::Read, Some(RegisterRet::Read(read))) if responded => format!("{read:?}"),
        (RegisterOp::Read, _) => "nil".to_owned(),
        (RegisterOp::Write(written), _) => format!("{written:?}"),
        (RegisterOp::Cas(old, new), _) => format!("[{old:?} {new:?}]"),
    }
}

/// Quotes a text in EDN, which has the escapes of Java.
fn edn_text(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            '\t' => quoted.push_str("\\t"),
            '\r' => quoted.push_str("\\r"),
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

type Holder<'a> = (&'a Arc<str>, Option<&'a TokenValue>);

struct GrantNumbers<'a> {
    numbers: BTreeMap<(&'a str, Option<String>), i64>,
    /// Owners with a grant whose token is uncertain. All grants of such an owner have one number.
    ambiguous: BTreeSet<&'a str>,
    /// Owners for which an open call may have created a grant, with its fencing token if a result
    /// revealed it.
    open: BTreeMap<&'a str, Option<&'a TokenValue>>,
    owners: BTreeMap<String, &'a Arc<str>>,
}

impl<'a> GrantNumbers<'a> {
    fn of(calls: &NameHistory<'a>) -> Self {
        let mut granted = BTreeSet::new();
        let mut shown = BTreeMap::<&str, BTreeMap<String, &TokenValue>>::new();
        let mut numbers = Self {
            numbers: BTreeMap::new(),
            ambiguous: BTreeSet::new(),
            open: BTreeMap::new(),
            owners: BTreeMap::new(),
        };
        for call in calls {
            for (owner, token) in holders(call) {
                match token {
                    Some(token) => {
                        numbers.owners.insert(text(token), owner);
                        shown.entry(owner).or_default().insert(text(token), token);
                    }
                    None => drop(numbers.ambiguous.insert(owner)),
                }
            }
            match (&call.op, &call.result) {
                (NameOp::Register { .. }, Some(NameRet::Granted { token: Some(token) })) => {
                    granted.insert(text(token));
                }
                (NameOp::Register { owner }, None) => {
                    // If there are several such calls, nobody can tell which one made the grant.
                    if numbers.open.insert(owner, None).is_some() {
                        numbers.ambiguous.insert(owner);
                    }
                }
                (_, _) => {}
            }
        }
        for (owner, token) in &mut numbers.open {
            let known =
                shown.get(owner).into_iter().flatten().filter(|(text, _)| !granted.contains(*text));
            match known.map(|(_, token)| *token).collect::<Vec<_>>()[..] {
                [] => {}
                [one] => *token = Some(one),
                [..] => drop(numbers.ambiguous.insert(owner)),
            }
        }
        for call in calls {
            let open = match (&call.op, &call.result) {
                (NameOp::Register { owner }, None) => Some((owner, numbers.open[&**owner])),
                (_, _) => None,
            };
            for holder in holders(call).into_iter().chain(open) {
                let next = numbers.numbers.len() as i64 + NOBODY + 1;
                let key = numbers.key(holder);
                numbers.numbers.entry(key).or_insert(next);
            }
        }
        numbers
    }

    fn key(&self, (owner, token): Holder<'a>) -> (&'a str, Option<String>) {
        (owner, if self.ambiguous.contains(&**owner) { None } else { token.map(text) })
    }

    fn number(&self, holder: Holder<'a>) -> Value {
        Value::Int(self.numbers[&self.key(holder)])
    }

    /// Returns the operation that deletes the owner's grant, or `None` if the owner never had one.
    fn lease_end(&self, owner: &'a Arc<str>) -> Option<RegisterOp> {
        let of_owner =
            |((holder, _), number): (&(&str, _), &i64)| (*holder == &**owner).then_some(*number);
        match self.numbers.iter().filter_map(of_owner).collect::<Vec<_>>()[..] {
            [] => None,
            [number] => Some(RegisterOp::Cas(Value::Int(number), Value::Int(NOBODY))),
            // Any of several grants may be the current one.
            [..] => Some(RegisterOp::Write(Value::Int(NOBODY))),
        }
    }

    /// Returns the register operation for a call, or `None` if the call has no equivalent.
    fn register_op(
        &self,
        op: &'a NameOp,
        ret: Option<&'a NameRet>,
    ) -> Option<(RegisterOp, Option<RegisterRet>)> {
        let nobody = || Value::Int(NOBODY);
        let read = |value| (RegisterOp::Read, Some(RegisterRet::Read(value)));
        let done = |op| (op, Some(RegisterRet::Done));
        let ends = |token: &'a Option<TokenValue>| {
            let owner =
                token.as_ref().and_then(|token| Some((*self.owners.get(&text(token))?, token)));
            match owner {
                Some((owner, token)) => {
                    RegisterOp::Cas(self.number((owner, Some(token))), nobody())
                }
                // The owner is unknown.
                None => RegisterOp::Write(nobody()),
            }
        };
        Some(match (op, ret) {
            (NameOp::Register { owner }, Some(NameRet::Granted { token })) => {
                done(RegisterOp::Cas(nobody(), self.number((owner, token.as_ref()))))
            }
            (NameOp::Register { owner }, None) => {
                (RegisterOp::Cas(nobody(), self.number((owner, self.open[&**owner]))), None)
            }
            (NameOp::Register { owner }, Some(NameRet::Held { token })) => {
                read(self.number((owner, token.as_ref())))
            }
            (NameOp::Unregister { token }, Some(NameRet::EndedNow)) => done(ends(token)),
            (
                NameOp::Unregister { token: Some(token) },
                Some(NameRet::EndedBefore | NameRet::NeverIssued),
            ) => {
                // If a number stands for several grants, another one may be the current one.
                let owner = self
                    .owners
                    .get(&text(token))
                    .filter(|owner| !self.ambiguous.contains(owner.as_ref()))?;
                let number = self.number((owner, Some(token)));
                (RegisterOp::Cas(number, nobody()), Some(RegisterRet::Mismatch))
            }
            (NameOp::Unregister { token: None }, Some(NameRet::EndedBefore)) => read(nobody()),
            (NameOp::Unregister { token }, None) => (ends(token), None),
            (NameOp::LeaseEnds { owner }, _) => (self.lease_end(owner)?, None),
            (_, Some(NameRet::Nobody)) => read(nobody()),
            (_, Some(NameRet::Taken { owner, token } | NameRet::Found { owner, token })) => {
                read(self.number((owner, token.as_ref())))
            }
            (NameOp::Whereis, _)
            | (_, Some(NameRet::Granted { .. } | NameRet::Held { .. } | NameRet::EndedNow))
            | (_, Some(NameRet::EndedBefore | NameRet::NeverIssued | NameRet::LeaseOver)) => {
                return None;
            }
        })
    }
}

/// Returns the owners that a call's result shows.
fn holders(call: &Call<NameOp, NameRet>) -> Vec<Holder<'_>> {
    match (&call.op, &call.result) {
        (
            NameOp::Register { owner },
            Some(NameRet::Granted { token } | NameRet::Held { token }),
        ) => {
            vec![(owner, token.as_ref())]
        }
        (_, Some(NameRet::Taken { owner, token } | NameRet::Found { owner, token })) => {
            vec![(owner, token.as_ref())]
        }
        (_, _) => Vec::new(),
    }
}

fn text(token: &TokenValue) -> String {
    format!("{token:?}")
}

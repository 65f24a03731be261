//! Writes the histories of toy systems in the formats that the checker reads.

use std::fmt::Write;

use quorate_check::Call;
use quorate_check::models::{
    GroupOp, GroupRet, KvOp, KvRet, MutexOp, NameOp, NameRet, RegisterOp, RegisterRet, TokenValue,
    Txn, TxnPart,
};
use quorate_referee::{
    EndResult, EventKind, Header, HistoryEvent, JoinResult, MembersResult, Operation, Process,
    RegisterResult, WhereisResult,
};

/// Returns the invocations and returns of a history in order, each with whether it is a return.
fn events_in_order<O, R>(calls: &[Call<O, R>]) -> Vec<(&Call<O, R>, bool)> {
    let mut events_in_order: Vec<(u64, &Call<O, R>, bool)> = Vec::new();
    for call in calls {
        events_in_order.push((call.invoke, call, false));
        events_in_order.extend(call.complete.map(|complete| (complete, call, true)));
    }
    events_in_order.sort_by_key(|(time, _, _)| *time);
    events_in_order.into_iter().map(|(_, call, returns)| (call, returns)).collect()
}

/// Writes a history in EDN, one map on each line. `describe` returns `:f` and the rest of the map,
/// for the invocation and for the return.
fn edn<O, R>(
    calls: &[Call<O, R>],
    describe: impl Fn(&Call<O, R>) -> (&'static str, String, String),
) -> String {
    let mut text = String::new();
    for (call, returns) in events_in_order(calls) {
        let (f, asked, responded) = describe(call);
        let (kind, rest) = if returns { ("ok", responded) } else { ("invoke", asked) };
        writeln!(text, "{{:process {}, :type :{kind}, :f :{f}, {rest}}}", call.process).unwrap();
    }
    text
}

pub fn register_edn(calls: &[Call<RegisterOp, RegisterRet>]) -> String {
    // In EDN, a compare-and-set that found another value has failed and has no result.
    let matching: Vec<_> =
        calls.iter().filter(|call| call.result != Some(RegisterRet::Mismatch)).cloned().collect();
    edn(&matching, |call| match (&call.op, &call.result) {
        (RegisterOp::Read, Some(RegisterRet::Read(value))) => {
            ("read", ":value nil".into(), format!(":value {value:?}"))
        }
        (RegisterOp::Read, _) => ("read", ":value nil".into(), String::new()),
        (RegisterOp::Write(value), _) => {
            ("write", format!(":value {value:?}"), format!(":value {value:?}"))
        }
        (RegisterOp::Cas(old, new), _) => {
            ("cas", format!(":value [{old:?} {new:?}]"), format!(":value [{old:?} {new:?}]"))
        }
    })
}

pub fn register_log(calls: &[Call<RegisterOp, RegisterRet>]) -> String {
    let mut text = String::new();
    for (call, returns) in events_in_order(calls) {
        let (f, value) = match &call.op {
            RegisterOp::Read => (":read", "nil".to_owned()),
            RegisterOp::Write(value) => (":write", format!("{value:?}")),
            RegisterOp::Cas(old, new) => (":cas", format!("[{old:?} {new:?}]")),
        };
        let (kind, value) = match (&call.result, returns) {
            (Some(RegisterRet::Mismatch), true) => (":fail", value),
            (Some(RegisterRet::Read(read)), true) => (":ok", format!("{read:?}")),
            (_, true) => (":ok", value),
            (_, false) => (":invoke", value),
        };
        writeln!(text, "INFO  jepsen.util - {}\t{kind}\t{f}\t{value}", call.process).unwrap();
        if call.complete.is_none() {
            writeln!(text, "INFO  jepsen.util - {}\t:info\t{f}\t:timed-out", call.process).unwrap();
        }
    }
    text
}

pub fn mutex_edn(calls: &[Call<MutexOp, ()>]) -> String {
    edn(calls, |call| {
        let f = if call.op == MutexOp::Acquire { "acquire" } else { "release" };
        (f, ":value nil".into(), ":value nil".into())
    })
}

pub fn kv_edn(calls: &[Call<KvOp, KvRet>]) -> String {
    edn(calls, |call| match (&call.op, &call.result) {
        (KvOp::Get, Some(KvRet::Got(text))) => {
            ("get", ":key \"k\", :value nil".into(), format!(":key \"k\", :value {text:?}"))
        }
        (KvOp::Get, _) => ("get", ":key \"k\", :value nil".into(), String::new()),
        (KvOp::Put(text), _) => {
            ("put", format!(":key \"k\", :value {text:?}"), format!(":key \"k\", :value {text:?}"))
        }
        (KvOp::Append(text), _) => (
            "append",
            format!(":key \"k\", :value {text:?}"),
            format!(":key \"k\", :value {text:?}"),
        ),
    })
}

pub fn txn_edn(calls: &[Call<Txn, ()>]) -> String {
    let value = |txn: &Txn, responded: bool| {
        let parts: Vec<String> = txn
            .0
            .iter()
            .map(|part| match part {
                TxnPart::Read(key, Some(value)) if responded => {
                    format!("[:read {key:?} {value:?}]")
                }
                TxnPart::Read(key, _) => format!("[:read {key:?} nil]"),
                TxnPart::Write(key, value) => format!("[:write {key:?} {value:?}]"),
            })
            .collect();
        format!(":value [{}]", parts.join(" "))
    };
    edn(calls, |call| ("txn", value(&call.op, false), value(&call.op, true)))
}

fn ndjson<O, R>(
    calls: &[Call<O, R>],
    operation: impl Fn(&Call<O, R>, bool) -> Operation,
) -> String {
    let header = Header {
        format: 1,
        version: "0".to_owned(),
        system: "toy".to_owned(),
        seed: 0,
        nodes: vec![1],
        regions: Default::default(),
        schedule: String::new(),
        concurrency: 4,
    };
    let mut text = serde_json::to_string(&header).unwrap() + "\n";
    for (index, (call, returns)) in events_in_order(calls).into_iter().enumerate() {
        let event = HistoryEvent {
            index: index as u64,
            time: index as u64 * 1_000,
            kind: if returns { EventKind::Ok } else { EventKind::Invoke },
            process: Process::Client(call.process),
            operation: operation(call, returns),
            node: None,
            side: None,
            cause: None,
            error: None,
            end_of: None,
        };
        text += &serde_json::to_string(&event).unwrap();
        text.push('\n');
    }
    text
}

fn shown(token: &Option<TokenValue>) -> String {
    token.as_ref().map_or(String::new(), |token| format!("{token:?}"))
}

fn joined(token: &Option<TokenValue>, new: bool) -> JoinResult {
    JoinResult { token: shown(token), new, no_lease: false, revision: None }
}

pub fn names_ndjson(calls: &[Call<NameOp, NameRet>]) -> String {
    ndjson(calls, |call, returns| {
        let name = "n".to_owned();
        let ret = if returns { call.result.as_ref() } else { None };
        match &call.op {
            NameOp::Register { owner } => Operation::Register {
                name,
                owner: owner.to_string(),
                lease: None,
                result: ret.map(|ret| match ret {
                    NameRet::Granted { token } => RegisterResult::granted(shown(token)),
                    NameRet::Held { token } => RegisterResult::Held { token: shown(token) },
                    NameRet::Taken { owner, token } => {
                        RegisterResult::Taken { owner: owner.to_string(), token: shown(token) }
                    }
                    other => panic!("{other:?} to a register"),
                }),
            },
            NameOp::Unregister { token } => Operation::Unregister {
                name,
                token: token.as_ref().map(|token| format!("{token:?}")),
                result: ret.map(|ret| match ret {
                    NameRet::EndedNow => EndResult::Now,
                    NameRet::EndedBefore => EndResult::Before,
                    NameRet::NeverIssued => EndResult::Never,
                    NameRet::Nobody => EndResult::Absent,
                    other => panic!("{other:?} to an unregister"),
                }),
            },
            NameOp::LeaseEnds { .. } => panic!("no client calls that"),
            NameOp::Whereis => Operation::Whereis {
                name,
                result: ret.map(|ret| match ret {
                    NameRet::Found { owner, token } => {
                        WhereisResult { owner: Some(owner.to_string()), token: Some(shown(token)) }
                    }
                    _ => WhereisResult { owner: None, token: None },
                }),
            },
        }
    })
}

pub fn groups_ndjson(calls: &[Call<GroupOp, GroupRet>]) -> String {
    ndjson(calls, |call, returns| {
        let group = "g".to_owned();
        let ret = if returns { call.result.as_ref() } else { None };
        match &call.op {
            GroupOp::Join { member } => Operation::Join {
                group,
                member: member.to_string(),
                lease: None,
                result: ret.map(|ret| match ret {
                    GroupRet::Joined { token } => joined(token, true),
                    GroupRet::Held { token } => joined(token, false),
                    other => panic!("{other:?} to a join"),
                }),
            },
            GroupOp::Leave { member, token } => Operation::Leave {
                group,
                member: member.to_string(),
                token: token.as_ref().map(|token| format!("{token:?}")),
                result: ret.map(|ret| match ret {
                    GroupRet::EndedNow => EndResult::Now,
                    GroupRet::EndedBefore => EndResult::Before,
                    GroupRet::NeverIssued => EndResult::Never,
                    GroupRet::Absent => EndResult::Absent,
                    other => panic!("{other:?} to a leave"),
                }),
            },
            GroupOp::LeaseEnds { .. } => panic!("no client calls that"),
            GroupOp::Members => Operation::Members {
                group,
                result: ret.map(|ret| match ret {
                    GroupRet::Members { members, revision } => MembersResult {
                        members: members.iter().map(|member| member.to_string()).collect(),
                        twice: Default::default(),
                        revision: *revision,
                    },
                    other => panic!("{other:?} to members"),
                }),
            },
        }
    })
}

//! The command that the page suggests, `quorate check --key`, reproduces a violation from the
//! history of one system.

use std::path::Path;
use std::process::{Command, Output};

use quorate_referee::internals::write_history;
use quorate_referee::{
    EventKind, HistoryEvent, Operation, Process, RegisterResult, RunSet, check_runs, write_report,
};
use serde_json::Value;
use test_support::temporary;

use crate::report::{comparison, data_in};

/// Writes a report with its histories, as a comparison does, and returns the page's data.
fn written(set: RunSet, dir: &Path) -> Value {
    for run in &set.runs {
        let system = dir.join(&run.header.system);
        std::fs::create_dir(&system).expect("a directory");
        write_history(&system.join("history.ndjson"), run, &set, &[]).expect("it is written");
    }
    let index = write_report(&check_runs(set), dir).expect("it is written");
    let page = std::fs::read_to_string(index).expect("it exists");
    data_in(&page)
}

fn check(dir: &Path, key: &str, system: &str) -> Output {
    let file = format!("{system}/history.ndjson");
    let args = ["check", "--explain", "--key", key, &file];
    Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(args)
        .current_dir(dir)
        .output()
        .expect("it runs")
}

#[test]
fn an_anomaly_is_reproduced_by_the_command_that_the_page_gives() {
    let dir = temporary();
    let page = written(comparison(), dir.path());
    let cases = page["systems"].as_array().expect("a list").iter();
    let cases = cases.flat_map(|system| system["anomalies"]["list"].as_array().expect("a list"));
    let mut given: Vec<&str> = cases.filter_map(|case| case["check"].as_str()).collect();
    given.sort_unstable();
    given.dedup();
    assert!(given.len() > 2 && given.contains(&"quorate check --explain ."), "{given:?}");
    let of_keys = given.iter().filter(|command| command.contains("--key=")).take(3);
    for command in of_keys.chain([&"quorate check --explain ."]) {
        // Run the command as a user would: in a shell, in the page's directory.
        let words = command.strip_prefix("quorate ").expect("our own command");
        let line = format!("exec \"$QUORATE\" {words}");
        let done = Command::new("sh")
            .args(["-c", &line])
            .env("QUORATE", env!("CARGO_BIN_EXE_quorate"))
            .current_dir(dir.path())
            .output()
            .expect("it runs");
        let out = String::from_utf8_lossy(&done.stdout);
        let reason = String::from_utf8_lossy(&done.stderr);
        if !command.contains("--key=") {
            // No anomaly in these runs violates a guarantee that its system claims.
            assert!(matches!(done.status.code(), Some(0 | 2)), "{command}: {out}{reason}");
            assert!(
                reason.contains("ap: one-owner: violated, not claimed: "),
                "{command}: {reason}"
            );
            continue;
        }
        assert_eq!(done.status.code(), Some(1), "{command}: {out}{reason}");
        assert_eq!(out, "ap/history.ndjson\tnot-linearizable\n", "{command}");
        assert!(reason.starts_with("ap/history.ndjson: "), "{command} does not say why: {reason}");
        assert!(!reason.contains(" { "), "not in the words of the page: {reason}");
    }
}

/// Adds a name without violations to the `ap` run, by copying a successful registration to a later
/// time and another process.
fn add_linearizable_name(set: &mut RunSet, name: &str) {
    let run = set.runs.iter_mut().find(|run| run.header.system == "ap").expect("it ran");
    let granted = |event: &&HistoryEvent| {
        matches!(
            event.operation,
            Operation::Register { result: Some(RegisterResult::Granted { .. }), .. }
        ) && event.kind == EventKind::Ok
    };
    let response = run.events.iter().find(granted).expect("something was granted").clone();
    let last = run.events.last().expect("something happened").clone();
    for (at, kind) in [EventKind::Invoke, EventKind::Ok].into_iter().enumerate() {
        let mut event = HistoryEvent { kind, process: Process::Client(1_000), ..response.clone() };
        event.index = last.index + 1 + at as u64;
        event.time = last.time + 1 + at as u64;
        event.end_of = (kind == EventKind::Ok).then_some(last.index + 1);
        if let Operation::Register { name: of, result, .. } = &mut event.operation {
            *of = name.to_owned();
            if kind != EventKind::Ok {
                *result = None;
            }
        }
        run.events.push(event);
    }
}

#[test]
fn a_single_key_can_be_checked() {
    let dir = temporary();
    let mut set = comparison();
    add_linearizable_name(&mut set, "alone");
    written(set, dir.path());
    let report = std::fs::read_to_string(dir.path().join("report.json")).expect("it exists");
    let report: Value = serde_json::from_str(&report).expect("it is JSON");
    let guarantee = &report["systems"][1]["promises"][0];
    assert_eq!(guarantee["id"], "linearizable-names");
    let violating =
        guarantee["keys"].as_array().expect("a list").iter().find(|key| *key == "scheduler");
    let violating = violating.and_then(Value::as_str).expect("both sides granted it");
    let code = |key, system| check(dir.path(), key, system).status.code();
    assert_eq!(code(violating, "ap"), Some(1));
    // Violations of other names in the same file, or of the same name in another file, do not
    // count.
    assert_eq!(code("alone", "ap"), Some(0));
    assert_eq!(code(violating, "cp"), Some(0));
    // A name without any operation is an error, not a linearizable history.
    let nobody = check(dir.path(), "nobody/knows", "ap");
    assert_eq!(nobody.status.code(), Some(3));
    let reason = String::from_utf8_lossy(&nobody.stderr);
    assert!(reason.contains("no operation refers to \"nobody/knows\""), "{reason}");
}

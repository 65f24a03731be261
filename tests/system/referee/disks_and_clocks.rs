//! Faults of disks and clocks for a server that a file describes. The server is a real Redis, and
//! each test looks for an effect that Redis shows only if the fault has reached it.

use std::fs;
use std::process::Command;

use quorate_referee::internals::systems::{clock, disk, missing_program};
use serde_json::Value;
use test_support::{skipped, temporary};

use super::comparison::compare_in_child;
use super::other_systems::verdict;

/// A replacement in a file of `examples/redis`: the file, the old text and the new text.
type Replacement<'a> = (&'a str, &'a str, &'a str);

/// Runs a changed copy of the example, and asserts the exit code. Returns the findings, or none if
/// this machine cannot run the example.
#[track_caller]
fn run_redis(
    appendfsync: &str,
    fault: &str,
    replacements: &[Replacement],
    code: i32,
) -> Option<Value> {
    let missing = disk::missing()
        .or(missing_program(&[("redis-server", "redis-server python3-redis")]))
        .or(clock::library().is_none().then(|| clock::MISSING.to_owned()));
    if let Some(reason) = missing {
        skipped(&reason);
        return None;
    }

    let dir = temporary();
    let mut copy = Command::new("cp");
    copy.args(["-r", "examples/redis", "examples/systems"])
        .arg(dir.path())
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    assert!(copy.status().unwrap().success());
    let example = dir.path().join("redis");
    for (file, old, new) in replacements {
        let text = fs::read_to_string(example.join(file)).unwrap();
        assert!(text.contains(old), "{file} lacks {old}");
        fs::write(example.join(file), text.replace(old, new)).unwrap();
    }

    let system = format!("redis={}/fsync-{appendfsync}.toml", example.display());
    let args = [
        "--systems",
        &system,
        "--faults",
        fault,
        "--nodes",
        "3",
        "--seed",
        "1",
        "--seconds-per-system",
        "18",
    ];
    let (exit, mut report, printed) = compare_in_child(&dir.path().join("run"), &args);
    let found = report["systems"][0].take();
    assert_eq!(exit, Some(code), "{printed}\n{}", found["faults"]);
    assert!(!dir.path().join("run/redis/node-1").exists(), "the data was left behind");
    Some(found)
}

#[track_caller]
fn assert_mentions(value: &Value, text: &str) {
    assert!(value.to_string().contains(text), "{value}");
}

#[test]
#[ignore = "long: two comparisons"]
fn a_power_failure_loses_acknowledged_writes_unless_redis_syncs_them() {
    let Some(found) = run_redis("no", "power-cut", &[], 1) else { return };
    assert_eq!(verdict(&found, "nothing-lost"), "violated");
    let found = run_redis("always", "power-cut", &[], 0).unwrap();
    assert_eq!(verdict(&found, "nothing-lost"), "holds");
}

#[test]
#[ignore = "long: a whole comparison"]
fn a_kill_loses_nothing_even_without_syncs() {
    run_redis("no", "kill-all", &[], 0);
}

#[test]
#[ignore = "long: a whole comparison"]
fn a_server_that_exits_on_a_full_disk_passes() {
    let Some(found) = run_redis("always", "disk-full", &[], 0) else { return };
    assert_mentions(&found["faults"], "Can't recover from AOF write error");
}

#[test]
#[ignore = "long: a whole comparison"]
fn a_server_that_rejects_a_corrupted_file_is_repaired_and_passes() {
    // Redis has no checksums in its log, so by itself it notices only some damage. Here its files
    // are out of the fault's reach, and the script verifies a file of its own.
    let script = r#"[ -e "$6/checked" ] || seq 1000 >"$6/checked"
        seq 1000 | cmp -s - "$6/checked" || { echo wrong checksum; exit 1; }
        set -- "$@" --dir "$PWD"
        exec "#;
    let Some(found) = run_redis("always", "corrupt", &[("server.sh", "exec ", script)], 0) else {
        return;
    };
    for fault in found["faults"].as_array().unwrap() {
        assert_mentions(fault, "wrong checksum");
    }
}

#[test]
#[ignore = "long: two comparisons"]
fn a_server_that_stays_down_after_a_disk_fault_makes_the_run_unknown() {
    let starts_once = ("server.sh", "exec ", "mkdir started || exit\nexec ");
    for (fault, doubt) in
        [("power-cut", "did not start again"), ("corrupt", "could not be repaired")]
    {
        let Some(found) = run_redis("always", fault, &[starts_once], 2) else { return };
        assert_mentions(&found["doubts"], &format!("after {fault}, server 1 {doubt}: it exited"));
    }
}

#[test]
#[ignore = "long: two comparisons"]
fn clock_skew_makes_keys_expire_early() {
    // This TTL outlasts the run, but not a clock jump.
    let expiring = ("redis_adapter.py", r#""NX""#, r#""EX", 100, "NX""#);
    let Some(found) = run_redis("always", "skew", &[expiring], 1) else { return };
    assert_eq!(verdict(&found, "nothing-lost"), "violated");
    run_redis("always", "skew", &[], 0);
}

#[test]
#[ignore = "long: a whole comparison"]
fn faults_that_cannot_reach_the_server_are_skipped() {
    let without_library = ("server.sh", "exec ", "exec env -u LD_PRELOAD ");
    let data_elsewhere = ("fsync-no.toml", "{data}", "{shared}");
    let Some(found) = run_redis("no", "skew,power-cut", &[without_library, data_elsewhere], 2)
    else {
        return;
    };
    assert_mentions(&found["doubts"], "skew was never installed: server 1 does not read the time");
    assert_mentions(&found["doubts"], "power-cut was never installed: server 1 has stored nothing");
}

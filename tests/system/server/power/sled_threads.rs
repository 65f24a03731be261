//! sled can deadlock when all its threads are busy with writes. These tests slow down the syncs of
//! a real node, and count how many of them sled has under way at the same time.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use test_support::skipped;

use super::unstarted_nodes;
use super::workload::Workload;

const SLED_THREADS: usize = 7;

/// Returns the ids of the threads of sled in a process.
fn sled_threads(process: u32) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap().map(Result::unwrap);
    let is_of_sled = |thread: &fs::DirEntry| {
        fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.starts_with("sled-io"))
    };
    threads.filter(is_of_sled).map(|thread| thread.file_name().into_string().unwrap()).collect()
}

fn is_traced(thread: &str) -> bool {
    !fs::read_to_string(format!("/proc/{thread}/status"))
        .unwrap_or_default()
        .contains("TracerPid:\t0\n")
}

/// Returns the greatest number of system calls that overlap in the output of `strace`.
fn most_overlapping(trace: &str) -> usize {
    let mut waiting = BTreeSet::new();
    let mut most = 0;
    for (thread, call) in trace.lines().filter_map(|line| line.split_once(' ')) {
        waiting.insert(thread);
        most = most.max(waiting.len());
        if !call.ends_with("<unfinished ...>") {
            waiting.remove(thread);
        }
    }
    most
}

fn assert_a_thread_stays_free(seed: u64, bytes: usize) {
    let mut nodes = unstarted_nodes(1, &[]);
    nodes.restart(0);
    nodes.wait_ready(0);
    let threads = sled_threads(nodes.pid(0));
    assert!(threads.len() >= SLED_THREADS, "{threads:?}");

    let trace = nodes.dir.path().join("trace");
    let mut strace = Command::new("strace");
    strace.args([
        "-e",
        "trace=fdatasync",
        "-e",
        "inject=fdatasync:delay_enter=60000",
        "-p",
        &threads.join(","),
    ]);
    let Ok(mut tracer) = strace.arg("-o").arg(&trace).stderr(Stdio::null()).spawn() else {
        return skipped("strace is not installed (apt-get install strace)");
    };
    while !threads.iter().all(|thread| is_traced(thread)) {
        if tracer.try_wait().unwrap().is_some() {
            return skipped("strace may not attach to processes here");
        }
        sleep(Duration::from_millis(10));
    }
    Workload::new(seed).write(&[nodes.http_port(0)], 0, bytes, |_| {});
    tracer.kill().unwrap();
    tracer.wait().unwrap();

    let most = most_overlapping(&fs::read_to_string(trace).unwrap());
    println!("seed {seed}: sled had up to {most} syncs under way");
    assert!((2..SLED_THREADS).contains(&most), "{most} syncs were under way");
}

#[test]
fn slow_syncs_leave_one_of_sleds_threads_free() {
    assert_a_thread_stays_free(1, 6 << 20);
}

#[test]
#[ignore = "long: writes until the log is purged, on a slow disk"]
fn slow_syncs_leave_one_of_sleds_threads_free_during_purges() {
    for seed in [1, 3] {
        assert_a_thread_stays_free(seed, 150 << 20);
    }
}

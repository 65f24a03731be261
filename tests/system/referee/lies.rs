//! Real nodes behind a proxy that falsifies responses (`lying_node.py`). Each lie has to be
//! detected by the right guarantee, on a key that the proxy lied about. Honest nodes must not be
//! reported. The long tests run in `.ci/long controls`, and `QUORATE_LIES_OUT=DIR` keeps their
//! runs.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_referee::{Findings, Verdict, check_runs, compare};
use rustix::process::{Pid, Signal, kill_process_group};
use test_support::temporary;
use tokio::sync::watch;

use crate::comparison::{Run, TURN, shown};

/// A class in `lying_node.py`, a pattern for the keys that it lies about, and the guarantee that
/// must detect it.
struct Lie(&'static str, &'static str, &'static str);

const CP_RESPONSES: &[Lie] = &[
    Lie("EndNotCarriedOut", "job-1", "linearizable-names"),
    Lie("TakenNameGranted", "job-2", "linearizable-names"),
    Lie("AppliedButRefused", "job-3", "linearizable-names"),
    Lie("MadeUpOwner", "job-4", "linearizable-names"),
    Lie("StaleRead", "job-5", "linearizable-names"),
    Lie("DeletedAfterGrant", "job-6", "linearizable-names"),
    Lie("AnotherName", "job-7", "answers-fit"),
    Lie("HeldByAnother", "job-8", "answers-fit"),
    Lie("MadeUpMember", "room-1", "linearizable-groups"),
    Lie("MemberLeftOut", "room-2", "linearizable-groups"),
    Lie("MemberTwice", "room-3", "no-member-twice"),
];

const AP_RESPONSES: &[Lie] = &[
    Lie("EndNotCarriedOut", "job-1", "nothing-resurrected"),
    Lie("TakenNameGranted", "job-2", "nothing-lost"),
    Lie("AppliedButRefused", "job-3", "nothing-invented"),
    Lie("MadeUpOwner", "job-4", "nothing-invented"),
    Lie("EndedNameReturns", "job-5", "nothing-resurrected"),
    Lie("AnotherName", "job-7", "answers-fit"),
    Lie("HeldByAnother", "job-8", "answers-fit"),
    Lie("MadeUpMember", "room-1", "nothing-invented"),
    Lie("MemberLeftOut", "room-2", "nothing-lost"),
    Lie("MemberTwice", "room-3", "no-member-twice"),
];

/// With three nodes, the processes 9 to 11 hold leases.
const KEEP_ALIVES: &[Lie] = &[
    Lie("EndedEarly", "holder-9-1", "no-early-expiry"),
    Lie("UnknownEarly", "holder-9-[2-9]", "no-early-expiry"),
    Lie("AliveAfterEnd", "holder-10-.*", "no-early-expiry"),
    Lie("WrongDigest", "holder-11-.*", "digests-match"),
];

/// The verdicts on a run, and the lies that its proxies logged.
struct LyingRun {
    found: Findings,
    /// The logs of all nodes.
    logs: String,
}

impl LyingRun {
    /// Runs three nodes of one mode, each behind a proxy that tells these lies.
    async fn record(
        name: &str,
        systems: &'static [&'static str],
        faults: &'static str,
        lies: &[Lie],
    ) -> Self {
        let seconds = if faults == "none" { 8 } else { 12 };
        let short =
            Self::of(name, Run { systems, nodes: 3, seconds, faults, seed: 26 }, lies).await;
        if lies.iter().all(|lie| !short.lied_and_named(lie).0.is_empty()) {
            return short;
        }
        // On a busy machine there may be so few operations that some lie is never triggered.
        Self::of(
            &format!("{name}-longer"),
            Run { systems, nodes: 3, seconds: 3 * seconds, faults, seed: 26 },
            lies,
        )
        .await
    }

    async fn of(name: &str, run: Run, lies: &[Lie]) -> Self {
        let _turn = TURN.lock().await;
        let dir = temporary();
        let system = run.systems[0];
        let out = out_dir(dir.path(), &format!("{system}-{name}"));
        let comparison = run.comparison(write_starter(dir.path(), lies), &out);
        let (_keep, stop) = watch::channel(false);
        let set = compare(comparison, stop, &|_, _| {}).await.unwrap();
        assert_eq!(set.unfinished_reason(), None);
        let found =
            tokio::task::spawn_blocking(|| check_runs(set)).await.unwrap().findings.remove(0);
        let log =
            |node| fs::read_to_string(out.join(system).join(format!("node-{node}.log"))).unwrap();
        Self { found, logs: (1..=3).map(log).collect() }
    }

    /// Returns the keys that the proxy lied about, and the subset for which the guarantee reports a
    /// violation.
    fn lied_and_named(&self, Lie(name, _, id): &Lie) -> (BTreeSet<&str>, BTreeSet<&str>) {
        let prefix = format!("lied: {name} ");
        let lied = self
            .logs
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix))
            .collect::<BTreeSet<_>>();
        let guarantees = self
            .found
            .guarantees
            .iter()
            .filter(|guarantee| guarantee.id == id.parse().unwrap() && guarantee.counts());
        let named = guarantees
            .flat_map(|guarantee| guarantee.keys())
            .filter(|key| lied.contains(key))
            .collect();
        (lied, named)
    }

    fn assert_detected(&self, lies: &[Lie]) {
        let passed = lies.iter().filter_map(|lie| {
            let (lied, named) = self.lied_and_named(lie);
            named
                .is_empty()
                .then(|| format!("{} was about {lied:?}, and {} names none of them", lie.0, lie.2))
        });
        let passed = passed.collect::<Vec<_>>();
        assert!(passed.is_empty(), "{}\n{}", shown(&self.found), passed.join("\n"));
        assert_eq!(self.found.verdict, Verdict::Violated);
    }
}

/// Makes the directory of a run: a temporary one, unless the runs are to be kept.
fn out_dir(temporary: &Path, name: &str) -> PathBuf {
    let out = std::env::var_os("QUORATE_LIES_OUT")
        .map_or_else(|| temporary.to_owned(), PathBuf::from)
        .join(name);
    assert!(
        !out.exists(),
        "{} exists already: remove it, or choose another QUORATE_LIES_OUT",
        out.display()
    );
    fs::create_dir_all(&out).unwrap();
    out
}

/// Writes a program that the referee can start in place of `quorate`.
fn write_starter(dir: &Path, lies: &[Lie]) -> PathBuf {
    let lies = lies
        .iter()
        .map(|Lie(name, keys, _)| format!("{name}={keys}"))
        .collect::<Vec<_>>()
        .join(",");
    let proxy = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/referee/lying_node.py");
    let path = dir.join("lying-node");
    let quorate = env!("CARGO_BIN_EXE_quorate");
    fs::write(&path, format!("#!/bin/sh\nexec python3 '{proxy}' '{quorate}' '{lies}' \"$@\"\n"))
        .unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

async fn assert_detects(
    name: &str,
    systems: &'static [&'static str],
    faults: &'static str,
    lies: &[Lie],
) {
    LyingRun::record(name, systems, faults, lies).await.assert_detected(lies);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_responses_of_cp_are_detected() {
    assert_detects("answers", &["cp"], "none", CP_RESPONSES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_responses_of_ap_are_detected() {
    assert_detects("answers", &["ap"], "none", AP_RESPONSES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 8 s"]
async fn false_keep_alives_of_cp_are_detected() {
    assert_detects("keep-alives", &["cp"], "none", KEEP_ALIVES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 8 s"]
async fn false_keep_alives_of_ap_are_detected() {
    assert_detects("keep-alives", &["ap"], "none", KEEP_ALIVES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: two runs of 8 s"]
async fn a_keep_alive_that_revives_an_expired_or_revoked_lease_is_detected() {
    let lies = [Lie("EndedLeaseAlive", "holder-.*", "no-lease-revives")];
    let cp = LyingRun::record("revivals", &["cp"], "none", &lies).await;
    let ap = LyingRun::record("revivals", &["ap"], "none", &lies).await;
    cp.assert_detected(&lies);
    ap.assert_detected(&lies);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 8 s"]
async fn cp_that_reports_no_removal_to_watchers_is_detected() {
    assert_detects("no-ends", &["cp"], "none", &[Lie("WatchWithoutEnds", ".*", "watch-exact")])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 8 s"]
async fn ap_that_reports_no_name_to_watchers_is_detected() {
    assert_detects(
        "no-names",
        &["ap"],
        "none",
        &[Lie("WatchSilent", "(job|lock)-[0-9]+", "watch-view")],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 8 s"]
async fn false_events_about_single_names_of_cp_are_detected() {
    let lies = [
        Lie("WatchSilent", "job-1", "watch-exact"),
        Lie("WatchWithFalseEnds", "job-2", "watch-exact"),
        Lie("WatchWithFalseOwners", "job-3", "watch-exact"),
    ];
    assert_detects("events", &["cp"], "none", &lies).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 8 s"]
async fn false_events_about_single_names_of_ap_are_detected() {
    let id = "watch-view";
    assert_detects(
        "events",
        &["ap"],
        "none",
        &[
            Lie("WatchSilent", "job-1", id),
            Lie("WatchWithFalseEnds", "job-2", id),
            Lie("WatchWithFalseOwners", "job-3", id),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 8 s"]
async fn nearly_all_names_that_ap_deletes_silently_are_found() {
    let lie = Lie("DeletedAfterGrant", "job-[0-9]", "nothing-lost");
    let run = LyingRun::record("deletions", &["ap"], "none", std::slice::from_ref(&lie)).await;
    let (lied, named) = run.lied_and_named(&lie);
    assert!(lied.len() == 9 && named == lied, "{lied:?}\n{}", shown(&run.found));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a run of 12 s"]
async fn ap_that_hides_a_conflict_record_is_detected() {
    assert_detects(
        "conflicts",
        &["ap"],
        "halves",
        &[Lie("ConflictHidden", "scheduler", "one-record-per-loser")],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: two runs of 12 s"]
async fn a_proxy_that_tells_no_lie_causes_no_violation() {
    for systems in [&["cp"], &["ap"]] {
        let run = LyingRun::record("honest", systems, "halves", &[]).await;
        // On a busy machine the run may have too few operations for a definite verdict.
        assert_ne!(run.found.verdict, Verdict::Violated, "{}", shown(&run.found));
    }
}

#[test]
#[ignore = "long: two runs of 12 s"]
fn honest_nodes_on_a_machine_that_stalls_cause_no_violation() {
    const STALL: Duration = Duration::from_millis(1_600);
    let _turn = TURN.blocking_lock();
    let dir = temporary();
    let mut referee = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args([
            "compare",
            "--nodes",
            "3",
            "--faults",
            "none",
            "--seconds-per-system",
            "12",
            "--seed",
            "26",
            "--out",
        ])
        .arg(out_dir(dir.path(), "stalls"))
        .process_group(0)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut printed = String::new();
    let mut stalls = 0;
    for line in BufReader::new(referee.stderr.take().unwrap()).lines().map(Result::unwrap) {
        if line.ends_with(": calm") {
            // These sleeps are the injected fault: the referee and its nodes are repeatedly stopped
            // and resumed.
            for signal in [Signal::STOP, Signal::CONT, Signal::STOP, Signal::CONT] {
                std::thread::sleep(if signal == Signal::STOP { 3 * STALL / 2 } else { STALL });
                kill_process_group(Pid::from_child(&referee), signal).unwrap();
            }
            stalls += 2;
        }
        printed += &format!("{line}\n");
    }
    referee.stdout.take().unwrap().read_to_string(&mut printed).unwrap();
    let code = referee.wait().unwrap().code();
    assert_eq!(stalls, 4, "{printed}");
    // After a stall, there may be too few operations for a definite verdict.
    assert!(matches!(code, Some(0 | 2)), "{code:?}: {printed}");
}

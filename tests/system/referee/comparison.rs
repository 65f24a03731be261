//! Real comparisons, in which Quorate's processes are partitioned and killed.

use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_referee::internals::systems::clock;
use quorate_referee::{
    Comparison, Entrant, FactKind, FaultPlan, Findings, Settings, TestEnvironment, Verdict,
    check_runs, compare, decides, system_named,
};
use serde_json::Value;
use test_support::browser::BROWSERS;
use test_support::temporary;
use tokio::sync::{Mutex, watch};

/// Serialises the comparisons that load the machine and need a definite verdict.
pub static TURN: Mutex<()> = Mutex::const_new(());

pub struct Run {
    pub systems: &'static [&'static str],
    pub nodes: usize,
    pub seconds: u64,
    pub faults: &'static str,
    pub seed: u64,
}

impl Run {
    pub async fn checked(self) -> (Vec<Findings>, Option<Verdict>) {
        let _turn = TURN.lock().await;
        // Below the target directory, because a temporary directory may be in memory.
        let out = temporary();
        let comparison = self.comparison(env!("CARGO_BIN_EXE_quorate").into(), out.path());
        let (_keep, stop) = watch::channel(false);
        let set = compare(comparison, stop, &|system, phase| eprintln!("{system}: {phase}"))
            .await
            .unwrap();
        for run in &set.runs {
            assert_eq!(run.facts_of(FactKind::Unfinished).next(), None);
        }
        for system in self.systems {
            assert!(
                !out.path().join(system).join("node-1").exists(),
                "{system} left its data behind"
            );
        }
        let checked = tokio::task::spawn_blocking(|| check_runs(set)).await.unwrap();
        let verdict = checked.verdict();
        (checked.findings, verdict)
    }

    /// Returns the comparison, in which `program` starts our nodes.
    pub fn comparison(&self, program: PathBuf, out: &Path) -> Comparison {
        let plan =
            FaultPlan::new(&self.faults.parse().unwrap(), self.seconds, self.nodes, self.seed)
                .unwrap();
        let mut environment = TestEnvironment::new(program, out.to_owned());
        environment.clock_library = self.faults.contains("skew").then(clock::library).flatten();
        let entrant = |name: &&str| Entrant {
            system: system_named(name, &environment).unwrap(),
            decides: decides(name),
        };
        Comparison {
            entrants: self.systems.iter().map(entrant).collect(),
            skipped: Vec::new(),
            plan,
            nodes: self.nodes,
            settings: Settings::default(),
            out: out.to_owned(),
            command: String::new(),
            started_at: "2026-01-01T00:00:00Z".to_owned(),
            facts: Vec::new(),
        }
    }
}

/// Runs a comparison in a child process, because only a single-threaded process can enter new
/// namespaces. Returns the exit code, the report and the output.
pub fn compare_in_child(out: &Path, args: &[&str]) -> (Option<i32>, Value, String) {
    let _turn = TURN.blocking_lock();
    let done = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .arg("compare")
        .args(args)
        .arg("--out")
        .arg(out)
        .output();
    let done = done.unwrap();
    let printed = format!(
        "{}{}",
        String::from_utf8_lossy(&done.stdout),
        String::from_utf8_lossy(&done.stderr)
    );
    assert!(!printed.contains("WARN quorate_client"), "{printed}");

    let report = std::fs::read_to_string(out.join("report.json"))
        .unwrap_or_else(|error| panic!("{error}: {printed}"));
    (done.status.code(), serde_json::from_str(&report).unwrap(), printed)
}

pub fn shown(found: &Findings) -> String {
    let line = |p: &quorate_referee::CheckedGuarantee| {
        format!(
            "{} promised={} {:?}: {} {:#?}",
            p.id,
            p.guaranteed,
            p.verdict,
            p.detail,
            p.evidence()
        )
    };
    format!(
        "{} {:?}\n{}",
        found.system,
        found.doubts,
        found.guarantees.iter().map(line).collect::<Vec<_>>().join("\n")
    )
}

pub fn verdict_on(found: &Findings, id: &str) -> Verdict {
    found
        .guarantees
        .iter()
        .find(|guarantee| guarantee.id == id.parse().unwrap())
        .unwrap_or_else(|| panic!("no {id}"))
        .verdict
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_partition_cp_stays_consistent_and_ap_stays_available_and_converges() {
    // Two browsers could stall the referee for so long that its verdict would be unknown.
    let _no_browsers = BROWSERS.write().await;
    let run = Run { systems: &["cp", "ap"], nodes: 5, seconds: 14, faults: "halves", seed: 1 };
    let (findings, verdict) = run.checked().await;
    let cp = &findings[0];
    let ap = &findings[1];
    assert_eq!(verdict, Some(Verdict::Holds), "{}\n{}", shown(cp), shown(ap));
    for id in [
        "linearizable-names",
        "linearizable-groups",
        "one-owner",
        "minority-refuses",
        "majority-goes-on",
        "writes-stay-done",
        "guards-hold",
        "checkpoints-advance",
        "whole-reads",
    ] {
        assert_eq!(verdict_on(cp, id), Verdict::Holds, "{id}: {}", shown(cp));
    }
    for id in ["all-answer", "agreement", "one-record-per-loser"] {
        assert_eq!(verdict_on(ap, id), Verdict::Holds, "{id}: {}", shown(ap));
    }
    // This is the price of availability, not a failure.
    assert_eq!(verdict_on(ap, "one-owner"), Verdict::Violated);
    for name in [
        "scheduler",
        "mailer",
        "cleaner",
        "indexer",
        "scheduler-2",
        "mailer-2",
        "cleaner-2",
        "indexer-2",
    ] {
        assert!(
            ap.conflicts.list.iter().any(|record| record.name == name),
            "{name}: {:?}",
            ap.conflicts
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn both_modes_keep_their_guarantees_through_kills_and_pauses() {
    let run = Run { systems: &["cp", "ap"], nodes: 3, seconds: 14, faults: "kill,pause", seed: 2 };
    let (findings, verdict) = run.checked().await;
    assert_eq!(verdict, Some(Verdict::Holds), "{}\n{}", shown(&findings[0]), shown(&findings[1]));
}

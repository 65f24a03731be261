//! Partitions with network namespaces: which packets pass, and that nothing is left behind.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_referee::internals::systems::Network;
use quorate_referee::{BrokenLinks, network};
use test_support::{skipped, temporary};
use tokio::time::Instant;

/// Set in the process that has its own network namespace.
const INSIDE: &str = "QUORATE_TEST_INSIDE";

fn possible() -> bool {
    let missing = network::missing();
    if let Some(reason) = &missing {
        skipped(reason);
    }
    missing.is_none()
}

/// Runs the same test again in a network namespace of its own.
fn rerun_in_namespace(test: &str) {
    let this = std::env::current_exe().unwrap();
    let mut inside = Command::new("unshare");
    inside.arg("--net").arg(this).args(["--exact", test, "--nocapture"]).env(INSIDE, "1");
    let done = inside.output().unwrap();
    let out = String::from_utf8_lossy(&done.stdout);
    let err = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && out.contains("1 passed"), "{out}{err}");
}

#[test]
fn a_link_passes_nothing_in_its_blocked_direction() {
    if std::env::var_os(INSIDE).is_none() {
        if possible() {
            rerun_in_namespace("namespaces::a_link_passes_nothing_in_its_blocked_direction");
        }
        return;
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let net = Network::new(3).unwrap();
        let reached = async |node| {
            let reach = net.reached(node, Instant::now() + Duration::from_secs(5)).await.unwrap();
            assert_eq!(reach.partly, BTreeSet::new());
            (reach.fully, reach.heard_by.unwrap())
        };
        let set = |peers: &[u64]| peers.iter().copied().collect::<BTreeSet<_>>();
        assert_eq!(reached(1).await, (set(&[2, 3]), set(&[2, 3])));
        net.set(&BrokenLinks { partition: [(1, 2)].into(), ..BrokenLinks::default() })
            .await
            .unwrap();
        assert_eq!(reached(1).await, (set(&[3]), set(&[3])));
        assert_eq!(reached(2).await, (set(&[3]), set(&[1, 3])));
        assert_eq!(reached(3).await, (set(&[1, 2]), set(&[1, 2])));
        // A slow link is slow, and a partition still blocks it.
        let latency = [((1, 2), 150), ((2, 1), 150), ((1, 3), 150), ((3, 1), 150)].into();
        let partition = [(1, 3), (3, 1)].into();
        let slow = BrokenLinks { latency, ..BrokenLinks::default() };
        net.set(&slow).await.unwrap();
        let began = Instant::now();
        assert_eq!(reached(2).await, (set(&[1, 3]), set(&[1, 3])));
        assert!(began.elapsed() >= Duration::from_millis(300));
        net.set(&BrokenLinks { partition, ..slow }).await.unwrap();
        assert_eq!(reached(1).await, (set(&[2]), set(&[2])));
        net.set(&BrokenLinks::default()).await.unwrap();
        assert_eq!(reached(1).await, (set(&[2, 3]), set(&[2, 3])));
    });
}

fn compare(out: &Path, systems: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let args = [
        "compare",
        "--net",
        "netns",
        "--nodes",
        "3",
        "--seconds-per-system",
        "10",
        "--seed",
        "3",
        "--systems",
    ];
    command.args(args).arg(systems).arg("--out").arg(out);
    command
}

#[test]
#[ignore = "long: a whole comparison"]
fn both_modes_keep_their_guarantees_when_the_kernel_partitions_them() {
    if !possible() {
        return;
    }
    let dir = temporary();
    let out = dir.path().join("run");
    let links = || Command::new("ip").args(["-brief", "link"]).output().unwrap().stdout;
    let before = links();
    let done = compare(&out, "cp,ap").output().unwrap();
    let shown = String::from_utf8_lossy(&done.stdout);
    let error = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(0), "{shown}{error}");
    assert_eq!(String::from_utf8(before).unwrap(), String::from_utf8(links()).unwrap());
    let report: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(out.join("report.json")).unwrap()).unwrap();
    assert!(report["command"].as_str().unwrap().contains("--net netns"), "{}", report["command"]);
    // The nodes injected no fault themselves, so the kernel caused the partition.
    let history = std::fs::read_to_string(out.join("cp/history.ndjson")).unwrap();
    assert!(history.contains("\"side\":\"minority\"") && history.contains("\"as_intended\":true"));
    // Blocked connections must not wait for TCP's next retransmission, which can take as long as
    // the partition lasted.
    let agreed = numbers(&report, "agreed_after_ms");
    assert!(agreed.len() >= 2 && agreed.iter().all(|ms| *ms < 2_000.0), "{agreed:?}");
}

/// Returns all numbers under a key, wherever it is.
fn numbers(value: &serde_json::Value, key: &str) -> Vec<f64> {
    match value {
        serde_json::Value::Object(fields) => {
            let own = fields.get(key).and_then(serde_json::Value::as_f64);
            own.into_iter().chain(fields.values().flat_map(|field| numbers(field, key))).collect()
        }
        serde_json::Value::Array(items) => {
            items.iter().flat_map(|item| numbers(item, key)).collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn without_root_namespaces_are_rejected_with_advice() {
    use std::os::unix::process::CommandExt;
    if !possible() {
        return;
    }
    let dir = temporary();
    let mut as_nobody = compare(&dir.path().join("run"), "cp");
    let done = match as_nobody.uid(65_534).gid(65_534).output() {
        Ok(done) => done,
        Err(reason) => {
            return skipped(&format!("the user nobody cannot run the program here: {reason}"));
        }
    };
    let error = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(64), "{error}");
    assert!(error.contains("need root: use sudo, or choose --net loopback"), "{error}");
}

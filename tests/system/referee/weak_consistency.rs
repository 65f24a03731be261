//! Quorate with weaker consistency settings. The remaining guarantees hold, and the checkers show
//! which are lost.

use quorate_referee::Verdict;

use super::comparison::{Run, shown, verdict_on};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn stale_reads_of_cp_are_found_and_its_writes_are_linearizable() {
    let run = Run { systems: &["cp-stale"], nodes: 3, seconds: 10, faults: "halves", seed: 21 };
    let (findings, verdict) = run.checked().await;
    let found = &findings[0];
    assert_eq!(verdict, Some(Verdict::Holds), "{}", shown(found));
    assert_eq!(verdict_on(found, "linearizable-writes"), Verdict::Holds, "{}", shown(found));
    // The system does not claim this guarantee, so the run still passes.
    assert_eq!(verdict_on(found, "linearizable-names"), Verdict::Violated, "{}", shown(found));
    assert!(found.stale_reads.stale > 0, "{:?}", found.stale_reads);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn read_and_write_quorums_do_not_make_gossip_linearizable() {
    let run = Run { systems: &["ap-quorum"], nodes: 3, seconds: 10, faults: "halves", seed: 23 };
    let (findings, verdict) = run.checked().await;
    let found = &findings[0];
    // Writes in a minority fail, so both sides of a partition grant a name only by chance. Without
    // such a name, conflict records are not tested.
    assert_ne!(verdict, Some(Verdict::Violated), "{}", shown(found));
    assert_eq!(verdict_on(found, "linearizable-names"), Verdict::Violated, "{}", shown(found));
    // A node that cannot reach a majority is unavailable.
    assert_eq!(verdict_on(found, "all-answer"), Verdict::Violated);
}

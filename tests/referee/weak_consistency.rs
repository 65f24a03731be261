//! Our own nodes with weaker settings. Each one keeps the promises that remain, and the checkers
//! show the price.

use quorate_referee::Verdict;

use super::comparison::{Run, shown, verdict_on};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn stale_reads_of_cp_are_found_and_its_writes_are_linearizable() {
    let run = Run { systems: &["cp-stale"], nodes: 3, seconds: 10, faults: "halves", seed: 21 };
    let (findings, verdict) = run.judged().await;
    let found = &findings[0];
    assert_eq!(verdict, Some(Verdict::Holds), "{}", shown(found));
    assert_eq!(verdict_on(found, "linearizable-writes"), Verdict::Holds, "{}", shown(found));
    // Not promised, so it is no failure.
    assert_eq!(verdict_on(found, "linearizable-names"), Verdict::Violated, "{}", shown(found));
    assert!(found.stale_reads.stale > 0, "{:?}", found.stale_reads);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn quorums_of_reads_and_writes_do_not_make_gossip_linearizable() {
    let run = Run { systems: &["ap-quorum"], nodes: 3, seconds: 10, faults: "halves", seed: 23 };
    let (findings, verdict) = run.judged().await;
    let found = &findings[0];
    // A minority is refused, so it is chance whether a name is granted on both sides of a cut.
    // Without such a name, nothing is known about conflict records.
    assert_ne!(verdict, Some(Verdict::Violated), "{}", shown(found));
    assert_eq!(verdict_on(found, "linearizable-names"), Verdict::Violated, "{}", shown(found));
    assert!(!found.names.counter_examples.is_empty());
    // A node without contact to the majority answers nothing.
    assert_eq!(verdict_on(found, "all-answer"), Verdict::Violated);
}

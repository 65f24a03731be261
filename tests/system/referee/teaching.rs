//! The teaching models as systems: where a partition interrupts a registration, and what follows.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_referee::Verdict::{Holds, Violated};
use quorate_referee::{
    BrokenLinks, Completion, FactKind, FailureCause, Findings, HistoryEvent, Operation,
    RegisterResult, Running, TestEnvironment, WhereisResult, system_named,
};
use test_support::temporary;
use tokio::time::Instant;

use crate::comparison::{Run, compare_in_child, shown, verdict_on};

async fn call(running: &dyn Running, node: u64, operation: Operation) -> Completion {
    running.client(node).call(&operation, Instant::now() + Duration::from_secs(1)).await
}

/// Returns "ok" if the name was granted, and "failed" or "unknown".
async fn register(running: &dyn Running, node: u64, name: &str) -> &'static str {
    let operation = Operation::Register {
        name: name.to_owned(),
        owner: format!("{name}'s"),
        lease: None,
        result: None,
    };
    match call(running, node, operation).await {
        Completion::Ok(Operation::Register {
            result: Some(RegisterResult::Granted { .. }),
            ..
        }) => "ok",
        Completion::Fail(_) => "failed",
        Completion::Info(_) => "unknown",
        other => panic!("{other:?}"),
    }
}

/// Returns "held", "free" or "locked".
async fn whereis(running: &dyn Running, node: u64, name: &str) -> &'static str {
    match call(running, node, Operation::Whereis { name: name.to_owned(), result: None }).await {
        Completion::Ok(Operation::Whereis {
            result: Some(WhereisResult { owner: Some(_), .. }),
            ..
        }) => "held",
        Completion::Ok(_) => "free",
        Completion::Fail(failure) if failure.cause == FailureCause::Locked => "locked",
        other => panic!("{other:?}"),
    }
}

/// Registers four names at node 1 while it is being partitioned from nodes 2 and 3. The first
/// registration gets one message through, the second two, and so on.
async fn interrupt_registrations(
    system: &str,
    responses: [&str; 4],
    on_the_other_side: [&str; 4],
    after_the_heal: [&str; 4],
) {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let environment = TestEnvironment::new(env!("CARGO_BIN_EXE_quorate").into(), "none".into());
    let running = system_named(system, &environment).unwrap().start(3, 0).await.unwrap();
    let running = &*running;
    let links = BrokenLinks {
        partition: BTreeSet::from([(1, 2), (2, 1), (1, 3), (3, 1)]),
        ..BrokenLinks::default()
    };
    let registered = async |at: usize| {
        tokio::time::sleep(Duration::from_millis(20 * (at as u64 + 1))).await;
        register(running, 1, NAMES[at]).await
    };
    // On a busy machine, several of the timers fire together.
    let (partition, a, b, c, d) = tokio::join!(
        biased;
        running.set_links(&links),
        registered(0),
        registered(1),
        registered(2),
        registered(3)
    );
    partition.unwrap();
    assert_eq!([a, b, c, d], responses, "{system}: node 1's answers");
    let seen = async || {
        let all = NAMES.map(|name| whereis(running, 2, name));
        let [a, b, c, d] = all;
        <[&str; 4]>::from(tokio::join!(a, b, c, d))
    };
    assert_eq!(seen().await, on_the_other_side, "{system}: node 2, while the cut lasts");
    running.set_links(&BrokenLinks::default()).await.unwrap();
    assert_eq!(seen().await, after_the_heal, "{system}: node 2, after the heal");
    let node_1 = [whereis(running, 1, "a").await, whereis(running, 1, "b").await];
    let facts = running.facts().await;
    let kind = Some(FactKind::interruption("b", "b's"));
    let second = &facts.iter().find(|fact| fact.kind == kind).expect("it was interrupted").value;
    assert!(second.contains("after message 2, so message 3 ("), "{second}");
    let split = system == "3pc";
    assert_eq!(
        node_1,
        ["free", if split { "held" } else { after_the_heal[1] }],
        "{system}: node 1, after the heal"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caspaxos_finishes_what_a_partition_interrupted_or_overwrites_it() {
    let seen = ["free", "free", "held", "held"];
    interrupt_registrations("caspaxos", ["failed", "unknown", "unknown", "ok"], seen, seen).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_phase_commit_keeps_names_locked_until_the_heal() {
    let during = ["locked", "locked", "held", "held"];
    interrupt_registrations(
        "2pc",
        ["failed", "ok", "ok", "ok"],
        during,
        ["free", "held", "held", "held"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_phase_commit_commits_on_one_side_and_aborts_on_the_other() {
    let seen = ["free", "free", "held", "held"];
    interrupt_registrations("3pc", ["failed", "ok", "ok", "ok"], seen, seen).await;
}

#[test]
#[ignore = "long: a whole comparison"]
fn models_are_shown_beside_cp_and_ap_and_their_violations_give_exit_code_1() {
    let dir = temporary();
    let out = dir.path().join("run");
    let args = ["--systems", "cp,ap,caspaxos,2pc,3pc", "--seconds-per-system", "12", "--seed", "1"];
    let (code, report, printed) = compare_in_child(&out, &args);
    assert_eq!(code, Some(1), "{printed}");
    let verdicts = report["systems"]
        .as_array()
        .unwrap()
        .iter()
        .map(|found| found["verdict"].as_str().unwrap());
    assert_eq!(
        verdicts.collect::<Vec<_>>(),
        ["holds", "holds", "holds", "holds", "violated"],
        "{printed}"
    );
    // In the terminal, lines can break between any two words.
    let words = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    for wanted in [
        " ap kept accepting writes, ",
        " 2pc blocked writes ",
        " ended with servers that differed on ",
        " 2pc: A partition left the registration of ",
        "✗ 3pc had a split brain: ",
        " after message 2, so message 3 (pre-commit) did not cross it.",
        " 3pc: A partition split the registration of ",
    ] {
        assert!(words.contains(wanted), "{wanted} is not in\n{printed}");
    }
    // Each side registers `scheduler` during the partition. Afterwards, any client may get the
    // name.
    let owners = |system: &str| {
        let history = std::fs::read_to_string(out.join(system).join("history.ndjson")).unwrap();
        let events =
            history.lines().skip(1).map(|line| serde_json::from_str::<HistoryEvent>(line).unwrap());
        let is_heal = |event: &HistoryEvent| {
            matches!(
                &event.operation,
                Operation::Fault(fault) if !fault.begins
            )
        };
        let granted =
            events.take_while(|event| !is_heal(event)).filter_map(|event| match event.operation {
                Operation::Register {
                    name,
                    owner,
                    result: Some(RegisterResult::Granted { .. }),
                    ..
                } if name == "scheduler" => Some(owner),
                _ => None,
            });
        granted.collect::<BTreeSet<_>>().len()
    };
    assert_eq!(["ap", "2pc", "3pc"].map(owners), [2, 0, 0], "{printed}");
}

async fn checked(
    system: &'static [&'static str],
    faults: &'static str,
    seconds: u64,
    seed: u64,
) -> Findings {
    Run { systems: system, nodes: 5, seconds, faults, seed }.checked().await.0.remove(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: whole comparisons"]
async fn caspaxos_keeps_its_guarantees_through_every_fault_that_it_supports() {
    for (faults, seconds) in [
        ("halves,isolate-leader,ring,bridge,oneway", 40),
        ("flap,drop-response", 24),
        ("kill,kill-all,pause", 24),
    ] {
        let found = checked(&["caspaxos"], faults, seconds, 2).await;
        assert_eq!(found.verdict, Holds, "{faults}: {}", shown(&found));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: whole comparisons"]
async fn without_a_partition_every_model_keeps_the_guarantees_of_cp() {
    for system in [&["caspaxos"], &["2pc"], &["3pc"]] {
        let found = checked(system, "none", 8, 4).await;
        assert_eq!(found.verdict, Holds, "{}", shown(&found));
        for id in ["linearizable-names", "one-owner", "nothing-lost", "agreement"] {
            assert_eq!(verdict_on(&found, id), Holds, "{id}: {}", shown(&found));
        }
        assert_eq!(
            (found.duplicates.names, found.conflicts.records, found.interrupted.len()),
            (0, 0, 0)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: whole comparisons"]
async fn three_phase_commit_has_a_violation_in_every_partition() {
    for seed in 3..6 {
        let found = checked(&["3pc"], "halves", 8, seed).await;
        assert_eq!(
            verdict_on(&found, "linearizable-names"),
            Violated,
            "seed {seed}: {}",
            shown(&found)
        );
    }
}

//! The report opens with the cause of a system's violations, and with its shortest counterexample.

use quorate_referee::Side::{Majority, Minority, Whole};
use quorate_referee::{
    CheckedRuns, EventKind, Fact, FactKind, FinishedRun, GuaranteeId, Guarantees, RunSet, Verdict,
    check_runs,
};
use serde_json::json;
use test_support::browser::Browser;

use crate::history_builder::{AP, CP, Log, join, members, register, unregister, whereis};
use crate::page::report_files;
use crate::report::{checked, terminal_words};

/// Checks the runs, and asserts that each violated guarantee belongs to exactly one problem.
fn diagnose(runs: Vec<FinishedRun>) -> CheckedRuns {
    let checked = check_runs(RunSet { runs, ..checked().set.clone() });
    for found in &checked.findings {
        for guarantee in &found.guarantees {
            let problems = found.problems.iter();
            let covering = problems.filter(|of| {
                of.guarantee == guarantee.id || of.consequences.contains(&guarantee.id)
            });
            let is_violated = guarantee.guaranteed && guarantee.verdict == Verdict::Violated;
            assert_eq!(covering.count(), usize::from(is_violated), "{}", guarantee.id);
        }
    }
    checked
}

fn sentences(run: FinishedRun) -> Vec<String> {
    diagnose(vec![run]).findings[0]
        .problems
        .iter()
        .map(|problem| problem.sentence.clone())
        .collect()
}

/// Returns a history in which a read on the minority side misses a write, and the final read
/// returns `at_end`.
fn missed_write(at_end: Option<(&str, &str)>) -> Log {
    let mut log = Log::default();
    log.partition(1_000.0, 3_000.0);
    log.ok(4, 4, Majority, 1_500.0, 1_510.0, register("x", "bob", "1"));
    log.ok(1, 1, Minority, 2_500.0, 2_501.0, whereis("x", None));
    log.ok(1, 1, Whole, 9_000.0, 9_001.0, whereis("x", at_end));
    log
}

#[test]
fn a_stale_read_opens_the_terminal_output_and_is_not_called_a_loss() {
    let checked = diagnose(vec![missed_write(Some(("bob", "1"))).run("db", CP)]);
    let text = terminal_words(&checked);
    let opening = "✗ db is not linearizable: it served 1 stale read. Shortest counterexample to \
        “No read is stale”: 1.500 to 1.510 s server 4 register x for bob: granted, token 1 ✗ 2.500 \
        to 2.501 s server 1 whereis x: nobody ";
    let (verdict, _) = text.split_once("Five servers").unwrap();
    assert!(
        verdict.starts_with(opening) && !verdict.contains("lost") && !verdict.contains("back"),
        "{text}"
    );
    assert_eq!(
        checked.findings[0].problems[0].consequences,
        [GuaranteeId::LinearizableNames, GuaranteeId::NothingLost, GuaranteeId::NothingResurrected]
    );
}

#[test]
fn a_write_that_is_missing_at_the_end_is_lost_unless_it_was_deleted() {
    assert_eq!(
        sentences(missed_write(None).run("db", CP)),
        ["db lost at least 1 acknowledged write."]
    );

    let mut log = missed_write(None);
    log.ok(4, 4, Whole, 5_000.0, 5_001.0, unregister("x", "1"));
    assert_eq!(sentences(log.run("db", CP)), ["db is not linearizable: it served 1 stale read."]);
}

#[test]
fn two_owners_are_a_split_brain() {
    let mut log = Log::default();
    log.ok(1, 1, Whole, 100.0, 101.0, register("x", "alice", "1"));
    log.ok(2, 4, Whole, 200.0, 201.0, register("x", "bob", "2"));
    log.ok(1, 1, Whole, 900.0, 901.0, unregister("x", "1"));
    assert_eq!(
        sentences(log.run("db", CP)),
        ["db gave one name to two owners at the same time (split brain)."]
    );
}

#[test]
fn an_independent_outage_stays_visible_after_the_safety_violation() {
    let mut log = missed_write(None);
    log.partition(3_500.0, 8_000.0);
    log.call(4, 4, Majority, 7_000.0, register("y", "bob", ""), Some((7_001.0, EventKind::Fail)));
    let text = terminal_words(&diagnose(vec![log.run("db", CP)]));
    assert!(
        text.starts_with("✗ db lost ")
            && text.contains("✗ Also, db failed writes although a majority"),
        "{text}"
    );
}

#[test]
fn a_split_commit_names_both_sides_and_the_message() {
    let mut log = Log::default();
    log.partition(1_000.0, 3_000.0);
    log.ok(1, 1, Whole, 999.0, 1_100.0, register("x", "bob", "1"));
    log.ok(4, 4, Majority, 2_000.0, 2_001.0, whereis("x", None));
    for node in 1..=5 {
        log.view(node, 9_000.0, if node < 3 { &[("x", "bob", "1")] } else { &[] });
    }
    let facts = vec![
        Fact::of(FactKind::Model, "in memory"),
        Fact::of(FactKind::interruption("x", "bob"), "After message 2."),
    ];
    let checked = diagnose(vec![FinishedRun { facts, ..log.run("3pc", CP) }]);
    let problem = &checked.findings[0].problems[0];
    assert_eq!(
        problem.sentence,
        "3pc had a split brain: servers 1 and 2 committed a write to x, but servers 3, 4 and 5 \
         aborted it."
    );
    assert_eq!(problem.counterexample.explanation, "After message 2.");
}

#[tokio::test]
async fn the_counterexample_of_a_maelstrom_node_without_names_is_marked_on_the_first_screen() {
    let mut log = Log::default();
    for start in (0..25).map(|nth| f64::from(nth) * 2_400.0) {
        log.partition(start + 500.0, start + 1_700.0);
    }
    log.ok(4, 4, Majority, 25_000.0, 25_010.0, join("g", "m", "1"));
    log.ok(1, 1, Minority, 25_300.0, 25_301.0, members("g", &[], None));
    log.ok(1, 1, Whole, 60_000.0, 60_001.0, members("g", &[], None));
    let checked = diagnose(vec![FinishedRun {
        facts: vec![Fact::of(FactKind::MaelstromNames, "")],
        ..log.run("db", CP)
    }]);
    let loss = &checked.findings[0].guarantee(GuaranteeId::NothingLost).unwrap().violations[0].text;
    assert!(loss.starts_with("n3 responded ") && loss.contains("yet n0 responded "), "{loss}");

    let files = report_files(&checked);
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    assert_eq!(
        browser.eval("document.querySelector('h1').innerText").await,
        "db lost at least 1 acknowledged write."
    );
    let marks = "[...document.querySelectorAll('#problems .tl-mark')].map((mark) => [
        mark.closest('.tl-row').querySelector('.tl-name').textContent,
        mark.textContent,
        mark.getBoundingClientRect().bottom < 768,
    ])";
    for width in [390, 1_366] {
        browser.set_width(width).await;
        assert_eq!(browser.eval(marks).await, json!([["n0", "2", true], ["n3", "1", true]]));
        assert_eq!(browser.broken_labels().await, Vec::<String>::new());
    }
    assert_eq!(
        browser.eval("/server \\d|No read is stale/.test(document.body.innerText)").await,
        false
    );
    assert_eq!(browser.problems().await, Vec::<String>::new());
    browser.close().await;
}

#[tokio::test]
async fn stale_reads_and_unacknowledged_or_blocked_writes_are_drawn_although_they_violate_nothing()
{
    let lagging =
        missed_write(Some(("bob", "1"))).run("lagging", Guarantees { linearizable: false, ..CP });
    let mut log = Log::default();
    log.partition(1_000.0, 3_000.0);
    log.call(1, 1, Minority, 1_100.0, register("x", "alice", ""), Some((1_200.0, EventKind::Info)));
    for at in [1_300.0, 1_800.0, 2_300.0, 2_800.0] {
        log.view(1, at, &[("x", "alice", "1")]);
        log.call(2, 2, Minority, at, register("x", "carol", ""), Some((at + 1.0, EventKind::Fail)));
        log.ok(2, 2, Minority, at + 2.0, at + 3.0, whereis("x", None));
    }
    let files = report_files(&diagnose(vec![
        lagging,
        log.run("quorum", Guarantees { available: false, ..AP }),
    ]));
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    browser.set_width(1_366).await;
    assert_eq!(browser.eval("document.getElementById('problems').hidden").await, true);
    let text = browser.eval("document.body.innerText").await.to_string();
    for words in [
        "served stale reads",
        "stale reads, up to 990 ms old",
        "but never acknowledged",
        "writes blocked",
    ] {
        assert!(text.contains(words), "{words} is not in {text}");
    }
    browser.close().await;
}

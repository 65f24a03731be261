//! First screen of a comparison's page, and the timeline that other pages use too.
//!
//! These commands regenerate the sample page in `docs/` and its screenshot:
//! ```sh
//! cargo run --release -- compare --seed 1 --out target/comparison
//! cp target/comparison/index.html docs/comparison.html
//! QUORATE_PICTURE=docs/pictures/compare.png cargo test-system --test referee the_finished_page
//! ```

use std::path::Path;

use quorate_referee::Side::{Majority, Minority, Whole};
use quorate_referee::{
    EventKind, Fact, FactKind, FinishedRun, Process, Regions, RunSet, check_runs, terminal_table,
};
use serde_json::json;
use test_support::browser::Browser;
use test_support::temporary;

use crate::history_builder::{CP, Log, register, whereis};
use crate::impact::region;
use crate::page::{default_report, report_files};
use crate::report::comparison;

/// Checks that a laptop's screen shows the summary, and each mode's timeline and verdict, and that
/// the table follows them.
async fn assert_first_screen_fits(browser: &Browser) {
    // A browser's own bars take the rest of the screen's 768 pixels.
    browser.set_viewport(1_366, 640).await;
    let boxes = "[...document.querySelectorAll('#opening, #owners article, #impact')]\
        .map((e) => e.getBoundingClientRect().toJSON())";
    let boxes = browser.eval(boxes).await;
    let [_, _, timeline, table] = &boxes.as_array().expect("a list")[..] else { panic!("{boxes}") };
    assert!(timeline["bottom"].as_f64() <= Some(640.0), "{boxes}");
    assert!(timeline["bottom"].as_f64() <= table["top"].as_f64(), "{boxes}");

    let verdicts = "[...document.querySelectorAll('#owners .verdict')].map((e) => e.innerText)";
    let expected = json!(["✓ linearizable", "not linearizable, as expected"]);
    assert_eq!(browser.eval(verdicts).await, expected);
}

#[tokio::test]
async fn the_finished_page_in_docs_shows_the_difference() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/comparison.html");
    let Some(browser) = Browser::open(&page, &[]).await else { return };
    browser.devtools("Emulation.setScrollbarsHidden", json!({ "hidden": true })).await;
    assert_first_screen_fits(&browser).await;
    assert_eq!(browser.console().await, Vec::<String>::new());
    if let Ok(file) = std::env::var("QUORATE_PICTURE") {
        browser.set_viewport(1_366, 768).await;
        std::fs::write(file, browser.client.screenshot().await.unwrap()).unwrap();
    }

    // On a phone, both modes are still beside each other in the table.
    browser.set_viewport(390, 800).await;
    let table =
        browser.eval("document.getElementById('impact').getBoundingClientRect().toJSON()").await;
    assert!(table["right"].as_f64() <= Some(390.0), "{table}");
    assert_eq!(browser.eval("document.querySelectorAll('#impact tbody td').length").await, 16);
    browser.close().await;
}

#[tokio::test]
async fn the_first_screen_has_the_summary_and_a_timeline_for_each_system() {
    let files = default_report();
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    let summary = browser.eval("document.getElementById('opening').textContent").await;
    // Units stay next to their numbers.
    let summary = summary.as_str().expect("a text").replace('\u{a0}', " ");
    assert_eq!(json!(summary), files.json["summary"]);
    assert_first_screen_fits(&browser).await;
    // The same name and the same partition lead to different results in the two modes.
    let text = async |system: &str| {
        let text =
            format!("document.querySelector('#owners [data-system=\"{system}\"]').innerText");
        browser.eval(&text).await.as_str().expect("a text").to_owned()
    };
    let cp = text("cp").await;
    let ap = text("ap").await;
    assert!(cp.contains("needs a majority") && cp.contains("no connection"), "{cp}");
    assert!(!cp.contains("two owners,") && ap.contains("two owners,"), "{cp}\n{ap}");
    // In the view of the whole run, rows are labelled with sides only if all partitions have the
    // same sides.
    browser
        .eval(
            "report.systems[0].faults.findLast((fault) => fault.cut.length).sides = [[3], [1, 2]]",
        )
        .await;
    browser.eval("report.systems[0].faults[0].sides = [[2], [1, 3]]").await;
    browser
        .eval(
            "report.systems[1].faults.filter((fault) => fault.cut.length).map((cut) => \
             (cut.sides = [[1], [2, 3]]))",
        )
        .await;
    browser.click("#all-time").await;
    let cp = text("cp").await;
    let ap = text("ap").await;
    assert!(!cp.contains("\nmajority") && ap.contains("\nmajority"), "{cp}\n{ap}");
    browser.close().await;
}

#[tokio::test]
async fn systems_with_the_same_result_share_a_clause_of_the_summary() {
    let mut set = comparison();
    let mut again = set.runs[0].clone();
    again.header.system = "etcd".to_owned();
    set.runs.push(again);
    let files = report_files(&check_runs(set));
    let summary = files.json["summary"].as_str().expect("a text");
    assert!(
        summary.contains(" cp and etcd blocked writes ")
            && summary.contains(" ap kept accepting writes"),
        "{summary}"
    );
}

/// Returns a run of a teaching model in which neither side of a partition can register `scheduler`.
/// With `splits`, two servers end up with another name that the other three lack.
fn blocked_run(system: &str, splits: bool) -> FinishedRun {
    let mut log = Log::default();
    log.partition(1_000.0, 4_000.0);
    for (node, side) in (1..).zip([Minority, Minority, Majority, Majority, Majority]) {
        log.ok(node, node, side, 1_100.0, 1_101.0, whereis("scheduler", None));
        log.call(
            node,
            node,
            side,
            1_500.0,
            register("scheduler", "alice", ""),
            Some((1_620.0, EventKind::Fail)),
        );
    }
    for node in 1..=5 {
        log.view(
            node,
            9_000.0,
            if splits && node < 3 { &[("job-7", "worker-9", "worker-9")] } else { &[] },
        );
    }
    let facts = vec![Fact::of(FactKind::Model, "in memory")];
    FinishedRun { facts, decides: false, ..log.run(system, CP) }
}

#[tokio::test]
async fn models_that_reject_every_write_are_distinguished_and_show_that_nobody_gets_the_name() {
    let mut set = comparison();
    set.runs = vec![blocked_run("2pc", false), blocked_run("3pc", true)];
    let checked = check_runs(set);
    let files = report_files(&checked);
    assert_eq!(files.json["verdict"], "violated");
    assert_eq!(
        files.json["summary"],
        "3pc returned data that no accepted request can have written. Inconclusive for 2pc. Five \
         servers, with a partition that cut off 2 servers. It lasted 3.0 s. \
         2pc blocked writes for up to 120 ms in the majority and 120 ms in the minority. \
         3pc blocked writes for up to 120 ms in the majority and 120 ms in the minority, \
         and ended with servers that differed on 1 key."
    );
    let terminal = terminal_table(&checked, 120);
    assert_eq!(terminal.matches("teaching model").count(), 2, "{terminal}");
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    for system in ["2pc", "3pc"] {
        let text =
            format!("document.querySelector('#owners [data-system=\"{system}\"]').innerText");
        let text = browser.eval(&text).await;
        let text = text.as_str().expect("a text");
        assert!(text.contains("teaching model") && text.contains("nobody gets it"), "{text}");
    }
    assert_eq!(browser.eval("document.getElementById('name').value").await, "scheduler");
    browser.close().await;
}

#[tokio::test]
async fn servers_are_grouped_by_region_and_a_gap_in_their_views_is_marked() {
    let mut set = comparison();
    set.runs.truncate(1);
    set.runs[0].header.regions =
        Regions(vec![region("australia-southeast-1", vec![1, 3]), region("west", vec![2])]);
    set.runs[0].events.retain(|event| {
        event.process != Process::Observer || !(17..20).contains(&(event.time / 1_000_000_000))
    });
    let files = report_files(&check_runs(set));
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    browser.click("#all-time").await;
    for width in [390, 1_280] {
        browser.set_width(width).await;
        assert_eq!(browser.broken_labels().await, Vec::<String>::new(), "at {width} pixels");
    }
    let labels = "[...document.querySelectorAll('#owners .bars > :is(.tl-side, .tl-name)')]\
        .map((label) => label.textContent).filter(Boolean).join()";
    let expected = "partition,australia-southeast-1,server 1,server 3,west,server 2";
    assert_eq!(browser.eval(labels).await, expected);
    let text = browser.eval("document.getElementById('owners').innerText").await.to_string();
    assert_eq!(text.matches("not observed").count(), 3, "{text}");
    browser.close().await;
}

#[tokio::test]
async fn the_page_opens_on_two_owners_even_if_they_came_long_after_the_partition() {
    let mut log = Log::default();
    log.partition(1_000.0, 2_000.0);
    log.call(
        1,
        1,
        Minority,
        1_500.0,
        register("scheduler", "alice", ""),
        Some((1_600.0, EventKind::Fail)),
    );
    log.ok(1, 1, Whole, 8_000.0, 8_001.0, register("scheduler", "alice", "1"));
    log.ok(2, 4, Whole, 8_100.0, 8_101.0, register("scheduler", "bob", "2"));
    log.ok(2, 4, Whole, 9_000.0, 9_001.0, whereis("scheduler", Some(("bob", "2"))));
    let files =
        report_files(&check_runs(RunSet { runs: vec![log.run("global", CP)], ..comparison() }));
    let Some(browser) = Browser::open(&files.index, &[]).await else { return };
    assert_eq!(
        browser.eval("document.getElementById('owners').innerText.includes('two owners')").await,
        json!(true)
    );
    browser.close().await;
}

#[tokio::test]
async fn the_timeline_needs_nothing_but_its_arguments_and_grows_with_its_data() {
    let dir = temporary();
    let page = dir.path().join("index.html");
    let style = quorate_web::STYLE;
    let script = quorate_web::bundle(&[quorate_web::TIMELINE]);
    let before = "const before = new Set(Object.getOwnPropertyNames(window));";
    let text = format!(
        "<style>{style}</style><div></div><script>{before}</script><script>{script}</script>"
    );
    std::fs::write(&page, text).unwrap();
    let Some(browser) = Browser::open(&page, &[]).await else { return };
    let new = "Object.getOwnPropertyNames(window).filter((name) => !before.has(name))";
    assert_eq!(browser.eval(new).await, json!(["createTimeline"]));
    let rows = |to: u32| {
        let bars = json!([{ "from": 500, "to": to, "owner": "alice" }]);
        json!({ "to": to, "rows": [{ "name": "server 1", "bars": bars }, { "name": "server 2" }] })
    };
    browser
        .eval(&format!(
            "(window.drawn = createTimeline(document.querySelector('div'), {}), true)",
            rows(1_000)
        ))
        .await;
    let left = "document.querySelector('.tl-bar').style.left";
    assert_eq!(browser.eval(left).await, json!("50%"));
    browser.eval(&format!("(drawn.update({}), true)", rows(2_000))).await;
    assert_eq!(browser.eval(left).await, json!("25%"));
    assert_eq!(
        browser.eval("document.querySelector('div').innerText.includes('server 2')").await,
        json!(true)
    );
    assert_eq!(browser.problems().await, Vec::<String>::new());
    browser.close().await;
}

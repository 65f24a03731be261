//! The report of a synthetic comparison: one file that needs nothing else, and the same findings in
//! three forms.

use std::sync::LazyLock;

use quorate_referee::{JudgedRuns, Verdict, judge, terminal_table, write_report};
use serde_json::Value;
use test_support::temporary;

use crate::synthetic::comparison;

/// The synthetic comparison, judged once for all tests that only read it.
pub fn judged() -> &'static JudgedRuns {
    static JUDGED: LazyLock<JudgedRuns> = LazyLock::new(|| judge(comparison(42)));
    &JUDGED
}

/// Writes the report, and returns its page and its JSON. Set `QUORATE_REPORT_OUT` to a directory
/// to look at the report afterwards.
fn page_and_json(judged: &JudgedRuns) -> (String, Value) {
    let temporary = temporary();
    let wanted = std::env::var_os("QUORATE_REPORT_OUT").map(std::path::PathBuf::from);
    let out = wanted.as_deref().unwrap_or(temporary.path());
    let index = write_report(judged, out).expect("it is written");
    assert_eq!(index, out.join("index.html"));
    let json = std::fs::read_to_string(out.join("report.json")).expect("it is there");
    (std::fs::read_to_string(index).expect("it is there"), serde_json::from_str(&json).expect("it is JSON"))
}

/// Returns the data of a page.
pub fn data_in(page: &str) -> Value {
    let (_, data) = page.split_once("id=\"data\">").expect("the element");
    let (data, _) = data.split_once("</script>").expect("its end");
    serde_json::from_str(data).expect("it is JSON")
}

#[test]
fn both_modes_keep_their_promises_in_the_synthetic_run() {
    let judged = judged();
    for found in &judged.findings {
        assert_eq!(found.verdict, Verdict::Holds, "{}: {:#?}", found.system, found.promises);
    }
    assert_eq!(judged.verdict(), Some(Verdict::Holds));
    let [cp, ap] = &judged.findings[..] else { panic!("two systems") };
    assert_eq!(cp.duplicates.names, 0);
    assert!(ap.duplicates.names > 0 && ap.conflicts.records > 0);
}

#[test]
fn the_page_loads_nothing_and_is_small() {
    let (page, _) = page_and_json(judged());
    assert!(page.len() < 5 * 1024 * 1024, "{} bytes", page.len());
    for load in ["http://", "https://", "src=", "<link", "@import", "url(http", "fetch(", "XMLHttpRequest", "import("] {
        assert!(!page.contains(load), "{load}");
    }
    for place in ["/*STYLE*/", "/*SCRIPT*/", "/*DATA*/"] {
        assert!(!page.contains(place), "{place} was not filled");
    }
}

#[test]
fn the_data_in_the_page_parses_and_cannot_end_its_element() {
    let mut set = comparison(1);
    set.command = "quorate compare --out '</script><!--'".to_owned();
    let temporary = temporary();
    let index = write_report(&judge(set), temporary.path()).expect("it is written");
    let page = std::fs::read_to_string(index).expect("it is there");
    let data = data_in(&page);
    assert_eq!(data["command"], "quorate compare --out '</script><!--'");
    assert_eq!(data["systems"].as_array().map(Vec::len), Some(2));
    assert!(data["names"].as_array().is_some_and(|names| names[0][0].as_str().unwrap().starts_with("contested/")));
}

#[test]
fn report_json_has_the_findings_of_each_system() {
    let (_, json) = page_and_json(judged());
    assert_eq!(json["format"], 1);
    assert_eq!(json["verdict"], "holds");
    assert!(json["summary"].as_str().is_some_and(|text| text.starts_with("Five servers, ")), "{}", json["summary"]);
    assert_eq!(json["skipped"][0]["system"], "etcd");
    for system in json["systems"].as_array().expect("a list") {
        for pointer in [
            "/latency/counts/during/register/ok",
            "/availability/sides/majority/ok",
            "/availability/sides/minority/fail",
            "/availability/write_gaps/0/gap_ms",
            "/latency/by_phase/before/register/p99_ms",
            "/names/linearizable",
            "/groups/linearizable",
            "/duplicates/seconds",
            "/stale_reads/stale",
            "/conflicts/records",
            "/convergence/heals/0/agreed_after_ms",
            "/faults/0/state",
        ] {
            assert!(system.pointer(pointer).is_some(), "{}: {pointer}", system["system"]);
        }
        assert_eq!(system["faults"][0]["state"], "installed");
        assert!(system["summary"].as_str().is_some_and(|text| text.len() > 80));
    }
}

#[test]
fn the_terminal_output_has_the_summary_and_fits_its_width() {
    // A system that breaks a promise has lines of evidence.
    let mut set = comparison(42);
    set.runs[1].promises.one_order = true;
    let judged = judge(set);
    for width in [60, 80, 120] {
        let text = terminal_table(&judged, width);
        let flat = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            flat.starts_with("Five servers, cut in two twice, a minority killed and the leader paused. cp refused ")
        );
        for words in [
            "and no name had two owners. ap answered everywhere, and ",
            "kept",
            "none",
            "ap: broke ",
            "Never two owners at once: contested/",
            "etcd: skipped",
        ] {
            assert!(flat.contains(words), "{words} is not in\n{text}");
        }
        assert!(text.lines().all(|line| line.chars().count() <= width.into()), "{text}");
    }
}

#[test]
fn the_same_runs_make_the_same_report() {
    let (one, two) = (page_and_json(judged()), page_and_json(&judge(comparison(42))));
    assert!(one.0 == two.0 && one.1 == two.1);
}

#[test]
fn the_group_chart_has_what_every_node_showed() {
    let (page, _) = page_and_json(judged());
    let data = data_in(&page);
    assert_eq!(data["groups"], serde_json::json!(["workers"]));
    for system in data["systems"].as_array().expect("a list") {
        let nodes = system["groups"][0]["nodes"].as_array().expect("rows");
        assert_eq!(nodes.len(), 5);
        for row in nodes {
            let stretches = row.as_array().expect("stretches");
            let ends = |at: usize| stretches[at][1].as_f64().expect("a time");
            assert!((1..stretches.len()).all(|at| ends(at - 1) <= stretches[at][0].as_f64().expect("a time")));
            assert!(stretches.last().expect("the node was observed")[2].as_u64() > Some(0), "{system}");
        }
    }
}

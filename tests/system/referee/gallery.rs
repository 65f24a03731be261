//! Default runs of the example Raft and of its gallery of bugs.

use std::process::Command;

use test_support::temporary;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the bugs in the table of the docs, each with whether a default run always detects it.
fn documented_bugs() -> Vec<(String, bool)> {
    let page = std::fs::read_to_string(format!("{ROOT}/docs/guides/your-system.md")).unwrap();
    let section = page.split("### A gallery of bugs").nth(1).unwrap().split("\n#").next().unwrap();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    rows.map(|(bug, rest)| (bug.to_owned(), rest.contains('✓'))).collect()
}

/// Returns the exit code and the output of one default run.
fn default_run(node: &str) -> (Option<i32>, String) {
    let dir = temporary();
    let system = format!("maelstrom:python3 -B examples/maelstrom/{node} {{data}}");
    let mut compare = Command::new(env!("CARGO_BIN_EXE_quorate"));
    compare
        .args(["compare", "--systems", &system, "--out"])
        .arg(dir.path().join("run"))
        .current_dir(ROOT);
    let done = compare.output().unwrap();
    (done.status.code(), String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned())
}

#[test]
fn the_docs_list_every_bug_of_the_gallery() {
    let gallery = std::fs::read_to_string(format!("{ROOT}/examples/maelstrom/gallery.py")).unwrap();
    let switches = gallery
        .split("BUGS = {")
        .nth(1)
        .unwrap()
        .split('}')
        .next()
        .unwrap()
        .split('"')
        .skip(1)
        .step_by(2);
    let documented: Vec<String> = documented_bugs().into_iter().map(|(bug, _)| bug).collect();
    assert_eq!(switches.collect::<Vec<_>>(), documented);
}

#[test]
#[ignore = "long: ten default runs"]
fn the_correct_raft_passes_ten_default_runs_in_a_row() {
    for _ in 0..10 {
        let (code, printed) = default_run("raft.py");
        assert_eq!(code, Some(0), "{printed}");
    }
}

#[test]
#[ignore = "long: one default run for each bug"]
fn a_default_run_detects_the_bugs_that_the_docs_say_it_does() {
    let mut detected = documented_bugs();
    detected.retain(|(_, is_detected)| *is_detected);
    assert!(detected.len() >= 8);
    for (bug, _) in detected {
        let (code, printed) = default_run(&format!("gallery.py {bug}"));
        assert!(code == Some(1) && printed.contains("not linearizable"), "{bug}: {printed}");
    }
}

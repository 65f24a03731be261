//! What users copy stays in `cp`, the default of every command and client. Each mode is a separate
//! registry, so a service that follows one sample is invisible to an agent that follows another.

use super::{Source, Violation, assert_none, root, text_files};

/// The files and directories from which users copy commands, settings and programs.
const SAMPLES: &[&str] = &[
    "clients/elixir/README.md",
    "clients/python/README.md",
    "deploy",
    "docs/clients/go.md",
    "docs/clients/other-languages.md",
    "docs/guides",
    "docs/operations/agents.md",
    "docs/operations/install.md",
    "docs/operations/kubernetes.md",
    "docs/operations/recovery.md",
    "examples",
    "src/cli/servers/provision",
];
/// The first has `ap` only as a label of metrics, and the second compares the two modes.
const EXEMPT: &[&str] = &["deploy/alerts.test.yaml", "examples/patroni"];

/// Returns the lines that select `ap` through a flag, a variable, a client's option or a URL.
fn selections_of_ap(source: &Source) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (number, line) in source.lines() {
        let line = line.to_lowercase();
        let words = line.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
        let words = words.collect::<Vec<_>>();
        if words.windows(2).any(|pair| matches!(pair, ["mode" | "v1", "ap"])) {
            let advice = "selects ap: use cp, and link to docs/start/choosing-a-mode.md";
            violations.push(source.violation(number, advice));
        }
    }
    violations
}

#[test]
fn no_sample_selects_ap() {
    let mut samples =
        SAMPLES.iter().flat_map(|path| text_files(&root().join(path))).collect::<Vec<_>>();
    samples.retain(|sample| !EXEMPT.iter().any(|path| sample.file.starts_with(path)));
    assert_none(samples.iter().flat_map(selections_of_ap).collect());
}

#[test]
fn each_way_to_select_ap_is_found() {
    let count = |text: &str| selections_of_ap(&Source::new("sample", text)).len();
    for selection in [
        "quorate agent --service-mode ap",
        "#QUORATE_SERVICE_MODE=ap",
        "Client(endpoints, mode=\"ap\")",
        "start_link(mode: :ap)",
        "builder.mode(Mode::Ap)",
        "curl localhost:7401/v1/ap/names",
    ] {
        assert_eq!(count(selection), 1, "{selection}");
    }
    assert_eq!(count("QUORATE_MODE=cp\nThe mode applies to `quorate-ap` too."), 0);
}

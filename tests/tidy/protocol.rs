//! Checks that the protocol's pages and the tours lead into code that exists.
//!
//! A rule is a section such as `### C4. Title`. Its line `*Code:*` links to source files, and its
//! line `*Test:*` links to tests by their names.

use std::fs;
use std::path::Path;

use test_kit::pages;

use super::root;

/// The section of one rule.
pub struct Rule<'p> {
    pub id: &'p str,
    text: &'p str,
}

/// Returns the rules of a page.
pub fn rules(page: &str) -> Vec<Rule<'_>> {
    let mut rules = Vec::new();
    for section in page.split("\n### ").skip(1) {
        let (id, text) = section.split_once(". ").expect("a rule begins with its id");
        let text = text.split("\n## ").next().unwrap_or_default();
        rules.push(Rule { id, text });
    }
    rules
}

/// Returns the label and the target of each link whose label is in backticks.
fn code_links(text: &str) -> Vec<(&str, &str)> {
    let mut links = Vec::new();
    for rest in text.split("[`").skip(1) {
        if let Some((label, rest)) = rest.split_once('`')
            && let Some(rest) = rest.strip_prefix("](")
            && let Some((target, _)) = rest.split_once(')')
        {
            links.push((label, target));
        }
    }
    links
}

/// Returns the links in the line of a rule that begins with `prefix`.
fn links_after<'p>(rule: &Rule<'p>, prefix: &str) -> Vec<(&'p str, &'p str)> {
    rule.text.lines().filter(|line| line.starts_with(prefix)).flat_map(code_links).collect()
}

/// Returns whether a Rust file has a test of this name. Attributes precede it in its paragraph.
fn has_test(source: &str, name: &str) -> bool {
    let Some((before, _)) = source.split_once(&format!("fn {name}(")) else { return false };
    let attributes = before.rsplit("\n\n").next().unwrap_or_default();
    attributes.contains("#[test]") || attributes.contains("#[tokio::test")
}

/// Returns what is wrong with the links of a rule on this page.
fn problems(page: &Path, rule: &Rule) -> Vec<String> {
    let files = links_after(rule, "*Code:*");
    let tests = links_after(rule, "*Test:*");

    let mut problems = Vec::new();
    if files.is_empty() || tests.is_empty() {
        problems.push(format!("{} needs the lines *Code:* and *Test:*, with links", rule.id));
    }
    for (label, target) in files {
        if !page.with_file_name(target).is_file() || !target.ends_with(label) {
            problems.push(format!("{}: {target} is not a file called {label}", rule.id));
        }
    }
    for (name, target) in tests {
        let source = fs::read_to_string(page.with_file_name(target)).unwrap_or_default();
        if !has_test(&source, name) {
            problems.push(format!("{}: {target} has no test {name}", rule.id));
        }
    }
    problems
}

#[test]
fn each_rule_names_its_code_and_a_test() {
    let mut found = Vec::new();
    for page in pages("docs/internals/protocol") {
        let text = fs::read_to_string(&page).unwrap();
        for rule in rules(&text) {
            found.extend(problems(&page, &rule));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Returns whether a file in Rust, Python or Elixir defines an item, such as `Table::apply`.
fn defines(source: &str, item: &str) -> bool {
    let name = item.rsplit("::").next().unwrap_or_default();
    let words: Vec<&str> = source.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
    let keywords = ["fn", "struct", "enum", "trait", "class", "def", "defp"];
    words.windows(2).any(|pair| keywords.contains(&pair[0]) && pair[1] == name)
}

#[test]
fn the_functions_and_types_of_the_tour_exist() {
    for name in ["tour.md", "tour-comparison.md", "tour-holder.md"] {
        let page = root().join("docs/internals").join(name);
        let text = fs::read_to_string(&page).unwrap();
        let links = code_links(&text);
        assert!(links.len() > 10, "{links:?}");

        for (item, target) in links {
            let source = fs::read_to_string(page.with_file_name(target)).expect(target);
            let is_file_name = target.ends_with(&format!("/{item}"));
            assert!(is_file_name || defines(&source, item), "{target} does not define {item}");
        }
    }
}

#[test]
fn deliberate_violations_are_detected() {
    let page = root().join("tests/tidy/page.md");
    let count = |file: &str, test: &str| {
        let text = format!("\n### C1. Title\n*Code:* {file}\n*Test:* [`{test}`](protocol.rs)");
        problems(&page, &rules(&text)[0]).len()
    };
    let test = "the_functions_and_types_of_the_tour_exist";

    assert_eq!(count("[`main.rs`](main.rs)", test), 0);
    assert_eq!(count("main.rs", test), 1);
    assert_eq!(count("[`gone.rs`](gone.rs)", test), 1);
    assert_eq!(count("[`gate.rs`](main.rs)", test), 1);
    assert_eq!(count("[`main.rs`](main.rs)", "gone"), 1);
    assert_eq!(count("[`main.rs`](main.rs)", "code_links"), 1);

    assert!(defines("pub fn apply(&self)", "Table::apply"));
    assert!(!defines("fn apply_all() { apply() }", "Table::apply"));
}

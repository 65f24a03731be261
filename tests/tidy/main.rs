//! Checks the source against the project's rules: imports ([`layers`]), comments and sizes
//! ([`style`]), line width and bindings ([`layout`]), that CI runs every test ([`gate`]), that the
//! README's commands share one build ([`builds`]), that samples use the default mode ([`modes`]),
//! and that the protocol leads into the code ([`protocol`]).

mod builds;
mod gate;
mod gossip;
mod layers;
mod layout;
mod modes;
mod protocol;
mod style;

use std::fs;
use std::path::{Path, PathBuf};

/// Directories in which package managers put the files of other projects.
const GENERATED: &[&str] = &["target", "node_modules", "deps", "_build", ".venv"];

/// One place where a file breaks a rule.
pub struct Violation {
    pub file: PathBuf,
    /// The line number, starting at 1. The value 0 refers to the whole file.
    pub line: usize,
    pub what: String,
}

/// A file of this repository.
pub struct Source {
    /// The path, relative to the root of the repository.
    pub file: PathBuf,
    pub text: String,
}

impl Source {
    pub fn new(file: &str, text: &str) -> Self {
        Self { file: file.into(), text: text.to_owned() }
    }

    /// Returns the lines with their numbers, starting at 1.
    pub fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..).zip(self.text.lines())
    }

    pub fn violation(&self, line: usize, what: impl Into<String>) -> Violation {
        Violation { file: self.file.clone(), line, what: what.into() }
    }
}

pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|e| panic!("{file}: {e}"))
}

/// Returns every Rust file below a directory of the repository, in order.
pub fn sources(dir: &str) -> Vec<Source> {
    let mut found = Vec::new();
    let mut dirs = vec![root().join(dir)];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|ending| ending == "rs") {
                let file = path.strip_prefix(root()).unwrap().to_owned();
                found.push(Source { file, text: fs::read_to_string(path).unwrap() });
            }
        }
    }
    found.sort_by(|a, b| a.file.cmp(&b.file));
    assert!(found.len() > 10, "found only {} Rust files in {dir}", found.len());
    found
}

/// Returns the Rust files below a directory that are not in a `tests` directory.
pub fn product_sources(dir: &str) -> Vec<Source> {
    let mut found = sources(dir);
    found.retain(|source| !source.file.iter().any(|part| part == "tests"));
    found
}

/// Returns the text files at or below a path.
pub fn text_files(path: &Path) -> Vec<Source> {
    if GENERATED.iter().any(|name| path.ends_with(name)) {
        return Vec::new();
    }
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .flat_map(|entry| text_files(&entry.unwrap().path()))
            .collect();
    }
    let file = path.strip_prefix(root()).unwrap().to_owned();
    String::from_utf8(fs::read(path).unwrap())
        .map(|text| Source { file, text })
        .into_iter()
        .collect()
}

/// Fails with one line for each violation.
pub fn assert_none(violations: Vec<Violation>) {
    let lines = violations.iter().map(|violation| {
        format!("{}:{}: {}", violation.file.display(), violation.line, violation.what)
    });
    let lines = lines.collect::<Vec<_>>();
    assert!(lines.is_empty(), "\n{}", lines.join("\n"));
}

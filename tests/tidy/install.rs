//! Every documented way to install the program builds the profile `dist`. The quick profile
//! `release` is only for trying things out.

use std::fs;
use std::path::Path;

use super::{Source, Violation, assert_none, read, root};

/// The files that users read or run. `src` is included because of the hints in error messages.
const PLACES: &[&str] = &[
    "README.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "benches",
    "clients",
    "deploy",
    "docs",
    "examples",
    "src",
];
/// Directories in which package managers put the files of other projects.
const GENERATED: &[&str] = &["target", "node_modules", "deps", "_build", ".venv"];
/// This demonstration builds the program for its own run, and installs nothing.
const DEMONSTRATION: &str = "examples/patroni/demo.py";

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

/// Returns whether a command builds the program with a profile other than `dist`. The command may
/// be written for a shell, or as a list of strings.
fn builds_slow_program(command: &str) -> bool {
    let words = command.split(|c: char| !c.is_alphanumeric() && !"-+.".contains(c));
    let words = words.filter(|word| !word.is_empty() && !word.starts_with('+')).collect::<Vec<_>>();
    let builds =
        words.windows(2).any(|pair| matches!(pair, ["cargo", "install" | "build" | "rustc"]));
    builds && !words.windows(2).any(|pair| pair == ["--profile", "dist"])
}

fn violations(source: &Source) -> Vec<Violation> {
    let mut found = Vec::new();
    for (number, line) in source.lines() {
        if line.split(['`', '#', ';', '&', '|']).any(builds_slow_program) {
            found.push(source.violation(
                number,
                "add --profile dist on this line, or use cargo run to try things out",
            ));
        }
        if line.contains("release/quorate") || line.contains("debug/quorate") {
            found.push(source.violation(number, "users should install target/dist/quorate"));
        }
    }
    found
}

#[test]
fn every_documented_installation_uses_the_dist_profile() {
    let files = PLACES.iter().flat_map(|place| text_files(&root().join(place)));
    let checked = files.filter(|source| source.file != Path::new(DEMONSTRATION));
    assert_none(checked.flat_map(|source| violations(&source)).collect());
}

/// `dist` inherits the package overrides of `release`, which take precedence over its own level.
#[test]
fn the_dist_profile_fully_optimises_every_crate() {
    let manifest = read("Cargo.toml");
    let overrides = |profile: &str| {
        let (_, rest) = manifest.split_once(&format!("[profile.{profile}.package]")).unwrap();
        let table = rest.lines().take_while(|line| !line.starts_with('['));
        table.filter_map(|line| line.split_once(" = ")).collect::<Vec<_>>()
    };
    let undone =
        overrides("release").into_iter().map(|(package, _)| (package, "{ opt-level = 3 }"));
    assert_eq!(overrides("dist"), undone.collect::<Vec<_>>());
    assert!(!manifest.contains("[profile.release.package."), "keep all overrides in one table");
}

#[test]
fn slow_installations_are_detected() {
    let count = |text| violations(&Source::new("page.md", text)).len();
    let slow = [
        "cargo install --locked --path .   # or with --profile dist",
        "RUN cargo +stable build --release",
        "Run `cargo install --path .`. Releases use `--profile dist`.",
        "run([\"cargo\", \"build\", \"--release\"])",
        "COPY target/release/quorate /quorate",
    ];
    for text in slow {
        assert_eq!(count(text), 1, "{text}");
    }
    for text in [
        "cargo install --profile=dist --path .",
        "cargo run --release -- dev",
        "target/release-files/quorate",
    ] {
        assert_eq!(count(text), 0, "{text}");
    }
}

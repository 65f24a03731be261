//! Checks that `quorate-gossip` has no I/O, clock or runtime, and that its CRDT does not depend on
//! the protocol.

use super::layers::{IO, code, dependencies};
use super::{Source, Violation, assert_none, read, sources};

fn violations(source: &Source) -> Vec<Violation> {
    let mut forbidden = [IO, &["std::io", "std::thread", "std::env", "async fn"]].concat();
    if source.file.starts_with("src/gossip/crdt") {
        // The replicated state must not depend on peers or on time.
        forbidden.extend(["crate::", "super::super::"]);
    } else {
        // The protocol picks peers with a seeded generator. Clippy forbids unseeded ones.
        forbidden.retain(|word| *word != "rand::");
    }
    let mut found = Vec::new();
    for (number, line) in code(source) {
        let used = forbidden.iter().filter(|word| line.contains(**word));
        found.extend(
            used.map(|word| source.violation(number, format!("this file may not use {word}"))),
        );
    }
    found
}

#[test]
fn the_gossip_crate_has_no_io_and_no_clock() {
    let files = sources("src/gossip");
    let library = files.iter().filter(|source| !source.file.starts_with("src/gossip/tests"));
    assert_none(library.flat_map(violations).collect());

    for (file, line) in [
        ("src/gossip/core.rs", "use std::time::Instant;"),
        ("src/gossip/crdt/map.rs", "use crate::contacts::Peer;"),
        ("src/gossip/crdt/map.rs", "use super::super::contacts::Peer;"),
    ] {
        assert!(!violations(&Source::new(file, line)).is_empty(), "{file}: {line} was not found");
    }
}

#[test]
fn the_gossip_crate_needs_no_tokio_and_only_the_api_of_our_crates() {
    let mut needed = dependencies(&read("Cargo.lock"), "quorate-gossip");
    needed.retain(|name| name.starts_with("quorate") || name == "tokio");
    assert_eq!(Vec::from_iter(needed), ["quorate-api"]);
}

//! Tests of the referee.

#[path = "../support/browser.rs"]
#[allow(dead_code, reason = "tests of the server use the rest")]
mod browser;

mod analysis;
mod campaigns;
mod checker;
mod comparison;
mod controls;
mod corpus;
mod faults;
mod filed;
mod holding;
mod logs;
mod namespaces;
mod nemesis;
mod notices;
mod opening;
mod others;
mod page;
mod porcupine;
mod processes;
mod report;
mod reproduced;
mod rivals;
mod runner;
mod sides;
mod synthetic;
mod teaching;
mod toys;
mod weaker;

/// Reports that a test cannot run here. It writes to standard error directly, because the harness
/// hides what a passing test prints.
fn skipped(why: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "skipped: {why}");
}

//! Prints the verdicts of a comparison, and turns them into an exit code. `quorate compare` and
//! `quorate check` both end this way.

use std::path::Path;

use quorate_referee::{
    CheckedRuns, FactKind, Findings, FinishedRun, Verdict, plural, terminal_table,
};

use crate::cli::Exit;

/// Minimum length of a stall that is reported in the terminal. A *stall* is a freeze of the
/// referee's own machine, which is not held against any system.
const STALL_SHOWN_MS: f64 = 250.0;
/// The number of columns if the output is not a terminal.
const DEFAULT_WIDTH: u16 = 100;

/// Prints the table and the path of the HTML report, and returns the exit code of the verdicts.
pub(super) fn print_report(checked: &CheckedRuns, page: &Path) -> Exit {
    println!("{}", terminal_table(checked, terminal_width()));
    for (run, findings) in checked.set.runs.iter().zip(&checked.findings) {
        print_caveats(run, findings);
    }

    let absolute_page = std::path::absolute(page).unwrap_or_else(|_| page.to_owned());
    println!("The full report, with the timeline and every guarantee and figure:");
    println!("{}", absolute_page.display());
    exit_code(checked)
}

/// Prints what the user should know before trusting the verdicts of a run.
fn print_caveats(run: &FinishedRun, findings: &Findings) {
    let system = &findings.system;
    for warning in run.facts_of(FactKind::Warning) {
        eprintln!("quorate: {system}: {warning}");
    }
    for reason in run.facts_of(FactKind::Unfinished) {
        eprintln!("quorate: {system}: the run could not be finished: {reason}");
    }

    let longest_ms = findings.stalls_ms.iter().map(|(from, to)| to - from).fold(0.0, f64::max);
    if longest_ms >= STALL_SHOWN_MS {
        eprintln!(
            "quorate: {system}: {} stalled {}, for up to {longest_ms:.0} ms; delays caused by a \
             stall do not count as violations",
            run.what_stalls(),
            plural(findings.stalls_ms.len(), "time")
        );
    }
}

fn exit_code(checked: &CheckedRuns) -> Exit {
    let no_run_finished = checked.set.runs.iter().all(|run| run.early_end().is_some());
    match checked.verdict() {
        // A violation counts even if the comparison could not be finished.
        Some(Verdict::Violated) => Exit::No,
        _ if checked.set.unfinished_reason().is_some() => Exit::NotDone,
        Some(Verdict::Holds) => Exit::Yes,
        Some(Verdict::Unknown) => Exit::Unknown,
        // There is no verdict if only systems such as etcd ran, and violated nothing.
        None if no_run_finished => Exit::Unknown,
        None => Exit::Yes,
    }
}

/// Returns the number of columns. The variable `COLUMNS` takes precedence over the terminal.
fn terminal_width() -> u16 {
    let configured = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    let measured = rustix::termios::tcgetwinsize(std::io::stdout()).ok().map(|size| size.ws_col);
    match configured.or(measured) {
        Some(0) | None => DEFAULT_WIDTH,
        Some(columns) => columns,
    }
}

//! Prints the verdicts of a comparison.

use std::path::Path;

use quorate_referee::{CheckedRuns, FactKind, FinishedRun, Verdict, plural, terminal_table};

use crate::cli::Exit;

/// Minimum length of a machine stall that is reported in the terminal.
const STALL_SHOWN_MS: f64 = 250.0;

/// Prints the table and the page's path, and returns the exit code of the verdicts.
pub(super) fn print_report(checked: &CheckedRuns, page: &Path) -> Exit {
    println!("{}", terminal_table(checked, width()));
    for (run, found) in checked.set.runs.iter().zip(&checked.findings) {
        for warning in run.facts_of(FactKind::Warning) {
            eprintln!("quorate: {}: {warning}", found.system);
        }
        for reason in run.facts_of(FactKind::Unfinished) {
            eprintln!("quorate: {}: the run could not be finished: {reason}", found.system);
        }
        let longest = found.stalls_ms.iter().map(|(from, to)| to - from).fold(0.0, f64::max);
        if longest >= STALL_SHOWN_MS {
            let stalls = format!(
                "{} stalled {}, for up to {longest:.0} ms",
                run.what_stalls(),
                plural(found.stalls_ms.len(), "time")
            );
            eprintln!(
                "quorate: {}: {stalls}; delays caused by a stall do not count as violations",
                found.system
            );
        }
    }
    println!("The full report, with the timeline and every guarantee and figure:");
    println!("{}", std::path::absolute(page).as_deref().unwrap_or(page).display());

    let is_unfinished = |run: &FinishedRun| run.early_end().is_some();
    match checked.verdict() {
        Some(Verdict::Violated) => Exit::No,
        _ if checked.set.unfinished_reason().is_some() => Exit::NotDone,
        // No system ran to its end, so nothing is known.
        None if checked.set.runs.iter().all(is_unfinished) => Exit::Unknown,
        Some(Verdict::Holds) | None => Exit::Yes,
        Some(Verdict::Unknown) => Exit::Unknown,
    }
}

/// Returns the width of the terminal, or a readable default if the output is not a terminal.
fn width() -> u16 {
    let asked = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    let terminal = || rustix::termios::tcgetwinsize(std::io::stdout()).ok().map(|size| size.ws_col);
    asked.or_else(terminal).filter(|columns| *columns > 0).unwrap_or(100)
}

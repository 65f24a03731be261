//! Reports a comparison as a terminal table, as `report.json`, and as a self-contained HTML page.
//!
//! [`check_runs`] analyses all runs once, and the three outputs are made from its results.
//!
//! The results:
//! - `findings`: the verdicts and measurements of one run
//! - `diagnosis`, `evidence`: what went wrong, and the checks that identify a specific cause
//! - `counterexample`: the few requests that show it
//!
//! The texts and figures that the outputs share:
//! - `opening`, `behaviour`: the summary of the faults, and of what clients noticed
//! - `prose`, `about`: each system's verdict as text, and a description of the system
//! - `overview`: the table that compares the systems, in which `growth` marks the harms that last
//! - `figures`, `impact`: further figures, for the whole run and for each region or side
//!
//! The outputs:
//! - `table`: the terminal output
//! - `json`: `report.json`, for scripts
//! - `page`: `index.html`, in which the scripts in `assets/` draw the embedded data
//!
//! The page's data:
//! - `name_choice`, `name_rows`: the names to show, and who owned each of them
//! - `group_rows`: the size of each group
//! - `stretches`: the bars that both kinds of row make from a node's views
//! - `series`: leaders, outages, latency and divergence over time
//! - `anomalies`: the list of violations
//! - `arrays`: the compact JSON form of small records

pub mod about;
mod anomalies;
mod arrays;
mod behaviour;
mod counterexample;
mod diagnosis;
mod evidence;
mod figures;
mod findings;
mod group_rows;
mod growth;
mod impact;
mod json;
mod name_choice;
mod name_rows;
mod opening;
mod overview;
mod page;
mod prose;
mod series;
mod stretches;
mod table;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rayon::prelude::*;

pub use self::findings::{Findings, analyse};
use crate::guarantees::Verdict;
use crate::shared::finished::{FinishedRun, RunSet};

/// The runs of a comparison, with their verdicts.
pub struct CheckedRuns {
    pub set: RunSet,
    /// Findings of each run, in the same order.
    pub findings: Vec<Findings>,
}

/// Analyses all runs, on all threads of the current rayon pool.
pub fn check_runs(set: RunSet) -> CheckedRuns {
    let findings = set.runs.par_iter().map(analyse).collect();
    CheckedRuns { set, findings }
}

impl CheckedRuns {
    /// Returns `Violated` if any system has violated a claim. Otherwise returns the worst verdict
    /// among the systems that decide, or `None` if none of them ran. The verdict of an unfinished
    /// comparison is at best unknown.
    pub fn verdict(&self) -> Option<Verdict> {
        let counts = |found: &&Findings| found.decides || found.verdict == Verdict::Violated;
        let worst = self.findings.iter().filter(counts).map(|found| found.verdict).max();
        if self.set.unfinished_reason().is_some() {
            return worst.max(Some(Verdict::Unknown));
        }
        worst
    }

    /// Pairs each run with its findings.
    fn runs(&self) -> impl Iterator<Item = (&FinishedRun, &Findings)> {
        self.set.runs.iter().zip(&self.findings)
    }
}

/// Writes `index.html` and `report.json` into a directory, and returns the path of the page.
pub fn write_report(checked: &CheckedRuns, out_dir: &Path) -> io::Result<PathBuf> {
    replace_file(&out_dir.join("report.json"), json::text(checked)?)?;
    let index = out_dir.join("index.html");
    replace_file(&index, page::html(checked)?)?;
    Ok(index)
}

/// Writes a file without following a link, because somebody else may have sent the directory.
fn replace_file(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => result?,
    }
    File::create_new(path)?.write_all(content.as_ref())
}

/// Returns the report for a terminal of `width` columns: what went wrong, a summary, and what an
/// application would have noticed.
pub fn terminal_table(checked: &CheckedRuns, width: u16) -> String {
    table::text(checked, width)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_overwrites_nothing_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let [link, victim] = ["index.html", "victim"].map(|name| dir.path().join(name));
        std::os::unix::fs::symlink(&victim, &link).unwrap();
        replace_file(&link, "page").unwrap();
        assert!(link.exists() && !victim.exists());
    }
}

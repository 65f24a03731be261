//! Shows a comparison: a table in the terminal, `report.json`, and one page that opens offline.
//!
//! - [`judge`] analyses all runs once, and `findings` has the results of one
//! - `diagnosis`, `counterexample`: what went wrong, and the few requests that show it
//! - `opening`, `prose`, `figures`: the run in a few words, each system's verdict in words, and
//!   every figure with its rule
//! - `table`: the terminal's part
//! - `json`: `report.json`, for scripts
//! - `page`: `index.html` and its data, with `rows` (who owned a name, who was in a group) and
//!   `anomalies`

pub mod about;
mod anomalies;
mod counterexample;
mod diagnosis;
mod figures;
mod findings;
mod json;
mod opening;
mod page;
mod prose;
mod rows;
mod table;

use std::io;
use std::path::{Path, PathBuf};

use rayon::prelude::*;

pub use self::findings::{Findings, analyse};
use crate::promises::Verdict;
use crate::run::finished::RunSet;

/// The runs of a comparison, with their verdicts.
pub struct JudgedRuns {
    pub set: RunSet,
    /// Findings of each run, in the same order.
    pub findings: Vec<Findings>,
}

/// Analyses all runs, on all threads of the current rayon pool.
pub fn judge(set: RunSet) -> JudgedRuns {
    let findings = set.runs.par_iter().map(analyse).collect();
    JudgedRuns { set, findings }
}

impl JudgedRuns {
    /// Returns the worst verdict of the systems that decide. None: no such system ran.
    pub fn verdict(&self) -> Option<Verdict> {
        self.findings.iter().filter(|found| found.decides).map(|found| found.verdict).max()
    }
}

/// Writes `index.html` and `report.json` into a directory, and returns the path of the page.
pub fn write_report(judged: &JudgedRuns, out_dir: &Path) -> io::Result<PathBuf> {
    std::fs::write(out_dir.join("report.json"), json::text(judged)?)?;
    let index = out_dir.join("index.html");
    std::fs::write(&index, page::html(judged)?)?;
    Ok(index)
}

/// Returns the report for a terminal of `width` columns: what went wrong, the run in a few words,
/// and its first figures.
pub fn terminal_table(judged: &JudgedRuns, width: u16) -> String {
    table::text(judged, width)
}

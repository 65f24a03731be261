//! Reports a comparison as a terminal table, as `report.json`, and as a self-contained HTML page.
//!
//! - [`check_runs`] analyses all runs once, and `findings` holds the results of one run
//! - `diagnosis`, `counterexample`: what went wrong, and the few requests that show it
//! - `opening`, `prose`: the summary, and each system's verdict as text
//! - `overview`: the table of the first screen, in which `growth` marks the harms that last
//! - `impact`, `figures`: further figures, for each region or side and for the whole run
//! - `table`: the terminal output
//! - `json`: `report.json`, for scripts
//! - `page`: `index.html` and its data, with `rows` (who owned a name, who was in a group) and
//!   `anomalies`

pub mod about;
mod anomalies;
mod counterexample;
mod diagnosis;
mod figures;
mod findings;
mod growth;
mod impact;
mod json;
mod opening;
mod overview;
mod page;
mod prose;
mod rows;
mod table;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rayon::prelude::*;

pub use self::findings::{Findings, analyse};
use crate::guarantees::Verdict;
use crate::shared::finished::RunSet;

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
    /// Returns the worst verdict among the systems that affect the exit code, or `None` if none of
    /// them ran.
    pub fn verdict(&self) -> Option<Verdict> {
        let verdicts =
            self.findings.iter().filter(|found| found.decides).map(|found| found.verdict);
        let at_best = self.set.unfinished_reason().map(|_| Verdict::Unknown);
        verdicts.chain(at_best).max()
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

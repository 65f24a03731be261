//! `quorate check`: checks recorded histories, without running any system. The arguments select one
//! of three tasks:
//!
//! - [`recheck_run`]: check every guarantee of a saved comparison again, and rewrite its report.
//! - [`check_files`]: check whether each history file is linearizable.
//! - [`check_against_list`]: check files whose verdicts are known, which tests the checker itself.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_input::number;
use quorate_referee::{
    CheckOptions, CheckResult, CheckedHistory, ComparedResult, Findings, HistoryModel,
    InitialValue, ResultCount, ResultKind, check_file, check_runs, compare_results, read_expected,
    read_runs, write_report,
};
use rayon::prelude::*;

use super::verdicts::print_report;
use crate::cli::{Exit, usage};

/// Rechecks a saved run, or checks whether histories are linearizable.
///
/// Given the directory of a comparison, or of one system in it, this command checks every guarantee
/// against the saved histories, prints the table and rewrites the HTML report. The exit codes are
/// the same as for compare.
///
/// Given files, it prints one line per file: the file name, a tab, and linearizable,
/// not-linearizable or unknown.
///
/// It reads Quorate's ndjson and Jepsen's history.edn, history.txt and jepsen.log, and detects the
/// format from the contents. Exit codes: 0 all are linearizable (with --expect: all are as
/// expected), 1 at least one is not, 2 unknown, 3 a file could not be read.
#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    /// The model to check against, if it cannot be inferred from the file: names, groups, register,
    /// cas-register, multi-register, kv, mutex
    #[arg(long, value_parser = |text: &str| text.parse::<HistoryModel>())]
    model: Option<HistoryModel>,
    /// Check only the operations on this name, group or key
    #[arg(long, value_name = "KEY", conflicts_with = "expect")]
    key: Option<String>,
    /// The initial value of registers, in the history's notation [default: nil or 0]
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    initial: Option<InitialValue>,
    /// Give up on a file after this many seconds; its verdict is then unknown
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_seconds)]
    budget: Duration,
    /// Number of threads [default: one for each processor]
    #[arg(long, value_name = "N", value_parser = number::<u16>(1..=u64::MAX))]
    jobs: Option<u16>,
    /// Write the HTML report and report.json to this directory [default: the run's directory]
    #[arg(long, value_name = "DIR", conflicts_with_all = ["expect", "model", "key"])]
    out: Option<PathBuf>,
    /// Explain on standard error why a history is not linearizable, or give the result for each
    /// guarantee of a run
    #[arg(long)]
    explain: bool,
    /// Compare with a list of expected verdicts (tab-separated columns: name, expected and
    /// optionally model), and print how many are right, wrong and unknown
    #[arg(long, value_name = "VERDICTS.TSV", requires = "paths")]
    expect: Option<PathBuf>,
    /// The directory of a run, or history files; with --expect, the directory that contains the
    /// listed files
    #[arg(value_name = "RUN|FILE", required = true)]
    paths: Vec<PathBuf>,
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "expected a number of seconds".to_owned())?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

pub(super) fn run(args: &CheckArgs) -> Exit {
    // The checker uses the rayon pool in which it is called. Zero means one thread per processor.
    let threads = args.jobs.map_or(0, usize::from);
    match rayon::ThreadPoolBuilder::new().num_threads(threads).build() {
        Ok(pool) => pool.install(|| run_task(args)),
        Err(error) => fail(format!("cannot start the checker's threads: {error}")),
    }
}

/// Runs the task that the arguments select, and rejects flags that belong to another task.
fn run_task(args: &CheckArgs) -> Exit {
    let options = CheckOptions {
        model: args.model,
        key: args.key.clone(),
        initial: args.initial.clone(),
        budget: args.budget,
    };

    if let Some(list) = &args.expect {
        let [dir] = args.paths.as_slice() else {
            return usage("--expect takes one directory");
        };
        return check_against_list(list, dir, &options, args.explain);
    }

    if let [dir] = args.paths.as_slice()
        && dir.is_dir()
    {
        if args.model.is_some() || args.key.is_some() || args.initial.is_some() {
            return usage(&format!(
                "--model, --key and --initial are for files, such as Jepsen's history.edn or {}",
                dir.join("SYSTEM/history.ndjson").display()
            ));
        }
        let out = args.out.as_deref().unwrap_or(dir);
        return recheck_run(dir, out, args.explain);
    }

    if args.paths.iter().any(|path| path.is_dir()) {
        return usage("pass either the directory of one run, or history files");
    }
    if args.out.is_some() {
        return usage(
            "--out requires the directory of a run: checking a file does not produce a page",
        );
    }
    check_files(&args.paths, &options, args.explain)
}

/// Checks the comparison that is saved in `dir`, and writes its report to `out`.
fn recheck_run(dir: &Path, out: &Path, explain: bool) -> Exit {
    let checked = match read_runs(dir) {
        Ok(runs) => check_runs(runs),
        Err(error) => return fail(error),
    };
    if explain {
        for findings in &checked.findings {
            print_guarantees(findings);
        }
    }

    let written = std::fs::create_dir_all(out).and_then(|()| write_report(&checked, out));
    match written {
        Ok(page) => print_report(&checked, &page),
        Err(error) => fail(format!(
            "cannot write the page to {}: {error}. Choose another directory with --out",
            out.display()
        )),
    }
}

/// Prints a system's verdict on each guarantee, with evidence if the system claims the guarantee.
fn print_guarantees(findings: &Findings) {
    let system = &findings.system;
    for guarantee in &findings.guarantees {
        let verdict = guarantee.verdict.as_str();
        let remark = if guarantee.guaranteed { "" } else { ", not claimed" };
        eprintln!("{system}: {}: {verdict}{remark}: {}", guarantee.id, guarantee.detail);
        if guarantee.guaranteed {
            for line in guarantee.evidence() {
                eprintln!("  {line}");
            }
        }
    }
}

/// Prints a verdict for each file, and returns the most severe exit code.
fn check_files(paths: &[PathBuf], options: &CheckOptions, explain: bool) -> Exit {
    let mut worst = Exit::Yes;
    // Files are checked sequentially, because each check already uses all threads.
    for path in paths {
        let exit = check_one_file(path, options, explain);
        if severity(exit) > severity(worst) {
            worst = exit;
        }
    }
    worst
}

fn check_one_file(path: &Path, options: &CheckOptions, explain: bool) -> Exit {
    let CheckedHistory { result, note } = match check_file(path, options) {
        Ok(checked) => checked,
        Err(error) => return fail(error),
    };

    let file = path.display().to_string();
    println!("{file}\t{}", ResultKind::of(&result));
    print_reason(&file, &result, explain);
    if let Some(note) = note {
        eprintln!("{file}: {note}");
    }

    match result {
        CheckResult::Linearizable => Exit::Yes,
        CheckResult::NotLinearizable(_) => Exit::No,
        CheckResult::Unknown(_) => Exit::Unknown,
    }
}

/// Ranks exit codes. An unreadable file is the most severe, followed by a violation and then an
/// unknown result.
fn severity(exit: Exit) -> u8 {
    match exit {
        Exit::Yes => 0,
        Exit::Unknown => 1,
        Exit::No => 2,
        _ => 3,
    }
}

/// Checks the files in `dir` for which `list` has an expected verdict. Prints the unexpected
/// verdicts, and the totals.
fn check_against_list(list: &Path, dir: &Path, options: &CheckOptions, explain: bool) -> Exit {
    let expectations = match read_expected(list) {
        Ok(expectations) => expectations,
        Err(error) => return fail(error),
    };
    let results: Vec<ComparedResult> =
        expectations.par_iter().map(|expected| compare_results(expected, dir, options)).collect();

    let mut tally = ResultCount::default();
    for compared in &results {
        tally.count(compared);
        match &compared.found {
            Err(error) => eprintln!("quorate: {error}"),
            Ok(result) => {
                let found = ResultKind::of(result);
                if found != compared.expected {
                    println!("{}\t{found}\texpected {}", compared.file, compared.expected);
                }
                print_reason(&compared.file, result, explain);
            }
        }
    }
    println!("right {}\twrong {}\tunknown {}", tally.right, tally.wrong, tally.unknown);

    // An empty list has checked nothing, so it does not count as a success.
    if tally.failed > 0 {
        Exit::NotDone
    } else if tally.wrong > 0 {
        Exit::No
    } else if tally.unknown > 0 || tally.right == 0 {
        Exit::Unknown
    } else {
        Exit::Yes
    }
}

/// Prints why a result is unknown or, with `--explain`, why a history is not linearizable.
fn print_reason(file: &str, result: &CheckResult, explain: bool) {
    match result {
        CheckResult::NotLinearizable(violation) if explain => eprintln!("{file}: {violation}"),
        CheckResult::Linearizable | CheckResult::NotLinearizable(_) => {}
        CheckResult::Unknown(reason) => eprintln!("{file}: {reason}"),
    }
}

/// Prints an error that prevented a check, and returns its exit code.
fn fail(error: impl Display) -> Exit {
    eprintln!("quorate: {error}");
    Exit::NotDone
}

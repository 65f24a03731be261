//! `quorate check`: rechecks a saved run, or checks whether histories are linearizable.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_referee::{
    CheckError, CheckOptions, CheckResult, CheckedHistory, ComparedResult, HistoryModel,
    InitialValue, ResultCount, ResultKind, check_file, check_runs, compare_results, read_expected,
    read_runs, write_report,
};
use quorate_server::number;
use rayon::prelude::*;

use super::verdicts::print_report;
use crate::cli::Exit;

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
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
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

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "expected a number of seconds".to_owned())?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

pub(super) fn run(args: &CheckArgs) -> Exit {
    let options = CheckOptions {
        model: args.model,
        key: args.key.clone(),
        initial: args.initial.clone(),
        budget: args.budget,
    };
    let pool =
        match rayon::ThreadPoolBuilder::new().num_threads(args.jobs.map_or(0, usize::from)).build()
        {
            Ok(pool) => pool,
            Err(error) => {
                eprintln!("quorate: cannot start the checker's threads: {error}");
                return Exit::NotDone;
            }
        };
    pool.install(|| match &args.expect {
        Some(list) => {
            let [dir] = &args.paths[..] else {
                return crate::cli::usage("--expect takes one directory");
            };
            expect(list, dir, &options, args.explain)
        }
        None => match &args.paths[..] {
            [dir]
                if dir.is_dir()
                    && (args.model.is_some() || args.key.is_some() || args.initial.is_some()) =>
            {
                crate::cli::usage(&format!(
                    "--model, --key and --initial are for files, such as Jepsen's history.edn or \
                     {}",
                    dir.join("SYSTEM/history.ndjson").display()
                ))
            }
            [dir] if dir.is_dir() => recheck(dir, args.out.as_deref().unwrap_or(dir), args.explain),
            paths if paths.iter().any(|path| path.is_dir()) => {
                crate::cli::usage("pass either the directory of one run, or history files")
            }
            _ if args.out.is_some() => crate::cli::usage(
                "--out requires the directory of a run: checking a file does not produce a page",
            ),
            paths => files(paths, &options, args.explain),
        },
    })
}

fn recheck(dir: &Path, out: &Path, explain: bool) -> Exit {
    let checked = match read_runs(dir) {
        Ok(runs) => check_runs(runs),
        Err(error) => {
            eprintln!("quorate: {error}");
            return Exit::NotDone;
        }
    };
    if explain {
        for found in &checked.findings {
            for guarantee in &found.guarantees {
                let verdict = guarantee.verdict.as_str();
                let not = if guarantee.guaranteed { "" } else { ", not claimed" };
                eprintln!(
                    "{}: {}: {verdict}{not}: {}",
                    found.system, guarantee.id, guarantee.detail
                );
                if guarantee.guaranteed {
                    guarantee.evidence().iter().for_each(|line| eprintln!("  {line}"));
                }
            }
        }
    }
    match std::fs::create_dir_all(out).and_then(|()| write_report(&checked, out)) {
        Ok(page) => print_report(&checked, &page),
        Err(error) => {
            eprintln!(
                "quorate: cannot write the page to {}: {error}. Choose another directory with \
                 --out",
                out.display()
            );
            Exit::NotDone
        }
    }
}

fn files(paths: &[PathBuf], options: &CheckOptions, explain: bool) -> Exit {
    let mut worst = Exit::Yes;
    // Files are checked sequentially, because each check already uses all threads.
    for path in paths {
        let code = match check_file(path, options) {
            Ok(CheckedHistory { result: verdict, note }) => {
                println!("{}\t{}", path.display(), ResultKind::of(&verdict));
                print_reason(&path.display().to_string(), &verdict, explain);
                if let Some(note) = note {
                    eprintln!("{}: {note}", path.display());
                }
                match verdict {
                    CheckResult::Linearizable => Exit::Yes,
                    CheckResult::NotLinearizable(_) => Exit::No,
                    CheckResult::Unknown(_) => Exit::Unknown,
                }
            }
            Err(error) => {
                print_error(&error);
                Exit::NotDone
            }
        };
        if severity(code) > severity(worst) {
            worst = code;
        }
    }
    worst
}

/// Ranks exit codes. An unreadable file is the most severe, followed by a violation and then an
/// unknown result.
fn severity(code: Exit) -> u8 {
    match code {
        Exit::Yes => 0,
        Exit::Unknown => 1,
        Exit::No => 2,
        _ => 3,
    }
}

fn expect(
    list: &std::path::Path,
    dir: &std::path::Path,
    options: &CheckOptions,
    explain: bool,
) -> Exit {
    let expected = match read_expected(list) {
        Ok(expected) => expected,
        Err(error) => {
            print_error(&error);
            return Exit::NotDone;
        }
    };
    let compared: Vec<ComparedResult> =
        expected.par_iter().map(|expected| compare_results(expected, dir, options)).collect();
    let mut tally = ResultCount::default();
    for compared in &compared {
        tally.count(compared);
        match &compared.found {
            Err(error) => print_error(error),
            Ok(verdict) => {
                let found = ResultKind::of(verdict);
                if found != compared.expected {
                    println!("{}\t{found}\texpected {}", compared.file, compared.expected);
                }
                print_reason(&compared.file, verdict, explain);
            }
        }
    }
    println!("right {}\twrong {}\tunknown {}", tally.right, tally.wrong, tally.unknown);
    match tally {
        ResultCount { failed: 1.., .. } => Exit::NotDone,
        ResultCount { wrong: 1.., .. } => Exit::No,
        ResultCount { unknown: 1.., .. } | ResultCount { right: 0, .. } => Exit::Unknown,
        ResultCount { .. } => Exit::Yes,
    }
}

fn print_reason(file: &str, verdict: &CheckResult, explain: bool) {
    match verdict {
        CheckResult::NotLinearizable(violation) if explain => eprintln!("{file}: {violation}"),
        CheckResult::Linearizable | CheckResult::NotLinearizable(_) => {}
        CheckResult::Unknown(reason) => eprintln!("{file}: {reason}"),
    }
}

fn print_error(error: &CheckError) {
    eprintln!("quorate: {error}");
}

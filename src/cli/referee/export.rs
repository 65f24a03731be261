//! `quorate export`: writes a history in the formats of other checkers.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_referee::{History, export, read_history};

use crate::cli::Exit;

/// The characters that are escaped in a file's name.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

#[derive(Args, Clone, Debug)]
pub struct ExportArgs {
    /// A run's history.ndjson
    #[arg(value_name = "HISTORY")]
    history: PathBuf,
    /// The directory to write to, one file per name; created if missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// edn for Jepsen and Knossos, log for porcupine
    #[arg(long, value_enum, default_value_t = ExportFormat::Edn)]
    form: ExportFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ExportFormat {
    Edn,
    Log,
}

/// Writes a file for each name, and prints their number.
pub(super) fn run(args: &ExportArgs) -> anyhow::Result<Exit> {
    let shown = args.history.display();
    let text = fs::read_to_string(&args.history).with_context(|| format!("cannot read {shown}"))?;
    let recorded =
        read_history(&text, None).with_context(|| format!("{shown} is not a history of names"))?;
    let (registers, noun) = match recorded {
        History::Own { names, registers, .. } => (
            export::all_registers(&names, &registers),
            if registers.is_empty() { "name" } else { "key" },
        ),
        History::Incomplete(error) => bail!("{shown}: {error}"),
        History::Jepsen(_) => bail!("{shown} is not a history of names"),
    };
    fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create {}", args.out.display()))?;
    for (name, calls) in &registers {
        let (text, ending) = match args.form {
            ExportFormat::Edn => (export::edn(calls), "edn"),
            ExportFormat::Log => (export::log(calls), "log"),
        };
        let path = args.out.join(format!("{}.{ending}", utf8_percent_encode(name, ESCAPED)));
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    println!("{} in {}", quorate_referee::plural(registers.len(), noun), args.out.display());
    Ok(Exit::Yes)
}

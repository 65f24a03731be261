//! `quorate export`: writes a history in the formats of other checkers, so that they can confirm
//! the referee's verdict on linearizability.
//!
//! Those checkers know registers instead of names, so each name is exported as a register, in a
//! file of its own. The keys of a Maelstrom node's history are registers already.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_input::Text;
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
    let shown_path = args.history.display();
    let text = Text::read(&args.history)
        .and_then(Text::strict)
        .with_context(|| format!("cannot read {shown_path}"))?;
    let history = read_history(&text, None)
        .with_context(|| format!("{shown_path} is not a history of names"))?;
    let (name_calls, key_calls) = match history {
        History::Own { names, registers, .. } => (names, registers),
        History::Incomplete(error) => bail!("{shown_path}: {error}"),
        History::Jepsen(_) => bail!("{shown_path} is not a history of names"),
    };
    let registers = export::all_registers(&name_calls, &key_calls);

    fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create {}", args.out.display()))?;
    for (name, calls) in &registers {
        let (contents, extension) = match args.form {
            ExportFormat::Edn => (export::edn(calls), "edn"),
            ExportFormat::Log => (export::log(calls), "log"),
        };
        // A name may contain a slash.
        let stem = utf8_percent_encode(name, ESCAPED);
        let path = args.out.join(format!("{stem}.{extension}"));
        fs::write(&path, contents).with_context(|| format!("cannot write {}", path.display()))?;
    }

    let noun = if key_calls.is_empty() { "name" } else { "key" };
    println!("{} in {}", quorate_referee::plural(registers.len(), noun), args.out.display());
    Ok(Exit::Yes)
}

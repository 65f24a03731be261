//! `quorate completions`: prints a shell completion script for commands, flags and values.

use clap::builder::PossibleValuesParser;
use clap::{Arg, Args, Command, ValueHint};
use clap_complete::Shell;
use quorate_api::Mode;

use crate::cli::Exit;

#[derive(Args, Debug)]
pub(crate) struct CompletionsArgs {
    /// The shell; save the output where it looks for completions
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs, command: Command) -> Exit {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut with_hints(command), "quorate", &mut script);
    println!("{}", String::from_utf8_lossy(&script).trim_end());
    Exit::Yes
}

/// Describes the values of flags that have their own parsers, for which a shell would otherwise
/// offer file names. The result is not used for parsing, so a list need not be exhaustive.
fn with_hints(command: Command) -> Command {
    command.mut_args(with_hint).mut_subcommands(with_hints)
}

fn with_hint(arg: Arg) -> Arg {
    let is_described =
        arg.get_value_hint() != ValueHint::Unknown || !arg.get_possible_values().is_empty();
    if is_described || !arg.get_action().takes_values() {
        return arg;
    }

    match arg.get_long() {
        // Positional arguments and commands keep the completion of file names.
        None | Some("check-command") => arg,
        Some(flag) => match values_of(flag) {
            Some(values) => arg.value_parser(PossibleValuesParser::new(values)),
            None => arg.value_hint(ValueHint::Other),
        },
    }
}

/// Returns the values to offer for a flag, if it has a list of them.
fn values_of(flag: &str) -> Option<Vec<&'static str>> {
    #[cfg(feature = "referee")]
    if let Some(values) = crate::cli::referee::values_of(flag) {
        return Some(values);
    }
    match flag {
        "mode" | "service-mode" => Some(vec![Mode::Cp.as_str(), Mode::Ap.as_str()]),
        _ => None,
    }
}

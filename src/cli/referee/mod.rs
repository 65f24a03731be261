//! The commands of the referee, which injects faults into a system, records the history of its
//! requests, and checks that history against the system's guarantees.
//!
//! - [`compare_args`]: the flags of `quorate compare`
//! - [`compare`]: runs several systems through the same faults
//! - [`plan`]: chooses those faults, and the request rate
//! - [`execution`]: runs and checks a comparison, unless a signal interrupts it
//! - [`progress`]: the progress bar of a comparison
//! - [`verdicts`]: prints the result of a comparison
//! - [`check`]: checks a saved run or history
//! - [`export`]: writes a history for other checkers
//! - [`clean`]: removes the data of a comparison that was killed

mod check;
mod clean;
mod compare;
mod compare_args;
mod execution;
mod export;
mod plan;
mod progress;
mod verdicts;

use clap::Subcommand;
use quorate_referee::{FaultKind, HistoryModel, system_names};

use self::compare_args::{CompareArgs, Net};
use super::Exit;

#[derive(Subcommand)]
pub enum RefereeCommand {
    /// Runs several systems through the same partitions, and reports which guarantees held
    Compare(CompareArgs),
    /// Rechecks a saved run, or checks whether histories are linearizable
    Check(check::CheckArgs),
    /// Exports a recorded history for Knossos or porcupine to check
    Export(export::ExportArgs),
    /// Removes the data left behind by a comparison that was killed
    Clean(clean::CleanArgs),
}

pub fn run(command: RefereeCommand) -> anyhow::Result<Exit> {
    match command {
        RefereeCommand::Check(args) => Ok(check::run(&args)),
        RefereeCommand::Export(args) => export::run(&args),
        RefereeCommand::Clean(args) => Ok(clean::run(&args)),
        RefereeCommand::Compare(args) => compare::run(args),
    }
}

/// Returns the shell completions for a flag of these commands.
pub fn values_of(flag: &str) -> Option<Vec<&'static str>> {
    match flag {
        "systems" => Some(system_names().collect()),
        "faults" => {
            let mut choices = FaultKind::ALL.map(FaultKind::as_str).to_vec();
            choices.extend(["stress", "none"]);
            Some(choices)
        }
        "net" => Some(vec![Net::Loopback.as_str(), Net::Netns.as_str()]),
        "model" => Some(HistoryModel::ALL.map(HistoryModel::as_str).to_vec()),
        _ => None,
    }
}

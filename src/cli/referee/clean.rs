//! `quorate clean`: removes the data left behind by a comparison that was killed.

use std::path::PathBuf;

use quorate_referee::{CleanError, leftovers};

use crate::cli::Exit;

/// Removes the server data left behind by a comparison that was killed, but keeps histories,
/// reports and logs
#[derive(clap::Args, Clone, Debug)]
pub struct CleanArgs {
    /// The directory of the run (its --out)
    #[arg(value_name = "RUN")]
    run: PathBuf,
}

/// Removes the data, and prints the path of each removed directory.
pub(super) fn run(args: &CleanArgs) -> Exit {
    match leftovers::clean(&args.run) {
        Ok(removed) => {
            for path in removed {
                println!("{}", path.display());
            }
            Exit::Yes
        }
        Err(error @ CleanError::NoRun { .. }) => crate::cli::usage(&error.to_string()),
        Err(error @ CleanError::UnderWay { .. }) => {
            eprintln!("quorate: {error}");
            Exit::No
        }
        Err(error @ CleanError::Io { .. }) => {
            eprintln!("quorate: {error}");
            Exit::NotDone
        }
    }
}

//! Runs a prepared comparison and checks its histories, while showing progress and watching for
//! Ctrl-C.
//!
//! An interrupted run must first stop the servers that it has started, so the referee gets the
//! signal through a channel, and returns when it has cleaned up. An interrupted check has nothing
//! to clean up, and is abandoned.

use quorate_referee::{CheckedRuns, CompareError, Comparison, RunnerError, check_runs, compare};
use tokio::sync::watch;

use super::progress::Progress;
use crate::cli::os_signals::stop_signal;

/// Runs and checks the comparison, with a progress bar. Returns `None` if a signal interrupted it.
pub(super) fn run_with_progress(comparison: Comparison) -> anyhow::Result<Option<CheckedRuns>> {
    let out = comparison.out.clone();
    let progress = Progress::new(comparison.entrants.len(), comparison.plan.length_ms);
    let runtime = crate::cli::runtime()?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = run_and_check(comparison, &progress) => result,
            never = progress.advance_forever() => match never {},
        }
    });

    // Dropping the runtime would wait for a check that was interrupted.
    runtime.shutdown_background();
    progress.finish();

    match result {
        Ok(checked) => Ok(Some(checked)),
        Err(CompareError::Runner(RunnerError::Interrupted)) => Ok(None),
        Err(error) => anyhow::bail!(
            "{error}\nThe referee could not finish, so there is no verdict. The logs are in {}",
            out.display()
        ),
    }
}

async fn run_and_check(
    comparison: Comparison,
    progress: &Progress,
) -> Result<CheckedRuns, CompareError> {
    let mut stop = watch_for_stop_signal();
    let on_phase = |system: &str, phase| progress.on_phase(system, phase);
    let runs = compare(comparison, stop.clone(), &on_phase).await?;

    // The check cannot be cancelled, so it runs on a thread that a signal can leave behind.
    progress.show("all: checking".to_owned());
    tokio::select! {
        checked = tokio::task::spawn_blocking(|| check_runs(runs)) => {
            checked.map_err(CompareError::Died)
        }
        _ = stop.wait_for(|stop| *stop) => Err(CompareError::Runner(RunnerError::Interrupted)),
    }
}

/// Returns a channel whose value becomes true on SIGINT or SIGTERM.
fn watch_for_stop_signal() -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        stop_signal().await;
        let _ = sender.send(true);
        // Keep the channel open for as long as anybody listens.
        sender.closed().await;
    });
    receiver
}

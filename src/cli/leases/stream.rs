//! The parts that the commands which print an endless stream, `watch` and `inbox`, have in common.
//!
//! Such a command is meant to outlast an outage. Where other commands fail, it prints a note and
//! keeps trying.

use std::time::Duration;

use quorate_client::{Cause, Client, Error};
use tokio::time::sleep;

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, UsageError};
use crate::cli::entries::hold::reporting_client;
use crate::cli::os_signals::stop_signal;

/// The pause before the default mode is requested again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Runs a command that prints a stream, until `print` returns or until SIGINT or SIGTERM.
///
/// `open` checks the arguments for the client's mode and returns the stream. It is called several
/// times, so it must not send a request.
pub(crate) fn run_stream<T>(
    connect: &Connect,
    open: impl Fn(&Client) -> Result<T, UsageError>,
    print: impl AsyncFnOnce(T) -> Exit,
) -> anyhow::Result<Exit> {
    let result = crate::cli::runtime()?.block_on(async {
        tokio::select! {
            result = open_and_print(connect, open, print) => result,
            () = stop_signal() => Ok(Exit::Yes),
        }
    });
    Ok(result.unwrap_or_else(UsageError::report))
}

async fn open_and_print<T>(
    connect: &Connect,
    open: impl Fn(&Client) -> Result<T, UsageError>,
    print: impl AsyncFnOnce(T) -> Exit,
) -> Result<Exit, UsageError> {
    let client = reporting_client(connect)?;
    connect::check_usage(&client, &open)?;

    let client = match wait_for_mode(connect, &client).await {
        Ok(client) => client,
        Err(error) => return Ok(connect::report(&error)),
    };

    let stream = open(&client)?;
    Ok(print(stream).await)
}

/// Resolves the mode as [`Connect::resolve_mode`] does, but waits through an outage.
async fn wait_for_mode(connect: &Connect, client: &Client) -> Result<Client, Error> {
    let mut is_reported = false;
    loop {
        let error = match connect.resolve_mode(client).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        let causes = match &error {
            Error::NoResponse(causes) if error.is_transient() => causes,
            _ => return Err(error),
        };

        if !is_reported {
            eprintln!("{}", describe_interruption(causes.first()));
            is_reported = true;
        }
        sleep(RETRY_PAUSE).await;
    }
}

pub(crate) fn describe_interruption(cause: &Cause) -> String {
    format!("note: the stream is interrupted; trying each server in turn: {cause}")
}

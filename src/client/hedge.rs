//! Hedged requests (Dean and Barroso, "The Tail at Scale", 2013; protocol H10).
//!
//! A client cannot tell a slow server from a dead one. If it cancelled each slow attempt, it might
//! never get a response on a slow network. A *hedged* request therefore leaves a slow attempt
//! running while it asks the next server, and takes the first success.
//!
//! For example, a read has 2 s. Server 1 has not responded after 1 s, so the read also goes to
//! server 2. Server 1 responds after 1.2 s, which ends the request and cancels the second attempt.
//!
//! Every attempt times out at the deadline of the whole request. A request fails only after all of
//! its attempts have ended, because any of them could still succeed or turn out to be "unknown".

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use crate::client::{Client, final_error};
use crate::error::{CallError, Cause, CommandError, Error};
use crate::transport::call::Call;
use crate::transport::failover::{Attempt, Attempts, ServerPosition};
use crate::transport::options::CallOptions;
use crate::transport::server_client::ServerClient;

impl Client {
    /// Sends a hedged request, which takes at most `time_limit`. The next server is asked after
    /// half of the remaining time, but after `delay_max` at the latest.
    ///
    /// The request must be safe to apply several times, even after this function has returned.
    pub(crate) async fn call_hedged<T, E: CallError>(
        &self,
        call: Call<'_, T, E>,
        time_limit: Duration,
        delay_max: Duration,
    ) -> Result<(T, ServerPosition), Error> {
        let send = |client, server, timeout| self.send_attempt(&call, client, server, timeout);
        let mut attempts = self.attempts(time_limit, call.resend);
        let mut slow = SlowAttempts { running: FuturesUnordered::new(), failures: Vec::new() };

        let late_success = loop {
            // Race the next attempt, and the backoff after it, against the slow attempts so far.
            let mut still_running = None;
            let next_attempt = async {
                let result = ask_next(&mut attempts, &send, delay_max, &mut still_running).await;
                attempts.finish(result).await
            };
            let final_result = tokio::select! {
                biased;
                Some(success) = slow.next_success() => break Some(success),
                final_result = next_attempt => final_result,
            };
            if let Some(attempt) = still_running {
                slow.running.push(attempt);
            }

            match final_result {
                Some(Ok(value)) => return Ok((value, attempts.server())),
                // No new attempt follows. This error is premature while slow attempts are running.
                Some(Err(_)) => break slow.next_success().await,
                None => continue,
            }
        };

        if let Some((value, server)) = late_success {
            attempts.prefer(server);
            return Ok((value, server));
        }

        // So far, each slow attempt counts as "not applied". Its real failure may be "unknown".
        debug_assert!(slow.running.is_empty(), "a request failed with an attempt under way");
        for (server, error) in slow.failures {
            attempts.record_late(server, error);
        }
        Err(final_error::<E>(attempts.error()))
    }

    /// Makes one attempt at one server, which takes at most `timeout`.
    async fn send_attempt<T, E: CallError>(
        &self,
        call: &Call<'_, T, E>,
        client: Arc<ServerClient>,
        server: ServerPosition,
        timeout: Duration,
    ) -> EndedAttempt<T> {
        let began = Instant::now();
        let options = CallOptions { timeout, connect_timeout: timeout, ..self.options().clone() };
        let result = client.attempt(call, &options).await.map_err(E::into_command_error);

        // Commands that are not hedged choose their timeouts by this measurement.
        if result.is_ok() && !E::IS_QUERY {
            self.servers().note_command_time(began.elapsed());
        }
        EndedAttempt { server, result }
    }
}

/// Starts an attempt at the next server, and waits for it until it is time to ask another server.
///
/// A slower attempt is left in `still_running`, and is provisionally reported as timed out and not
/// applied. The caller must record its real outcome before the whole request fails.
async fn ask_next<T, F: Future<Output = EndedAttempt<T>>>(
    attempts: &mut Attempts<'_>,
    send: impl Fn(Arc<ServerClient>, ServerPosition, Duration) -> F,
    delay_max: Duration,
    still_running: &mut Option<Pin<Box<F>>>,
) -> Result<T, CommandError> {
    let Attempt { client, timeout: share, .. } =
        attempts.next().await.map_err(CommandError::NotApplied)?;

    // The attempt may run until the deadline. The server's share of the time only decides when the
    // next server is asked.
    let left = attempts.left();
    let mut attempt = Box::pin(send(client.clone(), attempts.server(), left));
    let delay = share.min(delay_max);

    // No time would be left for another server.
    if delay >= left {
        return attempt.await.result;
    }

    if let Ok(ended) = timeout(delay, &mut attempt).await {
        return ended.result;
    }

    // If the attempt is slow because its connection is dead, the idle ones probably are dead too.
    client.close_idle();
    *still_running = Some(attempt);
    Err(CommandError::NotApplied(Cause::TimedOut))
}

/// The result of one attempt, and the server that it went to.
struct EndedAttempt<T> {
    server: ServerPosition,
    result: Result<T, CommandError>,
}

/// The attempts that were still under way when the next server was asked. Dropping them cancels
/// those that are still running.
struct SlowAttempts<F> {
    running: FuturesUnordered<Pin<Box<F>>>,
    failures: Vec<(ServerPosition, CommandError)>,
}

impl<T, F: Future<Output = EndedAttempt<T>>> SlowAttempts<F> {
    /// Waits for an attempt to succeed. Returns `None` once all have failed. It is cancel safe.
    async fn next_success(&mut self) -> Option<(T, ServerPosition)> {
        while let Some(EndedAttempt { server, result }) = self.running.next().await {
            match result {
                Ok(value) => return Some((value, server)),
                Err(error) => self.failures.push((server, error)),
            }
        }
        None
    }
}

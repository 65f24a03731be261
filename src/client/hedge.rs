//! Hedged requests (Dean and Barroso, "The Tail at Scale", 2013; protocol H10).
//!
//! A client cannot tell a slow server from a dead one. If it cancelled each slow attempt, it might
//! never get a response on a slow network. A *hedged* request therefore gives each attempt only a
//! head start. An attempt that takes longer is *slow*: it keeps running while the next server is
//! asked, and the first success counts. As for any request, [`Attempts`] chooses the servers.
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
use crate::transport::failover::{Attempts, ServerPosition};
use crate::transport::options::CallOptions;
use crate::transport::server_client::ServerClient;

impl Client {
    /// Sends a hedged request, which takes at most `time_limit`. A head start is usually half of
    /// the remaining time, and at most `delay_max`.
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

        // Try one server after another, and meanwhile listen to the slow attempts so far.
        let late_success = loop {
            let step = tokio::select! {
                biased;
                Some(success) = slow.next_success() => break Some(success),
                step = try_next_server(&mut attempts, &send, delay_max) => step,
            };
            if let Some(attempt) = step.slow_attempt {
                slow.running.push(attempt);
            }

            match step.request_result {
                Some(Ok(value)) => return Ok((value, attempts.server())),
                // No new attempt follows, but a slow one may still succeed.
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

/// The state of a request after one more server was tried.
struct HedgeStep<T, F> {
    /// The result of the whole request, or `None` if another server should be tried.
    request_result: Option<Result<T, Error>>,
    /// The attempt at this server, if it is still running.
    slow_attempt: Option<Pin<Box<F>>>,
}

/// Tries the next server, and then waits for the backoff if another server follows.
async fn try_next_server<T, F: Future<Output = EndedAttempt<T>>>(
    attempts: &mut Attempts<'_>,
    send: impl Fn(Arc<ServerClient>, ServerPosition, Duration) -> F,
    delay_max: Duration,
) -> HedgeStep<T, F> {
    match start_and_wait(attempts, send, delay_max).await {
        AttemptState::Ended(result) => {
            HedgeStep { request_result: attempts.finish(result).await, slow_attempt: None }
        }
        AttemptState::Slow(attempt) => {
            // Failover moves on only after a failure, so report a provisional one. `call_hedged`
            // records the real outcome before the whole request fails.
            let provisional = Err(CommandError::NotApplied(Cause::TimedOut));
            let request_result = attempts.finish(provisional).await;
            HedgeStep { request_result, slow_attempt: Some(attempt) }
        }
    }
}

/// The state of an attempt when the client stops waiting for it alone.
enum AttemptState<T, F> {
    Ended(Result<T, CommandError>),
    Slow(Pin<Box<F>>),
}

/// Starts an attempt at the next server, and waits until it ends or its head start is over.
async fn start_and_wait<T, F: Future<Output = EndedAttempt<T>>>(
    attempts: &mut Attempts<'_>,
    send: impl Fn(Arc<ServerClient>, ServerPosition, Duration) -> F,
    delay_max: Duration,
) -> AttemptState<T, F> {
    let next = match attempts.next().await {
        Ok(next) => next,
        Err(cause) => return AttemptState::Ended(Err(CommandError::NotApplied(cause))),
    };

    // The attempt may run until the deadline. The server's share only limits its head start.
    let left = attempts.left();
    let mut attempt = Box::pin(send(next.client.clone(), attempts.server(), left));
    let head_start = next.timeout.min(delay_max);

    // If no time would be left for another server, there is nothing to hedge with.
    if head_start >= left {
        return AttemptState::Ended(attempt.await.result);
    }

    tokio::select! {
        biased;
        ended = &mut attempt => AttemptState::Ended(ended.result),
        _ = timeout(head_start, next.until_silent()) => {
            // If the attempt's connection is dead, the idle ones probably are dead too.
            next.client.close_idle();
            AttemptState::Slow(attempt)
        }
    }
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

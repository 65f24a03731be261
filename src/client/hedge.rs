//! Hedged requests (Dean and Barroso, "The Tail at Scale", 2013; protocol H10).

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use crate::client::{Client, final_error};
use crate::error::{CallError, Cause, CommandError, Error};
use crate::transport::call::Call;
use crate::transport::failover::{Attempt, Attempts, Position};
use crate::transport::options::CallOptions;
use crate::transport::server_client::ServerClient;

/// The result of one attempt, and its server.
type Response<T> = (Result<T, CommandError>, Position);

/// The requests that were still under way when the next server was asked.
struct SlowRequests<F> {
    pending: FuturesUnordered<Pin<Box<F>>>,
    errors: Vec<(Position, CommandError)>,
}

impl<T, F: Future<Output = Response<T>>> SlowRequests<F> {
    /// Waits for a request to succeed. Returns `None` once all have failed. It is cancel safe.
    async fn next_success(&mut self) -> Option<(T, Position)> {
        loop {
            match self.pending.next().await? {
                (Ok(value), at) => return Some((value, at)),
                (Err(error), at) => self.errors.push((at, error)),
            }
        }
    }
}

/// Sends a request to the current server, and waits for that server's share of the time. A slower
/// request is left in `unfinished`, and counts as timed out. The caller must record its real
/// outcome before the whole call fails.
async fn ask<T, F: Future<Output = Response<T>>>(
    attempts: &mut Attempts<'_>,
    send: impl Fn(Arc<ServerClient>, Position, Duration) -> F,
    delay_max: Duration,
    unfinished: &mut Option<Pin<Box<F>>>,
) -> Result<T, CommandError> {
    let Attempt { caller, timeout: share, .. } =
        attempts.next().await.map_err(CommandError::NotApplied)?;
    let left = attempts.left();
    let mut request = Box::pin(send(caller.clone(), attempts.server(), left));
    let delay = share.min(delay_max);
    if delay >= left {
        return request.await.0;
    }
    if let Ok((result, _)) = timeout(delay, &mut request).await {
        return result;
    }
    caller.close_idle();
    *unfinished = Some(request);
    Err(CommandError::NotApplied(Cause::TimedOut))
}

impl Client {
    /// Sends a request, and keeps waiting for a slow server while it asks the next one. That
    /// happens after half of the remaining time, or after `delay_max`. The request must be safe to
    /// apply several times, even after it has returned.
    pub(crate) async fn call_hedged<T, E: CallError>(
        &self,
        call: Call<'_, T, E>,
        time_limit: Duration,
        delay_max: Duration,
    ) -> Result<(T, Position), Error> {
        let call = &call;
        let send = |server: Arc<ServerClient>, at, timeout| async move {
            (self.attempt_within(&server, call, timeout).await, at)
        };
        let mut attempts = self.attempts(time_limit, call.resend);
        let mut slow = SlowRequests { pending: FuturesUnordered::new(), errors: Vec::new() };

        let late_success = loop {
            let mut unfinished = None;
            let asking = async {
                let result = ask(&mut attempts, &send, delay_max, &mut unfinished).await;
                attempts.finish(result).await
            };
            let result = tokio::select! {
                biased;
                Some(success) = slow.next_success() => break Some(success),
                result = asking => result,
            };
            slow.pending.extend(unfinished);
            match result {
                Some(Ok(value)) => return Ok((value, attempts.server())),
                Some(Err(_)) => break slow.next_success().await,
                None => {}
            }
        };

        if let Some((value, at)) = late_success {
            attempts.prefer(at);
            return Ok((value, at));
        }
        for (at, error) in slow.errors {
            attempts.record_late(at, error);
        }
        Err(final_error::<E>(attempts.error()))
    }

    async fn attempt_within<T, E: CallError>(
        &self,
        server: &ServerClient,
        call: &Call<'_, T, E>,
        timeout: Duration,
    ) -> Result<T, CommandError> {
        let began = Instant::now();
        let options = CallOptions { timeout, connect_timeout: timeout, ..self.options().clone() };
        let value = server.attempt(call, &options).await.map_err(E::into_command_error)?;
        if !E::IS_QUERY {
            self.servers().note_command_time(began.elapsed());
        }
        Ok(value)
    }
}

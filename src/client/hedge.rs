//! Hedged requests (Dean and Barroso, "The Tail at Scale", 2013; protocol H10).

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use super::call::Call;
use super::client::{Client, final_error};
use super::error::{CallError, Cause, CommandError, Error};
use super::event::MoveReason;
use super::failover::{Attempt, Position};
use super::options::CallOptions;
use super::server_client::ServerClient;

impl Client {
    /// Sends a request, and keeps waiting for a slow server while it asks the next one. That
    /// happens after half of the remaining time, or after `delay_max`. The request must be safe to
    /// apply several times, even after it has returned.
    pub(super) async fn call_hedged<T, E: CallError>(
        &self,
        call: Call<'_, T, E>,
        time_limit: Duration,
        delay_max: Duration,
    ) -> Result<(T, Position), Error> {
        let call = &call;
        let mut attempts = self.attempts(time_limit, call.resend);
        let first = attempts.server();
        let mut slow = FuturesUnordered::new();
        let mut late_errors = Vec::new();
        let mut has_attempts = true;
        while has_attempts || !slow.is_empty() {
            let at = attempts.server();
            let mut unfinished = None;
            let asking = async {
                let result = match attempts.next().await {
                    Ok(Attempt { caller, timeout: share, .. }) => {
                        let left = attempts.left();
                        let server = caller.clone();
                        let mut request = Box::pin(async move {
                            (self.attempt_within(&server, call, left).await, at)
                        });
                        let delay = share.min(delay_max);
                        if delay >= left {
                            request.await.0
                        } else if let Ok((result, _)) = timeout(delay, &mut request).await {
                            result
                        } else {
                            caller.close_idle();
                            unfinished = Some(request);
                            // The real outcome is recorded below, before the request can fail.
                            Err(CommandError::NotApplied(Cause::TimedOut))
                        }
                    }
                    Err(cause) => Err(CommandError::NotApplied(cause)),
                };
                attempts.finish(result).await
            };
            let slow_success = async {
                loop {
                    match slow.next().await? {
                        (Ok(value), at) => return Some((value, at)),
                        (Err(error), at) => late_errors.push((at, error)),
                    }
                }
            };
            tokio::select! {
                biased;
                Some((value, at)) = slow_success => {
                    self.servers().move_on(first, at, MoveReason::Failed);
                    return Ok((value, at));
                }
                result = asking, if has_attempts => match result {
                    Some(Ok(value)) => return Ok((value, at)),
                    Some(Err(_)) => has_attempts = false,
                    None => {}
                },
                else => {}
            }
            slow.extend(unfinished);
        }

        for (at, error) in late_errors {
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

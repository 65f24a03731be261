//! Hedged requests (Dean and Barroso, "The Tail at Scale", 2013), for keep-alives (protocol H10).

use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, timeout};

use super::call::Call;
use super::client::Client;
use super::error::{Cause, CommandError, Error};
use super::event::MoveReason;
use super::failover::{Attempt, Position};
use super::options::CallOptions;

impl Client {
    /// Works like `call_at`, but keeps waiting for a slow server while it asks the next one. The
    /// request must be safe to apply several times, in any order. It may take until `time_limit`,
    /// and the client's timeout only determines when the next server is asked.
    pub(super) async fn call_hedged<T>(
        &self,
        call: Call<'_, T, CommandError>,
        time_limit: Duration,
    ) -> Result<(T, Position), Error> {
        let call = &call;
        let deadline = Instant::now() + time_limit;
        let mut attempts = self.servers().attempts(time_limit, call.resend, false);
        let first = attempts.server();
        let mut slow = FuturesUnordered::new();
        loop {
            let at = attempts.server();
            let mut unfinished = None;
            let asking = async {
                let result = match attempts.next().await {
                    Ok(Attempt { caller, timeout: share, .. }) => {
                        let left = deadline.saturating_duration_since(Instant::now());
                        let options = CallOptions {
                            timeout: left,
                            connect_timeout: left,
                            ..self.options().clone()
                        };
                        let server = caller.clone();
                        let mut request =
                            Box::pin(async move { server.attempt(call, &options).await });
                        let delay = share.min(self.options().timeout / 2);
                        timeout(delay, &mut request).await.unwrap_or_else(|_| {
                            caller.close_idle();
                            unfinished = Some(request.map(move |result| (result, at)));
                            Err(CommandError::Unknown(Cause::TimedOut))
                        })
                    }
                    Err(cause) => Err(CommandError::NotApplied(cause)),
                };
                attempts.finish(result).await
            };
            let slow_success = async {
                loop {
                    if let (Ok(value), at) = slow.next().await? {
                        return Some((value, at));
                    }
                }
            };
            tokio::select! {
                biased;
                Some((value, at)) = slow_success => {
                    self.servers().move_on(first, at, MoveReason::Failed);
                    return Ok((value, at));
                }
                result = asking => if let Some(result) = result {
                    return result.map(|value| (value, at));
                },
            }
            slow.extend(unfinished);
        }
    }
}

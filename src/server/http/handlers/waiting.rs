//! Registrations with the header `Quorate-Wait`, which wait for their name (protocol C21).
//!
//! Such a request is an ordinary write until the waiter has its place in the queue. From then on it
//! is idle, and is limited like a stream: it holds no window (protocol M7), and does not count as a
//! request in progress (protocol M5). However the request ends, the waiter keeps its place.

use std::slice;
use std::time::Duration;

use quorate_api::{
    Action, Condition, FailureOutcome, Mode, Outcome, Problem, Rejection, Reply, WAIT_MS_MAX,
    header,
};
use tokio::time::{Instant, sleep_until};

use crate::http::params::Param;
use crate::http::request::HttpRequest;
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, problem_response};
use crate::http::route::HandlerResult;
use crate::http::streams::{StreamKind, StreamPermit};
use crate::limits::Resource;
use crate::registry::QueuedName;
use crate::service::{WriteOptions, WriteRules};

pub const WAIT: Param = Param::header(
    header::WAIT,
    "`cp`, with `lease`: if the name is taken, join its queue, and wait up to this many \
     milliseconds (0 to 60,000) for the grant. After `queued`, repeat the request: the place \
     stays until the lease ends, or until the same request without this header.",
);

const TOO_MANY_WAITERS: &str = "you have no place in the queue, because the lease already has \
    1,000 waiters; wait under another lease";

impl HttpRequest {
    /// Reads how long a registration may wait, if it asks to.
    pub fn read_wait(&self) -> Result<Option<Duration>, RequestError> {
        let Some(text) = self.header(&WAIT)? else { return Ok(None) };
        match text.parse() {
            _ if self.mode == Mode::Ap => Err(RequestError::malformed(
                "Quorate-Wait is only valid in cp: in ap, watch the name, and register it when it \
                 is free",
            )),
            Ok(wait_ms @ ..=WAIT_MS_MAX) => Ok(Some(Duration::from_millis(wait_ms))),
            _ => Err(RequestError::malformed(format!(
                "Quorate-Wait must be a number of milliseconds from 0 to {WAIT_MS_MAX}: to wait \
                 longer, repeat the request"
            ))),
        }
    }

    /// Registers a name, and waits in its queue for up to `wait` if it is taken.
    pub async fn register_in_turn(
        &self,
        action: Action,
        ttl_ms: Option<u64>,
        wait: Duration,
        mut rules: WriteRules,
        options: WriteOptions,
    ) -> HandlerResult {
        let waiter = match (&action, ttl_ms) {
            (Action::Register { name, owner, lease: Some(lease), condition, .. }, None) => {
                if *condition != Condition::Free {
                    return Err(RequestError::malformed(
                        "Quorate-Wait waits for a free name: leave out takeover, token, If-Match \
                         and If-None-Match",
                    ));
                }
                QueuedName { name: name.clone(), owner: owner.clone(), lease: lease.clone() }
            }
            _ => {
                return Err(RequestError::malformed(
                    "Quorate-Wait needs a lease that you keep alive while you wait: create one, \
                     and pass it as lease, without ttl_ms",
                ));
            }
        };
        rules.epoch = self.read_epoch(slice::from_ref(&action))?;
        rules.action.waits = true;
        self.check_large_meta(slice::from_ref(&action))?;
        let retry = Retry::for_actions(slice::from_ref(&action), &rules);

        // Beyond the limit of streams, a waiter still gets its place, so that it is not overtaken.
        // Only a repetition is rejected, which changes nothing.
        let stream = match self.context().streams.acquire(StreamKind::Wait, self.caller()) {
            Err(error) if self.service().is_queued(self.caller(), &waiter)? => return Err(error),
            stream => stream.ok(),
        };

        let mut result =
            self.service().execute(self.caller(), self.mode, action, rules, options).await?;

        match (&result, stream) {
            (
                Ok(Reply { value: Outcome::Rejected(Rejection::Queued { .. }), revision, .. }),
                Some(mut stream),
            ) => {
                let turn =
                    self.service().wait_for_turn(self.caller(), &waiter, revision.clone())?;
                result =
                    self.idle(&mut stream, Instant::now() + wait, turn).await.unwrap_or(result);
            }
            (
                Ok(
                    reply @ Reply {
                        value: Outcome::Rejected(taken @ Rejection::NameTaken { .. }),
                        ..
                    },
                ),
                _,
            ) => {
                let problem = Problem::rejected(taken, Some(FailureOutcome::NotApplied));
                let problem = Problem { detail: Some(TOO_MANY_WAITERS), ..problem };
                return Ok(self.reply_response(reply, |_, _| problem_response(&problem)));
            }
            _ => {}
        }
        Ok(self.command_response(result, retry))
    }

    /// Holds the request as a stream until its `turn` has come. Returns `None` at the time `until`,
    /// or earlier if the client had better repeat its request.
    pub async fn idle<T>(
        &self,
        stream: &mut StreamPermit,
        until: Instant,
        turn: impl Future<Output = T>,
    ) -> Option<T> {
        drop(self.take_window_permit());
        self.permit().release(Resource::Requests);

        let revocation = self.service().revocation(self.caller());
        let evicted = stream.ticket.evicted.clone();
        tokio::select! {
            biased;
            () = revocation.wait() => None,
            outcome = turn => Some(outcome),
            () = sleep_until(until) => None,
            () = self.service().cut_off() => None,
            () = evicted.notified() => None,
            () = stream.server_stopped() => None,
        }
    }
}

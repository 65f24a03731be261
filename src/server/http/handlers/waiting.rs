//! Registrations with the header `Quorate-Wait`, which wait for their name (protocol C21).
//!
//! Such a request is an ordinary write until the waiter has its place in the queue. From then on it
//! is idle, and is limited like a stream: it holds no window (protocol M7), and does not count as a
//! request in progress (protocol M5). However the request ends, the waiter keeps its place.

use std::slice;
use std::time::Duration;

use quorate_api::{
    Action, Condition, Consistency, Mode, Outcome, Query, QueryResult, Rejection, Reply,
    WAIT_MS_MAX, header,
};
use tokio::time::sleep;

use crate::http::params::Param;
use crate::http::request::HttpRequest;
use crate::http::request_error::RequestError;
use crate::http::response::Retry;
use crate::http::route::HandlerResult;
use crate::http::streams::StreamKind;
use crate::limits::Resource;
use crate::registry::{QueryOptions, QueuedName};
use crate::service::{WriteOptions, WriteRules};

pub const WAIT: Param = Param::header(
    header::WAIT,
    "`cp`, with `lease`: if the name is taken, join its queue, and wait up to this many \
     milliseconds (0 to 60,000) for the grant. After `queued`, repeat the request: the place \
     stays until the lease ends, or until the same request without this header.",
);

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

        // The limit of streams applies before the write, so that its rejection is `not_applied`. It
        // does not stand in the way of a client that need not wait.
        let permit = match self.context().streams.acquire(StreamKind::Wait, self.caller()) {
            Err(error) if self.would_wait(&waiter, options).await? => return Err(error),
            permit => permit.ok(),
        };

        let mut result =
            self.service().execute(self.caller(), self.mode, action, rules, options).await?;

        if let Ok(Reply { value: Outcome::Rejected(Rejection::Queued { .. }), revision, .. }) =
            &result
            && let Some(mut permit) = permit
        {
            drop(self.take_window_permit());
            self.permit().release(Resource::Requests);

            let turn = self.service().wait_for_turn(self.caller(), &waiter, revision.clone())?;
            let revocation = self.service().revocation(self.caller());
            let evicted = permit.ticket.evicted.clone();
            tokio::select! {
                biased;
                () = revocation.wait() => {}
                outcome = turn => result = outcome,
                () = sleep(wait) => {}
                () = evicted.notified() => {}
                () = permit.server_stopped() => {}
            }
        }
        Ok(self.command_response(result, retry))
    }

    /// Returns whether this node's copy shows the name with another owner or lease.
    async fn would_wait(
        &self,
        QueuedName { name, owner, lease }: &QueuedName,
        options: WriteOptions,
    ) -> Result<bool, RequestError> {
        let query = Query::Whereis { name: name.clone(), token: None };
        let stale = QueryOptions::new(options.deadline, Consistency::Stale);
        Ok(match self.service().query(self.caller(), self.mode, query, &stale).await? {
            Ok(Reply { value: QueryResult::Entry(entry), .. }) => !entry.is_held_by(owner, lease),
            Ok(_) | Err(_) => false,
        })
    }
}

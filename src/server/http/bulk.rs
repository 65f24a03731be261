//! Runs *bulk work*: requests whose cost grows with the data, such as long lists and large batches.
//!
//! On a busy node, connections queue for *turns* on the CPU. A turn lasts until the request next
//! has to wait. If there were only one queue, a client's keep-alive could wait behind a thousand of
//! its own lists, and its lease would expire. Bulk work therefore has a queue of its own, and gets
//! 429 if it waits there for too long (protocol M6).
//!
//! A request for a list does not reveal its cost: a page of up to 100 items may turn out to have 3.
//! While there is a queue, the node therefore first reads a few items from its local copy, and lets
//! a short list skip the queue.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use quorate_api::{Consistency, Mode, Page, Query, QueryResult};
use tokio::time::{Instant, sleep};

use super::request::HttpRequest;
use super::request_error::RequestError;
use super::wakeups::poll_when_woken;
use crate::limits::WorkClass;
use crate::registry::QueryOptions;

/// A list with at most this many items costs about as much as any other request.
pub(super) const SHORT_LIST_LEN: usize = 32;

/// The minimum time that a request waits for a turn before it gets 429. A query may have spent its
/// whole timeout on something else, such as an election. It should still get the turn in which it
/// reports that cause.
const WAIT_MIN: Duration = Duration::from_millis(200);

impl HttpRequest {
    /// Runs read-only work, and waits for a bulk turn before each poll. The work is dropped if a
    /// wait takes too long.
    ///
    /// One turn at the start would not do, because a linearizable read becomes expensive only after
    /// the leader has responded. The caller encodes the response within the last turn.
    pub async fn run_as_bulk<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
        // A request that the node sends to itself has no connection, and does not queue.
        let Some(turns) = self.turns() else { return Ok(work.await) };
        if turns.is_congested(WorkClass::Bulk) {
            return Err(RequestError::congested());
        }

        let mut job = turns.job(WorkClass::Bulk);
        let mut work = pin!(work);
        let mut timer = None;
        let steps = poll_fn(|cx| {
            // The timeout covers only the wait for a turn, and starts anew for each turn.
            if job.poll_turn(cx).is_ready() {
                timer = None;
                return work.as_mut().poll(cx).map(Ok);
            }

            let timer = timer.get_or_insert_with(|| {
                // Leave half of the time for the work, or for another server.
                let half = deadline.saturating_duration_since(Instant::now()) / 2;
                Box::pin(sleep(half.max(WAIT_MIN)))
            });
            timer.as_mut().poll(cx).map(|()| Err(RequestError::congested()))
        });
        poll_when_woken(steps).await
    }

    /// Waits for one bulk turn, in which a command may begin. The command takes no further bulk
    /// turns, because it must not be rejected once it may have been applied.
    pub async fn begin_bulk_command(&self, deadline: Instant) -> Result<(), RequestError> {
        self.run_as_bulk(deadline, async {}).await
    }

    /// Runs `work`, which reads the list that `list` describes. It runs as bulk work, unless there
    /// is a queue and the list turns out to be short.
    pub async fn run_list_query<T>(
        &self,
        list: &Query,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
        if page_if_long(&mut list.clone()).is_none() {
            return Ok(work.await);
        }

        // The length matters only if there is a queue to bypass.
        let has_queue = self.turns().is_some_and(|turns| turns.has_waiters(WorkClass::Bulk));
        if has_queue && self.is_short_list(list.clone(), deadline).await {
            return Ok(work.await);
        }
        self.run_as_bulk(deadline, work).await
    }

    /// Reads the beginning of a list from the local copy, and returns whether that is all of it.
    async fn is_short_list(&self, mut list: Query, deadline: Instant) -> bool {
        let Some(page) = page_if_long(&mut list) else { return true };
        page.limit = SHORT_LIST_LEN;

        let consistency = match self.mode {
            Mode::Cp => Consistency::Stale,
            Mode::Ap => Consistency::Local,
        };
        let options = QueryOptions::new(deadline, consistency);
        let result = self.service().query(self.caller(), self.mode, list, &options).await;

        // A list that cannot be read counts as long. The real query will report the error.
        let Ok(Ok(reply)) = result else { return false };
        matches!(
            reply.value,
            QueryResult::Entries { next: None, .. }
                | QueryResult::Groups { next: None, .. }
                | QueryResult::Leases { next: None, .. }
        )
    }
}

/// Returns the page of a query that asks for more than [`SHORT_LIST_LEN`] items. The page is
/// mutable so that the caller can shorten it.
fn page_if_long(query: &mut Query) -> Option<&mut Page> {
    match query {
        Query::Names { page }
        | Query::Members { page, .. }
        | Query::Groups { page }
        | Query::Leases { page, .. } => {
            if page.limit > SHORT_LIST_LEN {
                Some(page)
            } else {
                None
            }
        }
        // The first two return one entry. A lease's entries may be many, but only the leader can
        // list them, so there is no cheap way to learn how many.
        Query::Whereis { .. } | Query::Membership { .. } | Query::Lease { .. } => None,
    }
}

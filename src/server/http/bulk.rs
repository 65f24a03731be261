//! Requests whose cost grows with the data. They queue apart from their client's other requests,
//! and the excess is rejected (protocol M6).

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
const SHORT_LIST_LEN: usize = 32;

/// The shortest timeout for a turn. A query that has used up its time on something else, such as
/// an election, should report that cause.
const WAIT_MIN: Duration = Duration::from_millis(200);

impl HttpRequest {
    /// Runs work that changes nothing, with a turn for each step. One turn would not do, because a
    /// linearizable read is expensive only after the leader has responded. The last turn also
    /// covers encoding the response.
    pub async fn run_as_bulk<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
        // A request from within the process takes no turns.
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

    /// Waits until a command may begin. It takes no further bulk turns, because it cannot be
    /// rejected once it has begun.
    pub async fn begin_bulk_command(&self, deadline: Instant) -> Result<(), RequestError> {
        self.run_as_bulk(deadline, async {}).await
    }

    /// Runs the work for a list: in bulk, unless the list is known to be short.
    pub async fn run_list_query<T>(
        &self,
        list: &Query,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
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

/// Returns the page of a query that may return a long list.
pub(super) fn page_if_long(query: &mut Query) -> Option<&mut Page> {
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
        // Only the leader can describe a lease, so there is no cheap way to learn its length.
        Query::Whereis { .. } | Query::Membership { .. } | Query::Lease { .. } => None,
    }
}

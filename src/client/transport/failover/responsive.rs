//! Finds a responsive server after a timeout, so that silent servers do not add up (protocol H10).

use std::iter::successors;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Position, Servers};
use crate::transport::backoff::Backoff;

/// The head start of each probe over the next one, as in Happy Eyeballs (RFC 8305). It keeps the
/// order of the servers, so that the clients of a silent server do not all move to the nearest one.
pub(super) const PROBE_DELAY: Duration = Duration::from_millis(50);
/// The longest wait for a response to any probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl Servers {
    /// Probes the rest of a round of attempts, which continues at `next`, for at most `limit`.
    /// Returns the first server that responds, or else `next`. The servers that precede it count as
    /// tried.
    pub async fn skip_silent(
        &self,
        next: Position,
        backoff: &mut Backoff,
        limit: Duration,
    ) -> Position {
        // In a new round, the last server is the one that has just timed out.
        let count = self.count() - (backoff.attempts % self.count()).max(1);

        // Without a choice, a probe would only take time away from the request.
        if count < 2 {
            return next;
        }

        let deadline = Instant::now() + PROBE_TIMEOUT.min(limit);
        let candidates = successors(Some(next), |at| Some(self.following(*at))).take(count);
        let mut probes = FuturesUnordered::new();
        for (index, at) in candidates.enumerate() {
            probes.push(async move {
                sleep(PROBE_DELAY * index as u32).await;
                self.responds(at, deadline).await.then_some((index, at))
            });
        }

        while let Ok(Some(result)) = timeout_at(deadline, probes.next()).await {
            if let Some((skipped, responsive)) = result {
                backoff.attempts += skipped;
                return responsive;
            }
        }
        next
    }

    async fn responds(&self, at: Position, deadline: Instant) -> bool {
        let Ok(caller) = self.caller(at, deadline).await else { return false };

        // Any status counts, because a proxy may not forward this path.
        caller.get("/livez", deadline.saturating_duration_since(Instant::now())).await.is_ok()
    }
}

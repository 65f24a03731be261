//! Finds a responsive server after a timeout (protocol H10).
//!
//! Servers often go silent together, for example when their zone fails. A request that waited for
//! each of them in turn would have no time left for a working server. After one timeout, the client
//! therefore probes the untried servers concurrently, and skips to the first that responds.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout_at};

use super::servers::{ServerPosition, Servers};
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
        next: ServerPosition,
        backoff: &mut Backoff,
        limit: Duration,
    ) -> ServerPosition {
        // The probes cover the rest of the round. In a new round, they leave out only the last
        // server, which is the one that has just timed out.
        let count = self.count();
        let tried_in_round = backoff.attempts % count;
        let candidates = count - tried_in_round.max(1);

        // Without a choice, a probe would only take time away from the request.
        if candidates < 2 {
            return next;
        }

        let deadline = Instant::now() + PROBE_TIMEOUT.min(limit);
        let mut probes = FuturesUnordered::new();
        let mut at = next;
        for skipped in 0..candidates {
            probes.push(async move {
                sleep(PROBE_DELAY * skipped as u32).await;
                if self.responds(at, deadline).await { Some((at, skipped)) } else { None }
            });
            at = self.following(at);
        }

        while let Ok(Some(result)) = timeout_at(deadline, probes.next()).await {
            if let Some((responsive, skipped)) = result {
                backoff.attempts += skipped;
                return responsive;
            }
        }
        next
    }

    async fn responds(&self, at: ServerPosition, deadline: Instant) -> bool {
        let Ok(client) = self.client_at(at, deadline).await else { return false };

        // Any status counts, because a proxy may not forward this path.
        client.get("/livez", deadline.saturating_duration_since(Instant::now())).await.is_ok()
    }
}

//! Takes the calls of a busy client to the leader, which saves each of their batches a hop
//! (protocol H13). `transport::batching` forms the batches.
//!
//! The client does not know which of its endpoints belongs to which node, and must not send its
//! access token anywhere else. To find the leader, it therefore asks its servers for a read that
//! they may not forward.

use futures_util::stream::{FuturesUnordered, StreamExt};
use quorate_api::{Consistency, Mode, Page, Query};

use crate::client::Client;
use crate::error::{CallError, Error};
use crate::transport::call::Call;
use crate::transport::failover::ServerPosition;
use crate::transport::options::{CallOptions, deadline_in};
use crate::transport::search::SEARCH_TIMEOUT;

impl Client {
    /// Works like `call_at`, but a call that may be batched begins at the leader if the client is
    /// busy.
    pub(crate) async fn call_preferring_leader<T, E: CallError>(
        &self,
        call: Call<'_, T, E>,
    ) -> Result<(T, ServerPosition), Error> {
        let is_stale_read = E::IS_QUERY && self.options().consistency == Some(Consistency::Stale);
        let goes_to_leader = self.mode() == Mode::Cp && self.options().forward && !is_stale_read;
        if call.batchable.is_none() || !goes_to_leader {
            return self.call_at(call).await;
        }

        let hint = &self.leader_hint;
        let counted = hint.begin_call();
        if counted.is_client_busy && hint.may_search() && self.servers().count() > 1 {
            let client = self.clone();
            tokio::spawn(async move {
                client.leader_hint.set_leader(client.find_leader().await);
            });
        }

        let at_leader = hint.leader().map(|leader| self.beginning_at(leader));
        let (value, server) = at_leader.as_ref().unwrap_or(self).call_at(call).await?;
        if counted.is_client_busy {
            hint.note_response(server);
        }
        Ok((value, server))
    }

    /// Returns the server that leads, if it is among the client's.
    async fn find_leader(&self) -> Option<ServerPosition> {
        // Every credential may make this query.
        let query = &Query::Groups { page: Page { limit: 1, ..Page::default() } };
        let options = &CallOptions { forward: false, ..CallOptions::with_timeout(SEARCH_TIMEOUT) };
        let if_leading = |at| async move {
            let server = self.servers().client_at(at, deadline_in(SEARCH_TIMEOUT)).await.ok()?;
            server.call(Call::query(Mode::Cp, query), options).await.ok().map(|_| at)
        };

        // Usually the leader is the same as before, and the followers need not be asked.
        if let Some(known) = self.leader_hint.leader()
            && if_leading(known).await.is_some()
        {
            return Some(known);
        }

        let all = self.servers().all();
        let mut responses = FuturesUnordered::from_iter(all.into_iter().map(if_leading));
        while let Some(response) = responses.next().await {
            if response.is_some() {
                return response;
            }
        }
        None
    }
}

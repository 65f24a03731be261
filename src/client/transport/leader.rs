//! Sends a membership change to the leader.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use quorate_api::{ClusterStatus, FailureReason, NodeId};
use tokio::time::{Instant, timeout_at};

use super::call::Call;
use super::options::CallOptions;
use super::server_client::ServerClient;
use crate::error::{CallError, Cause, CommandError};

impl ServerClient {
    /// Applies a membership change through this server. The leader does not accept forwarded
    /// membership changes, so if this server is a follower, the client looks for the leader among
    /// its `endpoints`. Failing that, it transfers leadership to this server and tries again.
    pub(crate) async fn request_at_leader<T, E: CallError>(
        &self,
        call: &Call<'_, T, E>,
        removes: Option<NodeId>,
        endpoints: &[&ServerClient],
        timeout: Duration,
    ) -> Result<T, CommandError> {
        let deadline = Instant::now() + timeout;
        let left = || CallOptions::with_timeout(deadline.saturating_duration_since(Instant::now()));
        let rejected = match self.request_here(call, &left()).await.map_err(E::into_command_error) {
            Err(
                error @ CommandError::NotApplied(Cause::Server(FailureReason::NotLeader { .. })),
            ) => error,
            result => return result,
        };
        let here =
            self.request_here(&Call::cluster(), &left()).await.map_err(CommandError::NotApplied)?;
        let searches = endpoints.iter().map(|endpoint| endpoint.find_leader(&here));
        let search = first_found(searches.collect());
        if let Ok(Some(leader)) = timeout_at(deadline - left().timeout / 2, search).await {
            return leader.request_here(call, &left()).await.map_err(E::into_command_error);
        }
        // A leader cannot remove itself.
        if removes == Some(here.node)
            || self.request_here(&Call::transfer_leader(Some(here.node)), &left()).await.is_err()
        {
            return Err(rejected);
        }
        self.request_here(call, &left()).await.map_err(E::into_command_error)
    }

    /// Returns a client of the address of this endpoint at which a cluster's leader responds.
    async fn find_leader(&self, of: &ClusterStatus) -> Option<ServerClient> {
        let searches = FuturesUnordered::new();
        for address in self.host().addresses().await.ok()?.iter() {
            let server = self.at_address(*address);
            searches.push(async move {
                let options = CallOptions::default();
                let there = server.request_here(&Call::cluster(), &options).await.ok()?;
                (there.cluster == of.cluster && Some(there.node) == of.leader).then_some(server)
            });
        }
        first_found(searches).await
    }
}

/// Runs searches concurrently, until one of them finds something.
async fn first_found<T>(
    mut searches: FuturesUnordered<impl Future<Output = Option<T>>>,
) -> Option<T> {
    loop {
        if let Some(found) = searches.next().await? {
            return Some(found);
        }
    }
}

//! Revokes leases and deletes entries despite faults (protocol H4, H12), so that the next holder of
//! a name need not wait for a lease to expire.
//!
//! In `cp`, one successful request is enough. In `ap`, all servers are asked concurrently. During a
//! network partition, each side may have a grant of this client, and a deletion on one side does
//! not reach the other. These requests bypass failover, because a server that lacks a previous
//! lease is not a reason to move the client.
//!
//! Thousands of leases may end together. Each request therefore waits for a *turn*, which is a
//! permit that limits the number of concurrent releases.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{
    Action, DeleteOutcome, Holder, LeaseId, Mode, Outcome, Query, QueryResult, Reply,
};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::entries::ended;
use crate::error::{CallError, Cause, Causes, CommandError, Error};
use crate::transport::backoff::Backoff;
use crate::transport::call::Call;
use crate::transport::epoch::OwnLease;
use crate::transport::failover::{ServerPosition, is_temporary};
use crate::transport::options::{CallOptions, deadline_in};
use crate::transport::search;

/// The mean delay between two attempts to revoke a lease in the background.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// `ap`: the time after its TTL by which a lease has expired or is hidden on all servers.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

/// The result of a command at one server.
struct ServerResult {
    server: ServerPosition,
    result: Result<Reply<Outcome>, CommandError>,
}

/// Revokes a lease that the application has given up, and retries for as long as it may exist.
pub(crate) async fn revoke_eventually(client: Client, lease: Arc<OwnLease>, ttl: Duration) {
    let expiry = deadline_in(ttl) + EXPIRY_MARGIN;
    loop {
        // The turn includes the pause below, so that the retries do not flood a failed cluster.
        let _turn = client.servers().revocations.acquire().await;
        let needs_retry = match client.mode() {
            // Time proves nothing, because each new leader restores the full TTL.
            Mode::Cp => {
                let result = client.without_retries().revoke_own_lease(&lease).await;
                result.is_err_and(|error| error.is_transient())
            }
            Mode::Ap if Instant::now() >= expiry => false,
            Mode::Ap => {
                let deadline = deadline_in(client.options().timeout);
                is_worth_retrying(revoke_at_each(&client, &lease.id, deadline).await)
            }
        };
        if !needs_retry {
            return;
        }
        sleep(RETRY_PAUSE.mul_f64(client.env().jitter(0.5..1.5))).await;
    }
}

/// Returns true if no server has revoked the lease, but one that has failed may do so later.
fn is_worth_retrying(results: Vec<ServerResult>) -> bool {
    let mut has_temporary_failure = false;
    for ServerResult { result, .. } in results {
        match result {
            Ok(Reply { value: Outcome::Ended(_), .. }) => return false,
            Ok(_) => {}
            Err(error) => has_temporary_failure |= is_temporary(&Cause::from_command_error(error)),
        }
    }
    has_temporary_failure
}

/// Returns the error of a release that is retried in the background, and so may still be applied.
pub(super) fn retried_later(error: Error) -> Error {
    let is_retried = error.is_transient();
    match error {
        Error::NotApplied(causes) if is_retried => Error::Unknown(causes),
        error => error,
    }
}

/// `cp`: revokes a lease within the client's timeout, which includes the wait for a turn.
pub(super) async fn revoke_in_turn(
    client: &Client,
    lease: &OwnLease,
) -> Result<DeleteOutcome, Error> {
    let deadline = deadline_in(client.options().timeout);
    let turn = client.servers().release_turn(client.servers().last_good(), deadline).await;
    let _turn = turn.map_err(|cause| Error::NotApplied(Causes::of("earlier releases", cause)))?;
    let timeout = deadline.saturating_duration_since(Instant::now());
    client.with_timeout(timeout).revoke_own_lease(lease).await
}

/// `ap`: revokes a lease on all servers. Retries until at least one responds or the client's
/// timeout expires.
pub(super) async fn revoke_everywhere(
    client: &Client,
    lease: &LeaseId,
) -> Result<DeleteOutcome, Error> {
    let deadline = deadline_in(client.options().timeout);
    let mut backoff = Backoff::default();
    let mut result = revoke_once(client, lease, deadline).await;
    loop {
        let pause = backoff.next(1, client.env());
        let is_retryable = match &result {
            Ok(_) => false,
            Err(error) => error.cause().is_some_and(is_temporary),
        };
        if !is_retryable || Instant::now() + pause >= deadline {
            return result;
        }

        sleep(pause).await;
        match revoke_once(client, lease, deadline).await {
            // Keep the earlier error, whose attempt may have been applied (protocol C3).
            Err(Error::NotApplied(_)) => {}
            later => result = later,
        }
    }
}

/// `ap`: asks every server once to revoke leases that the client has lost. Failures are ignored,
/// because nobody keeps these leases alive and most have already expired.
pub(super) async fn revoke_lost(client: &Client, leases: &[LeaseId]) {
    let deadline = deadline_in(client.options().timeout);
    join_all(leases.iter().map(|lease| revoke_once(client, lease, deadline))).await;
}

/// Asks every server once to revoke a lease. Returns the best result: a success, otherwise a
/// rejection, otherwise the failures of all servers.
async fn revoke_once(
    client: &Client,
    lease: &LeaseId,
    deadline: Instant,
) -> Result<DeleteOutcome, Error> {
    let servers = client.servers();
    let mut responses = Vec::new();
    let mut unknown = Vec::new();
    let mut not_applied = Vec::new();
    for ServerResult { server, result } in revoke_at_each(client, lease, deadline).await {
        match result {
            Ok(reply) => responses.push(ended(reply)),
            Err(CommandError::Unknown(cause)) => unknown.push((servers.describe(server), cause)),
            Err(CommandError::NotApplied(cause)) => {
                not_applied.push((servers.describe(server), cause))
            }
        }
    }

    let best_response = responses.into_iter().max_by_key(|response| match response {
        Ok(DeleteOutcome::Now) => 2,
        Ok(_) => 1,
        Err(_) => 0,
    });
    match best_response {
        Some(response) => response,
        None if unknown.is_empty() => Err(Error::NotApplied(Causes::ranked(not_applied))),
        None => Err(Error::Unknown(Causes::of_all([unknown, not_applied].concat()))),
    }
}

async fn revoke_at_each(client: &Client, lease: &LeaseId, deadline: Instant) -> Vec<ServerResult> {
    let action = &Action::RevokeLease { lease: lease.clone(), by: None };
    let requests = client.servers().all().into_iter().map(|server| async move {
        ServerResult { server, result: execute_at(client, server, action, deadline).await }
    });
    join_all(requests).await
}

/// `ap`: deletes a holder's entry on every server that has it under one of these leases. Returns
/// whether any server deleted it.
pub(super) async fn delete_everywhere(
    client: &Client,
    holder: &Holder,
    leases: &[LeaseId],
) -> bool {
    let deadline = deadline_in(client.options().timeout);
    let servers = client.servers().all();
    let deletions = servers.into_iter().map(|at| delete_at(client, at, holder, leases, deadline));
    join_all(deletions).await.contains(&Some(DeleteOutcome::Now))
}

/// Deletes a holder's entry on one server. Returns `None` if the server fails, or does not have the
/// entry under one of these leases.
async fn delete_at(
    client: &Client,
    at: ServerPosition,
    holder: &Holder,
    leases: &[LeaseId],
    deadline: Instant,
) -> Option<DeleteOutcome> {
    // Look the entry up first. Deleting by a fencing token deletes all grants of that holder that
    // the server knows (protocol A7), including that of another process with the same identity.
    let query = match holder.clone() {
        Holder::Owner(name, _) => Query::Whereis { name, token: None },
        Holder::Member(group, member) => Query::Membership { group, member, token: None },
    };
    // A hidden grant would reappear when the partition heals.
    let options =
        CallOptions { include_hidden: true, ..CallOptions::with_timeout(client.options().timeout) };
    let reply = search::ask_one(client.servers(), at, &query, &options).await?;
    let QueryResult::Entry(entry) = reply.value else { return None };

    let has_own_lease = entry.lease.is_some_and(|lease| leases.contains(&lease));
    if entry.holder != *holder || !has_own_lease {
        return None;
    }

    let action = match entry.holder {
        Holder::Owner(name, _) => Action::Unregister { name, token: Some(entry.token) },
        Holder::Member(group, member) => Action::Leave { group, member, token: Some(entry.token) },
    };
    let reply = execute_at(client, at, &action, deadline).await.ok()?;
    ended(reply).ok()
}

/// Waits for a turn, and sends an `ap` command to one server, without failover.
async fn execute_at(
    client: &Client,
    at: ServerPosition,
    action: &Action,
    deadline: Instant,
) -> Result<Reply<Outcome>, CommandError> {
    let _turn =
        client.servers().release_turn(at, deadline).await.map_err(CommandError::NotApplied)?;
    let server =
        client.servers().client_at(at, deadline).await.map_err(CommandError::NotApplied)?;
    let timeout = deadline.saturating_duration_since(Instant::now());
    let options = CallOptions { timeout, ..client.options().clone() };
    server.call(Call::execute(Mode::Ap, action), &options).await
}

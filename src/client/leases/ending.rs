//! Revokes leases and deletes entries despite faults (protocol H4, H12).
//!
//! In `ap`, all servers are asked concurrently. During a network partition, each side may have a
//! grant of this client, and a deletion on one side does not reach the other. These requests bypass
//! failover, because a server that lacks a former lease is not a reason to move the client.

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
use crate::transport::failover::{Position, is_temporary};
use crate::transport::options::CallOptions;
use crate::transport::search;

/// The mean delay between two attempts to revoke a lease in the background.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// `ap`: the time after its TTL by which a lease has expired or is hidden on all servers.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

/// Revokes a lease that its owner has given up, and retries for as long as the lease may exist.
pub(crate) async fn revoke_eventually(client: Client, lease: LeaseId, ttl: Duration) {
    let expiry = Instant::now() + ttl + EXPIRY_MARGIN;
    loop {
        let _turn = client.servers().revocations.acquire().await;
        let may_exist = match client.mode() {
            // Time proves nothing, because each new leader restores the full TTL.
            Mode::Cp => {
                let result = client.without_retries().revoke_lease(&lease).await;
                result.is_err_and(|error| error.is_transient())
            }
            Mode::Ap if Instant::now() >= expiry => false,
            Mode::Ap => {
                let deadline = Instant::now() + client.options().timeout;
                let results = revoke_at_each(&client, &lease, deadline).await;
                let is_revoked = results.iter().any(|(_, result)| {
                    matches!(result, Ok(Reply { value: Outcome::Ended(_), .. }))
                });
                let mut failures = results.into_iter().filter_map(|(_, result)| result.err());
                !is_revoked && failures.any(|error| is_temporary(&Cause::from_command_error(error)))
            }
        };
        if !may_exist {
            return;
        }
        sleep(RETRY_PAUSE.mul_f64(client.env().jitter(0.5..1.5))).await;
    }
}

/// Returns the error of a release that is retried in the background, and so may still be applied.
pub(crate) fn retried_later(error: Error) -> Error {
    let is_retried = error.is_transient();
    match error {
        Error::NotApplied(causes) if is_retried => Error::Unknown(causes),
        error => error,
    }
}

/// `cp`: revokes a lease within the client's timeout, which includes the wait for a turn.
pub(crate) async fn revoke_in_turn(
    client: &Client,
    lease: &LeaseId,
) -> Result<DeleteOutcome, Error> {
    let deadline = Instant::now() + client.options().timeout;
    let turn = client.servers().release_turn(client.servers().last_good(), deadline).await;
    let _turn = turn.map_err(|cause| Error::NotApplied(Causes::of("earlier releases", cause)))?;
    let timeout = deadline.saturating_duration_since(Instant::now());
    client.with_timeout(timeout).revoke_lease(lease).await
}

/// Revokes a lease on all servers. Retries until at least one responds or the client's timeout
/// expires.
pub(crate) async fn revoke(client: &Client, lease: &LeaseId) -> Result<DeleteOutcome, Error> {
    let deadline = Instant::now() + client.options().timeout;
    let mut backoff = Backoff::default();
    let mut result = revoke_once(client, lease, deadline).await;
    loop {
        let pause = backoff.next(1, client.env());
        let is_retryable = result.as_ref().err().and_then(Error::cause).is_some_and(is_temporary);
        if !is_retryable || Instant::now() + pause >= deadline {
            return result;
        }
        sleep(pause).await;
        match revoke_once(client, lease, deadline).await {
            // An earlier attempt may have been applied (protocol C3).
            Err(Error::NotApplied(_)) => {}
            later => result = later,
        }
    }
}

/// Asks every server once to revoke leases that the client has lost. Failures are ignored, because
/// nobody keeps these leases alive and most have already expired.
pub(crate) async fn revoke_lost(client: &Client, leases: &[LeaseId]) {
    let deadline = Instant::now() + client.options().timeout;
    join_all(leases.iter().map(|lease| revoke_once(client, lease, deadline))).await;
}

/// Deletes a holder's entry on every server that has it under one of these leases. Returns whether
/// any server deleted it.
///
/// The entry is first looked up on each server. Deleting by a fencing token deletes all grants of
/// that holder that the server knows (protocol A7), so the client's own token could delete a twin's
/// grant.
pub(crate) async fn end_entry(client: &Client, holder: &Holder, leases: &[LeaseId]) -> bool {
    let deadline = Instant::now() + client.options().timeout;
    let ends = client
        .servers()
        .all()
        .into_iter()
        .map(|at| end_entry_at(client, at, holder, leases, deadline));
    join_all(ends).await.contains(&Some(DeleteOutcome::Now))
}

async fn end_entry_at(
    client: &Client,
    at: Position,
    holder: &Holder,
    leases: &[LeaseId],
    deadline: Instant,
) -> Option<DeleteOutcome> {
    let query = match holder.clone() {
        Holder::Owner(name, _) => Query::Whereis { name, token: None },
        Holder::Member(group, member) => Query::Membership { group, member, token: None },
    };
    // A hidden grant would reappear when the partition heals.
    let options =
        CallOptions { include_hidden: true, ..CallOptions::with_timeout(client.options().timeout) };
    let QueryResult::Entry(entry) =
        search::ask_one(client.servers(), at, &query, &options).await?.value
    else {
        return None;
    };
    if entry.holder != *holder || !entry.lease.is_some_and(|lease| leases.contains(&lease)) {
        return None;
    }
    let action = match entry.holder {
        Holder::Owner(name, _) => Action::Unregister { name, token: Some(entry.token) },
        Holder::Member(group, member) => Action::Leave { group, member, token: Some(entry.token) },
    };
    ended(execute_at(client, at, &action, deadline).await.ok()?).ok()
}

/// Asks every server once to revoke a lease. Returns the best result: a success, otherwise a
/// rejection, otherwise the failures of all servers.
async fn revoke_once(
    client: &Client,
    lease: &LeaseId,
    deadline: Instant,
) -> Result<DeleteOutcome, Error> {
    let mut responses = Vec::new();
    let mut unknown = Vec::new();
    let mut not_applied = Vec::new();
    for (at, result) in revoke_at_each(client, lease, deadline).await {
        match result {
            Ok(reply) => responses.push(ended(reply)),
            Err(CommandError::Unknown(cause)) => {
                unknown.push((client.servers().describe(at), cause))
            }
            Err(CommandError::NotApplied(cause)) => {
                not_applied.push((client.servers().describe(at), cause))
            }
        }
    }
    match responses
        .into_iter()
        .max_by_key(|result| (result.is_ok(), *result == Ok(DeleteOutcome::Now)))
    {
        Some(result) => result,
        None if unknown.is_empty() => Err(Error::NotApplied(Causes::ranked(not_applied))),
        None => Err(Error::Unknown(Causes::of_all([unknown, not_applied].concat()))),
    }
}

async fn revoke_at_each(
    client: &Client,
    lease: &LeaseId,
    deadline: Instant,
) -> Vec<(Position, Result<Reply<Outcome>, CommandError>)> {
    let servers = client.servers().all();
    let action = Action::RevokeLease { lease: lease.clone(), by: None };
    let results =
        join_all(servers.iter().map(|at| execute_at(client, *at, &action, deadline))).await;
    servers.into_iter().zip(results).collect()
}

async fn execute_at(
    client: &Client,
    at: Position,
    action: &Action,
    deadline: Instant,
) -> Result<Reply<Outcome>, CommandError> {
    let _turn =
        client.servers().release_turn(at, deadline).await.map_err(CommandError::NotApplied)?;
    let caller = client.servers().caller(at, deadline).await.map_err(CommandError::NotApplied)?;
    let timeout = deadline.saturating_duration_since(Instant::now());
    caller
        .call(Call::execute(Mode::Ap, action), &CallOptions { timeout, ..client.options().clone() })
        .await
}

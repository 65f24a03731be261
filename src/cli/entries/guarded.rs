//! Guarded writes of the command line, whose abandoned attempts must not undo later writes.
//!
//! A library orders a holder's writes by the epoch of its lease (protocol C6), but a command is a
//! new process without a lease. It has two substitutes:
//!
//! - Under `quorate lock`, it raises the epoch of the lock's lease, and writes with that epoch.
//! - A write that is guarded by a fencing token also depends on the revisions of the names that it
//!   writes. That covers other holders too, but neither members nor a name that is free again.

use std::collections::BTreeSet;
use std::env;

use futures_util::future::try_join_all;
use quorate_api::{Action, GUARDS_MAX, Guard, Name, Outcome, Rejection, Reply};
use quorate_client::{BorrowedEpoch, Call, CallOptions, Client, Error};
use tokio::time::Instant;

/// Executes commands as a transaction, and returns their outcomes or the rejection.
pub(crate) async fn execute(
    client: &Client,
    guards: &[Guard],
    actions: &[Action],
    keeps_meta: bool,
) -> Result<Reply<Result<Vec<Outcome>, Rejection>>, Error> {
    let names = names_to_condition(guards, actions);
    let reader =
        client.with_options(CallOptions { large_meta: Some(false), ..client.options().clone() });
    let _epoch = borrow_lock_epoch(&reader, guards).await.map_err(not_applied)?;

    let began = Instant::now();
    loop {
        let mut all_guards = guards.to_vec();
        let entries = try_join_all(names.iter().map(|&name| reader.whereis(name))).await;
        for (&name, entry) in names.iter().zip(entries.map_err(not_applied)?) {
            all_guards.push(match entry {
                Some(entry) => Guard::Revision(name.clone(), entry.revision),
                None => Guard::Absent(name.clone()),
            });
        }

        let call = Call::guarded_batch(client.mode(), &all_guards, actions);
        let reply = client.call(if keeps_meta { call.keeping_meta() } else { call }).await?;

        // The user's guards come first, so they have held if one of the added ones has failed.
        let has_raced = match &reply.value {
            Err(Rejection::GuardFailed { name, .. }) => names.contains(name),
            _ => false,
        };
        if !has_raced || began.elapsed() >= client.options().timeout {
            return Ok(reply);
        }
    }
}

/// Shuts out the abandoned writes of earlier commands, if a guard names the lock under which this
/// command runs. Any other holder may not be using epochs, and must not be given one.
async fn borrow_lock_epoch(
    client: &Client,
    guards: &[Guard],
) -> Result<Option<BorrowedEpoch>, Error> {
    let Ok(own_token) = env::var("QUORATE_FENCING_TOKEN") else { return Ok(None) };
    let lock = guards.iter().find_map(|guard| match guard {
        Guard::Token(name, token) if token.to_string() == own_token => Some((name, *token)),
        _ => None,
    });
    let Some((name, token)) = lock else { return Ok(None) };

    // If the lock is lost, the guard fails.
    let Some(entry) = client.whereis(name).await?.filter(|it| it.token == token) else {
        return Ok(None);
    };
    match client.borrow_epoch(&entry).await {
        // The lease has ended, or this command has another credential than the lock.
        Err(error) if !error.is_transient() => Ok(None),
        result => result,
    }
}

/// Returns the names that a holder's write changes, except for those that have a guard already.
fn names_to_condition<'a>(guards: &[Guard], actions: &'a [Action]) -> BTreeSet<&'a Name> {
    if !guards.iter().any(|guard| matches!(guard, Guard::Token(..))) {
        return BTreeSet::new();
    }

    let written = actions.iter().filter_map(|action| match action {
        Action::Register { name, .. } | Action::Unregister { name, .. } => Some(name),
        _ => None,
    });
    let unguarded = written.filter(|name| guards.iter().all(|guard| guard.name() != Some(*name)));
    unguarded.take(GUARDS_MAX.saturating_sub(guards.len())).collect()
}

/// Reports a failed preparation as the failure of the write, which has not been sent.
fn not_applied(error: Error) -> Error {
    match error {
        Error::NoResponse(causes) | Error::Unknown(causes) => Error::NotApplied(causes),
        error => error,
    }
}

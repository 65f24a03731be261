//! `register` and `join` without `--meta`, which preserve the entry's current metadata.
//!
//! Over HTTP, every write replaces the metadata. These commands therefore write nothing if the
//! entry is already as requested. Otherwise they copy its metadata into the write. Where the API
//! allows it, the write's condition is *tightened* to a compare-and-set, so that a concurrent
//! update of the metadata is not overwritten. If the compare-and-set fails, the rejection contains
//! the new entry, and the write is tried again.
//!
//! For example, `register db --owner a --token 7` finds that `a` owns `db` with fencing token 7, at
//! revision 12 and with the metadata `{"port":1}`. The command then writes `{"port":1}` on the
//! condition that the entry is still at revision 12.

use std::time::Instant;

use quorate_api::{Action, Condition, Entry, Outcome, Query, QueryResult, Rejection, Reply};
use quorate_client::{Client, Error};

/// Applies a registration or a join without erasing metadata. All requests share one timeout.
pub(crate) async fn execute(client: &Client, action: &Action) -> Result<Reply<Outcome>, Error> {
    let deadline = Instant::now() + client.options().timeout;

    let mut current = None;
    if let Some(query) = lookup(action) {
        let Reply { value, revision, provenance } =
            client.query(&query).await.map_err(not_applied)?;
        if let QueryResult::Entry(entry) = value {
            if let Some(value) = outcome_without_write(client, action, &entry) {
                return Ok(Reply { value, revision, provenance });
            }
            current = Some(entry);
        }
    }

    write_with_retries(client, action, current, deadline).await
}

/// Writes the action with the metadata of `current`, the entry as it was last seen. Tries again
/// until the deadline whenever the entry turns out to have changed.
async fn write_with_retries(
    client: &Client,
    action: &Action,
    mut current: Option<Entry>,
    deadline: Instant,
) -> Result<Reply<Outcome>, Error> {
    // The error of an attempt that may have been applied. It outranks later errors and the
    // deadline, because the user must not conclude that nothing was written.
    let mut unknown = None;

    loop {
        let attempt = with_meta_of(action, current.as_ref());
        let time_left = deadline.saturating_duration_since(Instant::now());
        let reply = match client.with_timeout(time_left).execute(&attempt).await {
            Ok(reply) => reply,
            // The client does not retry a conditional write. If the user's original request is
            // idempotent, it is retried here, once.
            Err(error @ Error::Unknown(_))
                if action.retry_is_safe() && unknown.is_none() && Instant::now() < deadline =>
            {
                unknown = Some(error);
                continue;
            }
            Err(error) => return Err(unknown.unwrap_or(error)),
        };

        // The reply is final, unless a condition has failed that the user did not ask for.
        let was_tightened = condition_of(&attempt) != condition_of(action);
        if !was_tightened {
            return Ok(reply);
        }
        current = match &reply.value {
            Outcome::Rejected(Rejection::NameExists { current }) => Some(current.clone()),
            Outcome::Rejected(Rejection::RevisionStale { current }) => current.clone(),
            _ => return Ok(reply),
        };

        // The entry in the rejection may make another attempt unnecessary.
        if let Some(entry) = &current
            && let Some(value) = outcome_without_write(client, action, entry)
        {
            return Ok(Reply { value, ..reply });
        }

        if Instant::now() >= deadline {
            return match unknown {
                Some(error) => Err(error),
                None => Ok(reply),
            };
        }
    }
}

/// Returns the query for the current entry. A name that should be free is not looked up, because
/// the rejection of the first write contains its entry.
fn lookup(action: &Action) -> Option<Query> {
    match action.clone() {
        Action::Register { condition: Condition::Free | Condition::Absent, .. } => None,
        Action::Register { name, .. } => Some(Query::Whereis { name, token: None }),
        Action::Join { group, member, .. } => {
            Some(Query::Membership { group, member, token: None })
        }
        _ => None,
    }
}

/// Reports a failed lookup as "not applied", because the write has not been sent.
fn not_applied(error: Error) -> Error {
    match error {
        Error::NoResponse(causes) => Error::NotApplied(causes),
        other => other,
    }
}

/// Returns the outcome of an action that would not change the current entry, or `None` if the
/// action has to be sent.
fn outcome_without_write(client: &Client, action: &Action, current: &Entry) -> Option<Outcome> {
    let has_same_lease = action.lease_bound_to() == current.lease.as_ref();
    let is_as_requested = match action {
        Action::Register { owner, condition: Condition::Free, .. } => {
            if !has_same_lease || owner.as_str() != current.holder_text() {
                return Some(Outcome::Rejected(Rejection::NameTaken { current: current.clone() }));
            }
            true
        }
        Action::Join { .. } => has_same_lease,
        _ => false,
    };

    // Only a write waits for the acknowledgements that `--w` asks for.
    if !is_as_requested || client.options().acks.is_some() {
        return None;
    }
    Some(Outcome::Held { entry: current.clone() })
}

/// Returns the action with the holder's current metadata, and with a tightened condition where
/// possible. A join and a takeover cannot have such a condition.
fn with_meta_of(action: &Action, current: Option<&Entry>) -> Action {
    let mut action = action.clone();
    match (&mut action, current) {
        // `Free` would also succeed if this owner had the name, and would erase its metadata.
        (Action::Register { condition: condition @ Condition::Free, .. }, None) => {
            *condition = Condition::Absent
        }

        // Only the same owner keeps the metadata.
        (Action::Register { owner, meta, condition, .. }, Some(current))
            if owner.as_str() == current.holder_text() =>
        {
            *meta = current.meta.clone();

            // If the entry meets the user's condition, it still does as long as it is unchanged.
            let can_be_tightened = matches!(condition, Condition::Free | Condition::Present)
                || *condition == Condition::Token(current.token);
            if can_be_tightened {
                *condition = Condition::Unchanged(current.revision.clone());
            }
        }

        (Action::Join { meta, .. }, Some(current)) => *meta = current.meta.clone(),
        _ => {}
    }
    action
}

fn condition_of(action: &Action) -> Option<&Condition> {
    match action {
        Action::Register { condition, .. } => Some(condition),
        _ => None,
    }
}

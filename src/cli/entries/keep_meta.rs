//! `register` and `join` without `--meta`, which preserve the entry's current metadata.
//!
//! Over HTTP, every write replaces the metadata. These commands therefore write nothing if the
//! entry is already as requested. Otherwise they copy its metadata, with compare-and-set where the
//! API supports it.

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

    let mut unknown = None;
    loop {
        let attempt = with_meta_of(action, current.as_ref());
        let time_left = deadline.saturating_duration_since(Instant::now());
        let reply = match client.with_timeout(time_left).execute(&attempt).await {
            Ok(reply) => reply,
            // The client does not retry a conditional write, but the user's original request is
            // idempotent.
            Err(error @ Error::Unknown(_))
                if action.retry_is_safe() && unknown.is_none() && Instant::now() < deadline =>
            {
                unknown = Some(error);
                continue;
            }
            Err(error) => return Err(unknown.unwrap_or(error)),
        };

        current = match &reply.value {
            _ if condition_of(&attempt) == condition_of(action) => return Ok(reply),
            Outcome::Rejected(Rejection::NameExists { current }) => Some(current.clone()),
            Outcome::Rejected(Rejection::RevisionStale { current }) => current.clone(),
            _ => return Ok(reply),
        };
        if let Some(value) =
            current.as_ref().and_then(|entry| outcome_without_write(client, action, entry))
        {
            return Ok(Reply { value, ..reply });
        }
        if Instant::now() >= deadline {
            return unknown.map_or(Ok(reply), Err);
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

/// Returns the outcome of a command that would not change the current entry.
fn outcome_without_write(client: &Client, action: &Action, current: &Entry) -> Option<Outcome> {
    let has_same_lease = action.lease_bound_to() == current.lease.as_ref();
    match action {
        Action::Register { owner, condition: Condition::Free, .. } => {
            if !has_same_lease || owner.as_str() != current.holder_text() {
                return Some(Outcome::Rejected(Rejection::NameTaken { current: current.clone() }));
            }
        }
        Action::Join { .. } if has_same_lease => {}
        _ => return None,
    }
    // Only a write waits for the acknowledgements that `--w` asks for.
    client.options().acks.is_none().then(|| Outcome::Held { entry: current.clone() })
}

/// Returns the command with the holder's current metadata. Where possible, its condition is
/// tightened so that it fails after a concurrent update. A join and a takeover cannot have such a
/// condition.
fn with_meta_of(action: &Action, current: Option<&Entry>) -> Action {
    let mut action = action.clone();
    match (&mut action, current) {
        (Action::Register { condition: condition @ Condition::Free, .. }, None) => {
            *condition = Condition::Absent
        }
        (Action::Register { owner, meta, condition, .. }, Some(current))
            if owner.as_str() == current.holder_text() =>
        {
            *meta = current.meta.clone();
            if [Condition::Free, Condition::Present, Condition::Token(current.token)]
                .contains(condition)
            {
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

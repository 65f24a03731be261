//! `register` and `join` without `--meta`, which preserve the entry's current metadata.
//!
//! These commands write nothing if the entry is already as requested. Otherwise a server of `cp`
//! keeps the metadata as it applies the write. The servers of `ap` cannot do that, so the commands
//! copy the metadata that they have read into the write.
//!
//! The metadata may change between the read and the write. Where the API allows it, the user's
//! condition is therefore *tightened* to a compare-and-set. For example, `register db --owner a
//! --token 7` finds that `a` owns `db` with fencing token 7, at revision 12 and with the metadata
//! `{"port":1}`. The command writes `{"port":1}` on the condition that the entry is still at
//! revision 12. If it is not, the rejection contains the new entry, and the command tries again.

use std::time::Instant;

use quorate_api::{
    Action, Condition, Entry, Mode, Outcome, Owner, Query, QueryResult, Rejection, Reply,
};
use quorate_client::{Call, Client, Error};

/// Applies a registration or a join without erasing metadata. All requests share one timeout.
pub(crate) async fn execute(client: &Client, action: &Action) -> Result<Reply<Outcome>, Error> {
    let deadline = Instant::now() + client.options().timeout;

    // A name that should be free is not looked up, because the rejection of the first write
    // contains its entry.
    let query = match action.clone() {
        Action::Join { group, member, .. } => Query::Membership { group, member, token: None },
        Action::Register { name, condition, .. }
            if !matches!(condition, Condition::Free | Condition::Absent) =>
        {
            Query::Whereis { name, token: None }
        }
        _ => return write(client, action, None, deadline).await,
    };
    let Reply { value, revision, provenance } = client.query(&query).await.map_err(not_applied)?;
    let QueryResult::Entry(current) = value else {
        return write(client, action, None, deadline).await;
    };

    match outcome_without_write(client, action, &current) {
        Some(outcome) => Ok(Reply { value: outcome, revision, provenance }),
        None => write(client, action, Some(current), deadline).await,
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
            has_same_lease && is_owned_by(current, owner)
        }
        Action::Join { .. } => has_same_lease,
        _ => return None,
    };

    // Only a write waits for the acknowledgements that `--w` asks for.
    if is_as_requested && client.options().acks.is_none() {
        return Some(Outcome::Held { entry: current.clone() });
    }

    // A server would reject the registration, because it asks for a free name.
    if !is_as_requested && matches!(action, Action::Register { .. }) {
        return Some(Outcome::Rejected(Rejection::NameTaken { current: current.clone() }));
    }
    None
}

/// Writes the action with the metadata of `current`, the entry as it was last seen. Tries again
/// until the deadline whenever the entry turns out to have changed.
async fn write(
    client: &Client,
    action: &Action,
    mut current: Option<Entry>,
    deadline: Instant,
) -> Result<Reply<Outcome>, Error> {
    loop {
        let attempt = Attempt::new(action, current.as_ref());
        let client = &client.with_timeout(deadline.saturating_duration_since(Instant::now()));

        // No condition protects the metadata, so the server has to keep it.
        if !attempt.is_tightened && client.mode() == Mode::Cp {
            return client.call(Call::execute(Mode::Cp, action).keeping_meta()).await;
        }
        let reply = client.execute(&attempt.action).await?;

        // The reply is final, unless a condition has failed that the user did not ask for.
        if !attempt.is_tightened {
            return Ok(reply);
        }
        current = match &reply.value {
            Outcome::Rejected(Rejection::NameExists { current }) => Some(current.clone()),
            Outcome::Rejected(Rejection::RevisionStale { current }) => current.clone(),
            _ => return Ok(reply),
        };

        // The entry in the rejection may make another attempt unnecessary.
        if let Some(entry) = &current
            && let Some(outcome) = outcome_without_write(client, action, entry)
        {
            return Ok(Reply { value: outcome, ..reply });
        }

        if Instant::now() >= deadline {
            return Ok(reply);
        }
    }
}

/// The user's action, adapted to the entry as it was last seen.
struct Attempt {
    action: Action,
    /// True if the action has a stricter condition than the user's.
    is_tightened: bool,
}

impl Attempt {
    fn new(requested: &Action, current: Option<&Entry>) -> Self {
        let mut action = requested.clone();
        let mut is_tightened = false;

        match (&mut action, current) {
            // `Free` would also succeed if this owner had the name, and would erase its metadata.
            (Action::Register { condition, .. }, None) if *condition == Condition::Free => {
                *condition = Condition::Absent;
                is_tightened = true;
            }

            // Only the same owner keeps the metadata.
            (Action::Register { owner, meta, condition, .. }, Some(current))
                if is_owned_by(current, owner) =>
            {
                *meta = current.meta.clone();
                if can_tighten(condition, current) {
                    *condition = Condition::Unchanged(current.revision.clone());
                    is_tightened = true;
                }
            }

            // The API has no conditional join.
            (Action::Join { meta, .. }, Some(current)) => *meta = current.meta.clone(),
            _ => {}
        }
        Self { action, is_tightened }
    }
}

/// Returns whether "the owner's entry is unchanged" can replace the user's condition.
fn can_tighten(condition: &Condition, current: &Entry) -> bool {
    match condition {
        // An entry that meets the condition still does as long as it is unchanged.
        Condition::Free | Condition::Present => true,
        Condition::Token(token) => *token == current.token,
        // A takeover is unconditional, and the other two are compare-and-sets already.
        Condition::Takeover | Condition::Unchanged(_) | Condition::Absent => false,
    }
}

fn is_owned_by(entry: &Entry, owner: &Owner) -> bool {
    entry.holder_text() == owner.as_str()
}

//! The referee's calls to systems by others. Each system provides an [`EntryStore`]; names and
//! group members are both entries that have one owner and a token.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::NodeId;
use quorate_client::{Caller, CommandError};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::run::history::{EndResult, JoinResult, MembersResult, Operation, RegisterResult, View, WhereisResult};
use crate::run::system::{Completion, SystemClient};

/// Why a call has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The call has no effect, now or later.
    #[error("{0}")]
    NotApplied(String),
    /// The call may have had an effect, or may yet.
    #[error("{0}")]
    Unknown(String),
}

pub type CallResult<T> = Result<T, CallError>;

impl CallError {
    /// Returns the error for an answer that does not fit the call.
    pub fn unexpected(answer: impl Debug) -> Self {
        Self::Unknown(format!("an answer that does not fit the call: {answer:?}"))
    }

    /// Returns the same error for a step that is not the change itself: whatever became of the
    /// step, the call was not applied.
    pub fn before_change(self) -> Self {
        let (Self::NotApplied(why) | Self::Unknown(why)) = self;
        Self::NotApplied(why)
    }
}

impl From<CommandError> for CallError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::NotApplied(cause) => Self::NotApplied(cause.to_string()),
            CommandError::Unknown(cause) => Self::Unknown(cause.to_string()),
        }
    }
}

/// The key of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum EntryKey {
    Name(String),
    Member { group: String, member: String },
}

impl EntryKey {
    /// Returns the entry's key in a key-value store.
    pub fn path(&self) -> String {
        match self {
            Self::Name(name) => format!("n/{name}"),
            Self::Member { group, member } => format!("{}{member}", Self::group_prefix(group)),
        }
    }

    /// Returns what the keys of all members of a group begin with.
    pub fn group_prefix(group: &str) -> String {
        format!("g/{group}/")
    }
}

/// An entry after an attempt to create it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEntry {
    /// Whether this attempt created the entry.
    pub is_new: bool,
    pub owner: String,
    pub token: String,
    /// The revision of the whole store, if the system has one.
    pub revision: Option<u64>,
}

/// The calls of a client, in the protocol of one system.
#[async_trait]
pub trait EntryStore: Send {
    /// Creates an entry unless it exists, and returns the entry that exists then.
    async fn create(&mut self, key: EntryKey, owner: &str, deadline: Instant) -> CallResult<StoredEntry>;
    /// Removes an entry; with a token only if the entry still has that token.
    async fn remove(&mut self, key: EntryKey, token: Option<&str>, deadline: Instant) -> CallResult<EndResult>;
    /// Returns the owner and token of a name.
    async fn whereis(&mut self, name: &str, deadline: Instant) -> CallResult<Option<(String, String)>>;
    /// Returns the members of a group, and the revision of the store if the system has one.
    async fn members(&mut self, group: &str, deadline: Instant) -> CallResult<(BTreeSet<String>, Option<u64>)>;
}

/// A client of the referee that calls a store.
pub struct StoreClient<S>(pub S);

#[async_trait]
impl<S: EntryStore> SystemClient for StoreClient<S> {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        completion(operation, call(&mut self.0, operation, deadline).await)
    }
}

/// Makes one call, and returns it with its result. None: the referee does not make such calls to a
/// store.
pub async fn call(
    store: &mut impl EntryStore,
    operation: &Operation,
    deadline: Instant,
) -> CallResult<Option<Operation>> {
    let mut operation = operation.clone();
    match &mut operation {
        Operation::Register { name, owner, result, .. } => {
            let entry = store.create(EntryKey::Name(name.clone()), owner, deadline).await?;
            *result = Some(match entry {
                StoredEntry { is_new: true, token, .. } => RegisterResult::Granted { token },
                StoredEntry { owner: current, token, .. } if current == *owner => RegisterResult::Held { token },
                StoredEntry { owner: current, token, .. } => RegisterResult::Taken { owner: current, token },
            });
        }
        Operation::Join { group, member, result, .. } => {
            let key = EntryKey::Member { group: group.clone(), member: member.clone() };
            let StoredEntry { is_new, token, revision, .. } = store.create(key, member, deadline).await?;
            *result = Some(JoinResult { token, new: is_new, no_lease: false, revision });
        }
        Operation::Unregister { name, token, result } => {
            *result = Some(store.remove(EntryKey::Name(name.clone()), token.as_deref(), deadline).await?);
        }
        Operation::Leave { group, member, token, result } => {
            let key = EntryKey::Member { group: group.clone(), member: member.clone() };
            *result = Some(store.remove(key, token.as_deref(), deadline).await?);
        }
        Operation::Whereis { name, result } => {
            let (owner, token) = store.whereis(name, deadline).await?.unzip();
            *result = Some(WhereisResult { owner, token });
        }
        Operation::Members { group, result } => {
            let (members, revision) = store.members(group, deadline).await?;
            *result = Some(MembersResult { members, twice: BTreeSet::new(), revision });
        }
        _ => return Ok(None),
    }
    Ok(Some(operation))
}

/// Returns the result of [`call`] as the history records it.
pub fn completion(operation: &Operation, result: CallResult<Option<Operation>>) -> Completion {
    match result {
        Ok(Some(operation)) => Completion::Ok(operation),
        Ok(None) => Completion::Fail("this system has no such call".to_owned()),
        Err(CallError::NotApplied(why)) => Completion::Fail(why),
        Err(CallError::Unknown(why)) if operation.is_read() => Completion::Fail(why),
        Err(CallError::Unknown(why)) => Completion::Info(why),
    }
}

/// Builds the view of a node from the keys, owners and tokens of a key-value store.
pub fn view_of_keys(node: NodeId, entries: impl IntoIterator<Item = (String, String, String)>) -> View {
    let mut view = View { node, names: BTreeMap::new(), groups: BTreeMap::new(), leader: None };
    for (key, owner, token) in entries {
        if let Some(name) = key.strip_prefix("n/") {
            view.names.insert(name.to_owned(), (owner, token));
        } else if let Some((group, member)) = key.strip_prefix("g/").and_then(|rest| rest.split_once('/')) {
            view.groups.entry(group.to_owned()).or_default().insert(member.to_owned());
        }
    }
    view
}

/// Posts JSON to a server, and reads the JSON that it answers.
pub async fn post_json<T: DeserializeOwned>(
    caller: &Caller,
    path: &str,
    body: &Value,
    deadline: Instant,
) -> CallResult<T> {
    let (status, answer) = caller.post(path, body, time_left(deadline)).await?;
    parse_json(status, &answer)
}

fn parse_json<T: DeserializeOwned>(status: u16, answer: &[u8]) -> CallResult<T> {
    if status != 200 {
        return Err(CallError::Unknown(format!("{status}: {}", String::from_utf8_lossy(answer).trim())));
    }
    serde_json::from_slice(answer).map_err(|why| CallError::Unknown(format!("cannot read the answer: {why}")))
}

fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_answer_leaves_the_outcome_unknown() {
        assert_eq!(parse_json::<u64>(200, b"3"), Ok(3));
        assert!(matches!(parse_json::<u64>(200, b"three"), Err(CallError::Unknown(_))));
        assert_eq!(parse_json::<u64>(503, b"busy\n"), Err(CallError::Unknown("503: busy".to_owned())));
    }

    #[test]
    fn a_view_is_built_from_the_keys_that_entries_have() {
        let member = EntryKey::Member { group: "g1".to_owned(), member: "m1".to_owned() };
        let keys = [EntryKey::Name("n1".to_owned()).path(), member.path()];
        let view = view_of_keys(7, keys.map(|key| (key, "owner".to_owned(), "9".to_owned())));
        assert_eq!(view.names, BTreeMap::from([("n1".to_owned(), ("owner".to_owned(), "9".to_owned()))]));
        assert_eq!(view.groups, BTreeMap::from([("g1".to_owned(), BTreeSet::from(["m1".to_owned()]))]));
    }
}

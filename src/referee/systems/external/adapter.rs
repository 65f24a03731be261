//! Translates the referee's operations into requests to an adapter, which is the program that
//! speaks an external system's own protocol.
//!
//! An adapter sees only keys with an owner, so that it needs few types of request:
//!
//! ```text
//! operation    request   key
//! register     create    n/NAME
//! unregister   remove    n/NAME
//! whereis      read      n/NAME
//! join         create    g/GROUP/MEMBER
//! leave        remove    g/GROUP/MEMBER
//! members      list      all keys with the prefix g/GROUP/
//! ```
//!
//! A malformed response is a bug in the adapter, and aborts the run. The content of a well-formed
//! response is attributed to the system, and is checked against its guarantees.

use std::collections::BTreeMap;

use async_trait::async_trait;
use quorate_api::NodeId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::shared::history::{
    EndResult, JoinResult, Operation, RegisterResult, View, WhereisResult,
};
use crate::shared::system::{Completion, SystemClient};
use crate::systems::calls::{CallError, CallResult, completion, members_result};
use crate::systems::messages::{MessageClient, RequestError};

/// The name, group and owner for the trial requests before a run. Views omit them.
pub const TRIAL: &str = "trial";

/// The response to `create`. If the key already existed, it describes the existing key.
#[derive(Deserialize)]
struct CreateOk {
    created: bool,
    owner: Option<String>,
    token: Option<u64>,
}

#[derive(Deserialize)]
struct RemoveOk {
    removed: bool,
}

#[derive(Deserialize)]
struct ReadOk {
    // The owner is null if the key does not exist, but the field must be present.
    #[serde(deserialize_with = "Option::deserialize")]
    owner: Option<String>,
    token: Option<u64>,
}

#[derive(Deserialize)]
struct ListOk {
    keys: Vec<String>,
}

/// The response to `view`: all keys in the local state of the adapter's server.
#[derive(Deserialize)]
struct ViewOk {
    entries: Vec<ViewedEntry>,
}

#[derive(Deserialize)]
struct ViewedEntry {
    key: String,
    owner: Option<String>,
    token: Option<u64>,
}

/// The owner of a key and its fencing token, in the form that the history records.
struct Grant {
    owner: String,
    token: String,
}

/// A validated response to `create`.
struct Creation {
    is_new: bool,
    grant: Grant,
}

/// The reason why a response is malformed, for the author of the adapter.
type Malformed = String;

/// A client of one node's adapter.
pub struct AdapterClient {
    pub client: MessageClient,
    /// True if the system has fencing tokens. If not, the owner identifies the grant of a name.
    /// Nothing identifies a membership then, because the same member may join again.
    pub has_tokens: bool,
}

#[async_trait]
impl SystemClient for AdapterClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        let result = self.perform(operation.clone(), deadline).await;

        // A broken adapter is about to end the run. The operation stays open until then, because
        // its failure would count against the availability of the server.
        if result.is_err() && self.client.program.check().is_err() {
            return std::future::pending().await;
        }
        completion(operation, result)
    }
}

impl AdapterClient {
    /// Performs an operation, and returns it with its result.
    pub async fn perform(
        &self,
        mut operation: Operation,
        deadline: Instant,
    ) -> CallResult<Operation> {
        match &mut operation {
            Operation::Register { name, owner, result, .. } => {
                *result = Some(self.register(name, owner, deadline).await?);
            }
            Operation::Unregister { name, token, result } => {
                *result = Some(self.remove(name_key(name), token.as_deref(), deadline).await?);
            }
            Operation::Whereis { name, result } => {
                *result = Some(self.whereis(name, deadline).await?);
            }
            Operation::Join { group, member, result, .. } => {
                *result = Some(self.join(group, member, deadline).await?);
            }
            Operation::Leave { group, member, token, result } => {
                let key = member_key(group, member);
                *result = Some(self.remove(key, token.as_deref(), deadline).await?);
            }
            Operation::Members { group, result } => {
                *result = Some(members_result(self.members(group, deadline).await?));
            }
            _ => return Err(CallError::unsupported("adapters do not support this operation")),
        }
        Ok(operation)
    }

    async fn register(
        &self,
        name: &str,
        owner: &str,
        deadline: Instant,
    ) -> Result<RegisterResult, RequestError> {
        let Creation { is_new, grant } = self.create(name_key(name), owner, deadline).await?;
        if is_new {
            Ok(RegisterResult::granted(grant.token))
        } else if grant.owner == owner {
            Ok(RegisterResult::Held { token: grant.token })
        } else {
            Ok(RegisterResult::Taken { owner: grant.owner, token: grant.token })
        }
    }

    async fn join(
        &self,
        group: &str,
        member: &str,
        deadline: Instant,
    ) -> Result<JoinResult, RequestError> {
        let key = member_key(group, member);
        let Creation { is_new, grant } = self.create(key, member, deadline).await?;
        let token = if self.has_tokens { grant.token } else { String::new() };
        Ok(JoinResult { token, new: is_new, no_lease: false, revision: None })
    }

    /// Creates a key for `requested_owner`, unless the key exists.
    async fn create(
        &self,
        key: String,
        requested_owner: &str,
        deadline: Instant,
    ) -> Result<Creation, RequestError> {
        let request = json!({"type": "create", "key": key, "owner": requested_owner});
        self.request(request, deadline, |CreateOk { created, mut owner, token }| {
            // An adapter may omit the owner of a new key, but must not name a different one.
            if created {
                let owner = owner.get_or_insert_with(|| requested_owner.to_owned());
                if owner != requested_owner {
                    let reason = "if `created` is true, `owner` has to be the owner in the request";
                    return Err(reason.to_owned());
                }
            }
            Ok(Creation { is_new: created, grant: self.parse_grant(owner, token)? })
        })
        .await
    }

    /// Removes a key. With a `token`, only the grant that the token identifies is removed.
    async fn remove(
        &self,
        key: String,
        token: Option<&str>,
        deadline: Instant,
    ) -> Result<EndResult, RequestError> {
        let mut request = json!({"type": "remove", "key": key});
        match token {
            None => {}
            Some(token) if self.has_tokens => request["token"] = json!(token.parse::<u64>().ok()),
            Some(owner) => request["owner"] = owner.into(),
        }

        let RemoveOk { removed } = self.request(request, deadline, Ok).await?;
        if removed {
            Ok(EndResult::Now)
        } else if token.is_none() {
            Ok(EndResult::Absent)
        } else if self.has_tokens {
            // The system issued this fencing token, so the grant must have ended earlier.
            Ok(EndResult::Before)
        } else {
            // The node may never have seen this owner, while other nodes still show it.
            Ok(EndResult::Never)
        }
    }

    async fn whereis(&self, name: &str, deadline: Instant) -> Result<WhereisResult, RequestError> {
        let request = json!({"type": "read", "key": name_key(name)});
        self.request(request, deadline, |ReadOk { owner, token }| {
            if owner.is_none() {
                return Ok(WhereisResult { owner: None, token: None });
            }
            let Grant { owner, token } = self.parse_grant(owner, token)?;
            Ok(WhereisResult { owner: Some(owner), token: Some(token) })
        })
        .await
    }

    async fn members(&self, group: &str, deadline: Instant) -> Result<Vec<String>, RequestError> {
        let prefix = format!("g/{group}/");
        let request = json!({"type": "list", "prefix": prefix});
        self.request(request, deadline, |ListOk { keys }| {
            let mut members = Vec::new();
            for key in keys {
                let Some(member) = key.strip_prefix(&prefix) else {
                    return Err("each key has to begin with the prefix".to_owned());
                };
                members.push(member.to_owned());
            }
            Ok(members)
        })
        .await
    }

    /// Returns the names and groups in the local state of the adapter's server.
    pub async fn view(&self, node: NodeId, deadline: Instant) -> Result<View, RequestError> {
        let request = json!({"type": "view"});
        self.request(request, deadline, |ViewOk { entries }| self.parse_view(node, entries)).await
    }

    fn parse_view(&self, node: NodeId, entries: Vec<ViewedEntry>) -> Result<View, Malformed> {
        let mut view = View { node, names: BTreeMap::new(), groups: BTreeMap::new(), leader: None };
        for ViewedEntry { key, owner, token } in entries {
            let segments: Vec<&str> = key.split('/').collect();
            match segments[..] {
                ["n", name] => {
                    let Grant { owner, token } = self.parse_grant(owner, token)?;
                    view.names.insert(name.to_owned(), (owner, token));
                }
                ["g", group, member] => {
                    view.groups.entry(group.into()).or_default().insert(member.into());
                }
                _ => return Err(format!("the key {key:?} is neither n/NAME nor g/GROUP/MEMBER")),
            }
        }

        // The trial requests are not in the history, so the checks could not explain their keys.
        view.names.remove(TRIAL);
        view.groups.remove(TRIAL);
        Ok(view)
    }

    /// Validates the fields that describe an existing key.
    fn parse_grant(&self, owner: Option<String>, token: Option<u64>) -> Result<Grant, Malformed> {
        let owner = owner.unwrap_or_default();
        if owner.is_empty() {
            return Err("`owner` is missing or empty".to_owned());
        }
        if !self.has_tokens {
            return Ok(Grant { token: owner.clone(), owner });
        }

        let token = token.ok_or("`token` is missing, although the system's file has \"tokens\"")?;
        Ok(Grant { owner, token: token.to_string() })
    }

    /// Sends a request with the remaining time as its `timeout_ms`. `convert` validates and
    /// converts the response, and its error aborts the run. Pass `Ok` to take the response as is.
    pub async fn request<Response: DeserializeOwned, Converted>(
        &self,
        mut body: Value,
        deadline: Instant,
        convert: impl FnOnce(Response) -> Result<Converted, Malformed>,
    ) -> Result<Converted, RequestError> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        body["timeout_ms"] = json!(remaining.as_millis().max(1));
        self.client.request_and_convert(body, deadline, convert).await
    }
}

fn name_key(name: &str) -> String {
    format!("n/{name}")
}

fn member_key(group: &str, member: &str) -> String {
    format!("g/{group}/{member}")
}

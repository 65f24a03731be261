//! Translates operations into adapter requests. Both names and members are keys with an owner:
//! `n/NAME` and `g/GROUP/MEMBER`.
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
    // The value may be null, but the field must be present.
    #[serde(deserialize_with = "Option::deserialize")]
    owner: Option<String>,
    token: Option<u64>,
}

#[derive(Deserialize)]
struct ListOk {
    keys: Vec<String>,
}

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

pub struct AdapterClient {
    pub client: MessageClient,
    /// True if the system has fencing tokens. If not, the owner identifies the grant of a name.
    /// Nothing identifies a membership then, because the same member may join again.
    pub has_tokens: bool,
}

impl AdapterClient {
    /// Sends a request with the remaining time as its `timeout_ms`. `check` validates the response.
    pub async fn request<T: DeserializeOwned, U>(
        &self,
        mut body: Value,
        deadline: Instant,
        check: impl FnOnce(T) -> Result<U, String>,
    ) -> Result<U, RequestError> {
        body["timeout_ms"] =
            json!(deadline.saturating_duration_since(Instant::now()).as_millis().max(1));
        self.client.request_and(body, deadline, check).await
    }

    /// Returns the owner and the fencing token in the form that the history records.
    fn grant(&self, owner: Option<String>, token: Option<u64>) -> Result<(String, String), String> {
        let owner = owner.filter(|owner| !owner.is_empty()).ok_or("`owner` is missing or empty")?;
        let token = match self.has_tokens {
            true => token
                .ok_or("`token` is missing, although the system's file has \"tokens\"")?
                .to_string(),
            false => owner.clone(),
        };
        Ok((owner, token))
    }

    /// Returns whether the key was created, and its resulting owner and fencing token.
    async fn create(
        &self,
        key: String,
        requested_owner: &str,
        deadline: Instant,
    ) -> CallResult<(bool, (String, String))> {
        let check = |CreateOk { created, owner, token }| match owner {
            Some(owner) if created && owner != requested_owner => {
                Err("if `created` is true, `owner` has to be the owner in the request".into())
            }
            owner => Ok((
                created,
                self.grant(owner.or(created.then(|| requested_owner.to_owned())), token)?,
            )),
        };
        Ok(self
            .request(
                json!({"type": "create", "key": key, "owner": requested_owner}),
                deadline,
                check,
            )
            .await?)
    }

    async fn remove(
        &self,
        key: String,
        token: Option<&str>,
        deadline: Instant,
    ) -> CallResult<EndResult> {
        let mut body = json!({"type": "remove", "key": key});
        let otherwise = match token {
            None => EndResult::Absent,
            Some(token) if self.has_tokens => {
                body["token"] = json!(token.parse::<u64>().ok());
                EndResult::Before
            }
            // The node may never have seen this owner, while other nodes still show it.
            Some(owner) => {
                body["owner"] = owner.into();
                EndResult::Never
            }
        };
        let RemoveOk { removed } = self.request(body, deadline, Ok).await?;
        Ok(if removed { EndResult::Now } else { otherwise })
    }

    /// Performs an operation, and returns it with its result.
    pub async fn respond(
        &self,
        mut operation: Operation,
        deadline: Instant,
    ) -> CallResult<Operation> {
        match &mut operation {
            Operation::Register { name, owner, result, .. } => {
                *result = Some(match self.create(format!("n/{name}"), owner, deadline).await? {
                    (true, (_, token)) => RegisterResult::granted(token),
                    (false, (current, token)) if current == *owner => {
                        RegisterResult::Held { token }
                    }
                    (false, (owner, token)) => RegisterResult::Taken { owner, token },
                });
            }
            Operation::Join { group, member, result, .. } => {
                let (new, (_, token)) =
                    self.create(format!("g/{group}/{member}"), member, deadline).await?;
                let token = if self.has_tokens { token } else { String::new() };
                *result = Some(JoinResult { token, new, no_lease: false, revision: None });
            }
            Operation::Unregister { name, token, result } => {
                *result = Some(self.remove(format!("n/{name}"), token.as_deref(), deadline).await?);
            }
            Operation::Leave { group, member, token, result } => {
                *result = Some(
                    self.remove(format!("g/{group}/{member}"), token.as_deref(), deadline).await?,
                );
            }
            Operation::Whereis { name, result } => {
                let check = |ReadOk { owner, token }| {
                    owner.map(|owner| self.grant(Some(owner), token)).transpose()
                };
                let read = json!({"type": "read", "key": format!("n/{name}")});
                let (owner, token) = self.request(read, deadline, check).await?.unzip();
                *result = Some(WhereisResult { owner, token });
            }
            Operation::Members { group, result } => {
                let prefix = format!("g/{group}/");
                let check = |ListOk { keys }| {
                    let members =
                        keys.iter().map(|key| key.strip_prefix(&prefix).map(str::to_owned));
                    members
                        .collect::<Option<Vec<_>>>()
                        .ok_or("each key has to begin with the prefix".to_owned())
                };
                let members = self
                    .request(json!({"type": "list", "prefix": prefix}), deadline, check)
                    .await?;
                *result = Some(members_result(members));
            }
            _ => {
                return Err(CallError::unsupported("adapters do not support this operation"));
            }
        }
        Ok(operation)
    }

    pub async fn view(&self, node: NodeId, deadline: Instant) -> Result<View, RequestError> {
        let check = |ViewOk { entries }| {
            let mut view =
                View { node, names: BTreeMap::new(), groups: BTreeMap::new(), leader: None };
            for ViewedEntry { key, owner, token } in entries {
                match key.split('/').collect::<Vec<_>>()[..] {
                    ["n", name] => {
                        view.names.insert(name.to_owned(), self.grant(owner, token)?);
                    }
                    ["g", group, member] => {
                        view.groups.entry(group.into()).or_default().insert(member.into());
                    }
                    _ => {
                        return Err(format!(
                            "the key {key:?} is neither n/NAME nor g/GROUP/MEMBER"
                        ));
                    }
                }
            }
            view.names.remove(TRIAL);
            view.groups.remove(TRIAL);
            Ok(view)
        };
        self.request(json!({"type": "view"}), deadline, check).await
    }
}

#[async_trait]
impl SystemClient for AdapterClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        let result = self.respond(operation.clone(), deadline).await;

        // A broken adapter ends the run in a moment. The operation stays open until then, because
        // its failure would count against the availability of the server.
        if result.is_err() && self.client.program.check().is_err() {
            return std::future::pending().await;
        }
        completion(operation, result)
    }
}

//! Maps Maelstrom's `broadcast` workload to groups. Each join broadcasts a new number, and members
//! never leave.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use quorate_api::NodeId;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::router::{NodeClient, node_name};
use crate::shared::conventions::MESSAGE_PREFIX;
use crate::shared::history::{JoinResult, Operation};
use crate::shared::system::{Completion, SystemClient};
use crate::systems::calls::{CallError, CallResult, completion, members_result};
use crate::systems::lock;

/// The group for messages that a node returns although no client has sent them.
const NEVER_SENT: &str = "never-sent";

/// The group of each message that was sent.
pub type SentMessages = Arc<Mutex<BTreeMap<u64, String>>>;

/// Returns the request that gives each node its neighbours in a square grid, Maelstrom's default.
pub fn topology(nodes: &[NodeId]) -> Value {
    let width = (nodes.len() as f64).sqrt().ceil() as u64;
    let neighbours = |node: NodeId| {
        let distance =
            |(a, b): (u64, u64)| (a / width).abs_diff(b / width) + (a % width).abs_diff(b % width);
        nodes
            .iter()
            .filter(|other| distance((node - 1, *other - 1)) == 1)
            .map(|other| node_name(*other))
            .collect()
    };
    let grid: BTreeMap<String, Vec<String>> =
        nodes.iter().map(|node| (node_name(*node), neighbours(*node))).collect();
    json!({"type": "topology", "topology": grid})
}

pub struct BroadcastClient {
    pub client: NodeClient,
    pub sent: SentMessages,
}

impl BroadcastClient {
    /// Returns the members of all groups that the node shows.
    pub async fn groups(
        &self,
        deadline: Instant,
    ) -> CallResult<BTreeMap<String, BTreeSet<String>>> {
        let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
        for (group, member) in self.read(deadline).await? {
            groups.entry(group).or_default().insert(member);
        }
        Ok(groups)
    }

    async fn read(&self, deadline: Instant) -> CallResult<Vec<(String, String)>> {
        #[derive(Deserialize)]
        struct ReadOk {
            // Go writes an empty list as null.
            #[serde(deserialize_with = "Option::deserialize")]
            // Maelstrom reads the list as a set, so duplicates are allowed.
            messages: Option<BTreeSet<u64>>,
        }
        let ReadOk { messages } = self.client.request(json!({"type": "read"}), deadline).await?;
        let sent = lock(&self.sent);
        let joined = |number: u64| {
            let group = sent.get(&number).map_or(NEVER_SENT, String::as_str);
            (group.to_owned(), format!("{MESSAGE_PREFIX}{number}"))
        };
        Ok(messages.into_iter().flatten().map(joined).collect())
    }

    async fn respond(&self, mut operation: Operation, deadline: Instant) -> CallResult<Operation> {
        match &mut operation {
            Operation::Join { group, member, result, .. } => {
                let number = member
                    .strip_prefix(MESSAGE_PREFIX)
                    .and_then(|number| number.parse::<u64>().ok());
                let number = number
                    .ok_or_else(|| CallError::unsupported(format!("{member} is not a message")))?;
                lock(&self.sent).insert(number, group.clone());
                self.client
                    .request::<IgnoredAny>(
                        json!({"type": "broadcast", "message": number}),
                        deadline,
                    )
                    .await?;
                let token = member.clone();
                *result = Some(JoinResult { token, new: true, no_lease: false, revision: None });
            }
            Operation::Members { group, result } => {
                let all = self.read(deadline).await?.into_iter();
                *result = Some(members_result(
                    all.filter(|(of, _)| of == group).map(|(_, member)| member),
                ));
            }
            _ => {
                return Err(CallError::unsupported("broadcast has only joins and lists"));
            }
        }
        Ok(operation)
    }
}

#[async_trait]
impl SystemClient for BroadcastClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        completion(operation, self.respond(operation.clone(), deadline).await)
    }
}

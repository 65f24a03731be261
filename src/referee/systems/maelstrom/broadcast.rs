//! Groups in the workload `broadcast`. Each join is a message with a new number, and nobody leaves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use quorate_api::NodeId;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::run::history::{JoinResult, Operation};
use crate::run::system::{Completion, SystemClient};
use crate::systems::calls::{CallError, CallResult, completion, members_result};
use crate::systems::lock;
use crate::systems::messages::{MessageClient, node_name};

/// The group of numbers that a node shows although nobody has sent them.
const NEVER_SENT: &str = "never-sent";

/// Group and member of the messages 0, 1, …
pub type SentMessages = Arc<Mutex<Vec<(String, String)>>>;

/// Returns the request that gives each node its neighbours in a square grid, Maelstrom's default.
pub fn topology(nodes: &[NodeId]) -> Value {
    let width = (nodes.len() as f64).sqrt().ceil() as u64;
    let neighbours = |node: NodeId| {
        let distance = |(a, b): (u64, u64)| (a / width).abs_diff(b / width) + (a % width).abs_diff(b % width);
        nodes.iter().filter(|other| distance((node - 1, *other - 1)) == 1).map(|other| node_name(*other)).collect()
    };
    let grid: BTreeMap<String, Vec<String>> = nodes.iter().map(|node| (node_name(*node), neighbours(*node))).collect();
    json!({"type": "topology", "topology": grid})
}

pub struct BroadcastClient {
    pub client: MessageClient,
    pub sent: SentMessages,
}

impl BroadcastClient {
    /// Returns the members of all groups that the node shows.
    pub async fn groups(&self, deadline: Instant) -> CallResult<BTreeMap<String, BTreeSet<String>>> {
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
            messages: Option<Vec<usize>>,
        }
        let ReadOk { messages } = self.client.request(json!({"type": "read"}), deadline).await?;
        let sent = lock(&self.sent);
        let joined = |number: usize| sent.get(number).cloned().unwrap_or((NEVER_SENT.to_owned(), number.to_string()));
        Ok(messages.into_iter().flatten().map(joined).collect())
    }

    async fn answer(&self, mut operation: Operation, deadline: Instant) -> CallResult<Operation> {
        match &mut operation {
            Operation::Join { group, member, result, .. } => {
                let number = {
                    let mut sent = lock(&self.sent);
                    sent.push((group.clone(), member.clone()));
                    sent.len() - 1
                };
                self.client.request::<IgnoredAny>(json!({"type": "broadcast", "message": number}), deadline).await?;
                let token = format!("message-{number}");
                *result = Some(JoinResult { token, new: true, no_lease: false, revision: None });
            }
            Operation::Members { group, result } => {
                let all = self.read(deadline).await?.into_iter();
                *result = Some(members_result(all.filter(|(of, _)| of == group).map(|(_, member)| member)));
            }
            _ => return Err(CallError::NotApplied("broadcast has only joins and lists".to_owned())),
        }
        Ok(operation)
    }
}

#[async_trait]
impl SystemClient for BroadcastClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        completion(operation, self.answer(operation.clone(), deadline).await)
    }
}

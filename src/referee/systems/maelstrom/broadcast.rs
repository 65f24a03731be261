//! The client for Maelstrom's `broadcast` workload, in which every node must eventually learn each
//! number (a *message*) that a client has given to any node.
//!
//! The referee checks groups, so this client presents the messages as members that never leave. A
//! member's name is [`MESSAGE_PREFIX`] followed by a number, and joining broadcasts that number.
//! The nodes keep a single set of numbers and know nothing about groups, so the clients remember
//! the group of each number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_api::NodeId;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::network::node_name;
use super::router::NodeClient;
use crate::shared::conventions::MESSAGE_PREFIX;
use crate::shared::history::{JoinResult, Operation};
use crate::shared::system::{Completion, SystemClient};
use crate::systems::calls::{CallError, CallResult, completion, members_result};

/// The group for messages that a node returns although no client has sent them.
const NEVER_SENT: &str = "never-sent";

/// The group of each message that was sent, shared by all clients.
pub type SentMessages = Arc<Mutex<BTreeMap<u64, String>>>;

/// The response to `read`.
#[derive(Deserialize)]
struct ReadOk {
    // The field must be present, but may be null, because Go writes an empty list as null.
    // Maelstrom reads the list as a set, so duplicates are allowed.
    #[serde(deserialize_with = "Option::deserialize")]
    messages: Option<BTreeSet<u64>>,
}

/// A message, presented as a member of a group.
struct Membership {
    group: String,
    member: String,
}

pub struct BroadcastClient {
    pub client: NodeClient,
    pub sent: SentMessages,
}

#[async_trait]
impl SystemClient for BroadcastClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        completion(operation, self.perform(operation.clone(), deadline).await)
    }
}

impl BroadcastClient {
    /// Performs an operation, and returns it with its result.
    async fn perform(&self, mut operation: Operation, deadline: Instant) -> CallResult<Operation> {
        match &mut operation {
            Operation::Join { group, member, result, .. } => {
                *result = Some(self.join(group, member, deadline).await?);
            }
            Operation::Members { group, result } => {
                let mut memberships = self.read(deadline).await?;
                memberships.retain(|membership| membership.group == *group);
                let members = memberships.into_iter().map(|membership| membership.member);
                *result = Some(members_result(members));
            }
            _ => return Err(CallError::unsupported("broadcast has only joins and lists")),
        }
        Ok(operation)
    }

    /// Broadcasts the number in a member's name.
    async fn join(&self, group: &str, member: &str, deadline: Instant) -> CallResult<JoinResult> {
        let Some(number) = message_number(member) else {
            return Err(CallError::unsupported(format!("{member} is not a message")));
        };

        // Another client may read the number before this request has returned.
        self.sent.lock().insert(number, group.to_owned());
        let request = json!({"type": "broadcast", "message": number});
        self.client.request::<IgnoredAny>(request, deadline).await?;

        Ok(JoinResult { token: member.to_owned(), new: true, no_lease: false, revision: None })
    }

    /// Returns the members of all groups that the node shows.
    pub async fn groups(
        &self,
        deadline: Instant,
    ) -> CallResult<BTreeMap<String, BTreeSet<String>>> {
        let mut groups = BTreeMap::<String, BTreeSet<String>>::new();
        for Membership { group, member } in self.read(deadline).await? {
            groups.entry(group).or_default().insert(member);
        }
        Ok(groups)
    }

    /// Reads all messages that the node has.
    async fn read(&self, deadline: Instant) -> CallResult<Vec<Membership>> {
        let ReadOk { messages } = self.client.request(json!({"type": "read"}), deadline).await?;

        let sent = self.sent.lock();
        let mut memberships = Vec::new();
        for number in messages.unwrap_or_default() {
            let group = sent.get(&number).map_or(NEVER_SENT, String::as_str).to_owned();
            memberships.push(Membership { group, member: format!("{MESSAGE_PREFIX}{number}") });
        }
        Ok(memberships)
    }
}

fn message_number(member: &str) -> Option<u64> {
    member.strip_prefix(MESSAGE_PREFIX)?.parse().ok()
}

/// Returns the request that gives each node its neighbours in a square grid, Maelstrom's default.
/// Among these five nodes, the neighbours of `n1` are `n0`, `n2` and `n4`:
///
/// ```text
/// n0  n1  n2
/// n3  n4
/// ```
pub fn topology(nodes: &[NodeId]) -> Value {
    let width = (nodes.len() as f64).sqrt().ceil() as u64;

    let mut grid = BTreeMap::new();
    for &node in nodes {
        let neighbours = nodes.iter().copied().filter(|other| are_adjacent(node, *other, width));
        grid.insert(node_name(node), neighbours.map(node_name).collect::<Vec<_>>());
    }
    json!({"type": "topology", "topology": grid})
}

/// Returns whether two nodes are next to each other in a grid that is filled row by row.
fn are_adjacent(one: NodeId, other: NodeId, width: u64) -> bool {
    let row = |node: NodeId| (node - 1) / width;
    let column = |node: NodeId| (node - 1) % width;
    row(one).abs_diff(row(other)) + column(one).abs_diff(column(other)) == 1
}

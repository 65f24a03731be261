//! Leadership transfers and membership changes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use quorate_api::{Code, NodeId, Role};
use quorate_client::{Call, CallOptions, Cause, CommandError};
use tokio::time::sleep;

use super::Cluster;
use super::node::Node;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Number of attempts to remove a member through each of the other nodes.
const REMOVE_TRIES: usize = 10;

// Some of these functions wait indefinitely, because their callers apply a timeout.
impl Cluster {
    /// Returns the node that a majority of all nodes considers the leader of `cp`.
    pub(super) async fn cp_leader(&self) -> Option<NodeId> {
        let leaders = self
            .call_all(|caller| async move {
                caller
                    .call(Call::cluster(), &CallOptions::with_timeout(REQUEST_TIMEOUT))
                    .await
                    .ok()?
                    .leader
            })
            .await;
        let mut votes = BTreeMap::<NodeId, usize>::new();
        for leader in leaders.into_iter().filter_map(|(_, leader)| leader) {
            *votes.entry(leader).or_default() += 1;
        }
        let (leader, _) = votes.into_iter().find(|(_, votes)| votes * 2 > self.nodes.len())?;
        self.node_of(leader)
    }

    /// Returns all running nodes except `excluded`.
    fn running_except(&self, excluded: NodeId) -> impl Iterator<Item = &Node> {
        let others = self
            .nodes
            .iter()
            .filter(move |(id, node)| **id != excluded && node.process.is_running());
        others.map(|(_, node)| node)
    }

    /// Makes a node the leader, and waits until it leads.
    pub(super) async fn transfer_leader(&self, to: NodeId) -> anyhow::Result<()> {
        let member = self.node(to)?.member_id();
        let mut error = anyhow!("no other server is running");
        for node in self.running_except(to) {
            match node
                .caller
                .call(
                    Call::transfer_leader(Some(member)),
                    &CallOptions::with_timeout(REQUEST_TIMEOUT),
                )
                .await
            {
                Ok(_) => {
                    while self.cp_leader().await != Some(to) {
                        sleep(POLL_PERIOD).await;
                    }
                    return Ok(());
                }
                Err(reason) => error = anyhow!(cause(reason)),
            }
        }
        Err(error)
    }

    /// Removes the member at a node from the cluster.
    pub(super) async fn remove_member(&self, node: NodeId) -> anyhow::Result<()> {
        let member = self.node(node)?.member_id();
        // The leader comes first, because a removal at another server would move the leadership.
        let leader = self.cp_leader().await;
        let mut others = Vec::from_iter(self.running_except(node));
        others.sort_by_key(|other| Some(other.number) != leader);
        ensure!(!others.is_empty(), "no other server is running");
        let mut error = String::new();
        for other in others.iter().cycle().take(others.len() * REMOVE_TRIES) {
            match other
                .caller
                .call(Call::remove_node(member), &CallOptions::with_timeout(REQUEST_TIMEOUT))
                .await
            {
                Ok(_) => return Ok(()),
                // An earlier attempt removed the member, but its response was lost.
                Err(CommandError::NotApplied(Cause::Rejected { code: Code::NotFound, .. })) => {
                    return Ok(());
                }
                Err(reason) => error = cause(reason),
            }
            sleep(POLL_PERIOD).await;
        }
        bail!("server {member} could not be removed: {error}")
    }

    /// Replaces the member at a node with a new one, and waits until the new member votes and
    /// serves.
    pub(super) async fn replace_member(&self, id: NodeId) -> anyhow::Result<()> {
        let node = self.node(id)?;
        if node.process.is_running() {
            node.process.kill()?;
        }
        while let Err(error) = self.remove_member(id).await {
            tracing::info!("{error:#}");
            sleep(POLL_PERIOD).await;
        }
        let member = self.next_member.fetch_add(1, Ordering::Relaxed);
        node.replace_member(member)?;
        node.start(&self.environment)?;
        while !(is_voter(node).await && self.is_ready(node).await) {
            node.process.check_alive()?;
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    }
}

/// Returns whether the member at a node sees itself as a voter.
async fn is_voter(node: &Node) -> bool {
    let Ok(cluster) =
        node.caller.call(Call::cluster(), &CallOptions::with_timeout(REQUEST_TIMEOUT)).await
    else {
        return false;
    };
    cluster.nodes.iter().any(|member| member.id == node.member_id() && member.role != Role::Learner)
}

fn cause(error: CommandError) -> String {
    match error {
        CommandError::NotApplied(cause) | CommandError::Unknown(cause) => cause.to_string(),
    }
}

//! Handles requests from nodes with an empty disk. The leader adds such a node, or lets it replace
//! the member with the same name (protocol T10).

use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::cluster::NodeView;
use super::flags::{node_name, peer_address};
use super::identity::ClusterRecord;
use super::seeds::{JOIN_TIMEOUT, RESPONSE_TIMEOUT, RESTORE, SeedQuestion, SeedResponse, ask};
use crate::cluster::{MembershipChange, MembershipOutcome, MembershipRejection};
use crate::metrics::AUDIT;
use crate::net::connection::{Connection, from_payload, to_payload};
use crate::panics::contained;
use crate::raft::RaftNode;
use crate::raft::node::MemberStatus;
use crate::raft::types::ClusterMember;
use crate::registry::CommandOptions;

/// How long a member must be unreachable before another node may replace it.
const REPLACE_AFTER: Duration = Duration::from_secs(10);
/// A newcomer has to reach the members that the leader has heard within this time.
const HEARD_WITHIN: Duration = Duration::from_secs(2);

/// The details of a requesting node, from its handshake.
pub struct Asker {
    /// With TLS, the node's certificate proves this name.
    pub name: String,
    /// The highest version that both nodes support.
    pub version: u16,
    pub memory: Option<u64>,
}

/// Serves seed requests until the task is aborted.
pub async fn respond_to_all<F, A>(mut accepted: mpsc::Receiver<Connection>, respond: F)
where
    F: Fn(Asker, SeedQuestion) -> A + Clone + Send + 'static,
    A: Future<Output = SeedResponse> + Send,
{
    let mut responding = JoinSet::new();
    while let Some(mut connection) = accepted.recv().await {
        let respond = respond.clone();
        responding.spawn(contained(timeout(JOIN_TIMEOUT, async move {
            let question =
                from_payload(&timeout(RESPONSE_TIMEOUT, connection.reader.recv()).await??)?;
            let asker = Asker {
                name: connection.peer_name,
                version: connection.version,
                memory: connection.peer_memory,
            };
            let response = respond(asker, question).await;
            connection.writer.send(&to_payload(&response)).await
        })));
        while responding.try_join_next().is_some() {}
    }
}

/// A member in its role as a seed for new nodes.
#[derive(Clone)]
pub struct Seed {
    pub view: Arc<NodeView>,
}

impl Seed {
    /// Responds to a node's request.
    pub async fn respond(self, asker: Asker, question: SeedQuestion) -> SeedResponse {
        self.decide(asker, question).await.unwrap_or_else(SeedResponse::Wait)
    }

    async fn decide(&self, asker: Asker, question: SeedQuestion) -> Result<SeedResponse, String> {
        let Asker { name, version, memory } = asker;
        let SeedQuestion { disk, cluster, replaces, stays_learner, join_at } = question;
        let me = self.view.identity.current();
        let name = node_name(&name)?;
        if cluster.is_some_and(|wanted| wanted != me.cluster) {
            return Ok(SeedResponse::OtherCluster);
        }
        let known = me.member_named(&name);
        if known.is_some_and(|id| me.members[&id].disk == disk) {
            return Ok(SeedResponse::Member(me.record()));
        }
        if let Some(error) = self.view.suspension.borrow().clone() {
            return Err(error);
        }
        let raft = self.view.cp.get().ok_or("a seed has a full disk, or is about to stop")?;
        let status = raft.status();
        if !replaces && let Some(id) = known {
            let error = empty_disk(id, &name);
            if id != me.node {
                self.view.transport.note_rejection(id, &error);
            }
            return Err(error);
        }
        let Some((id, leader)) = status.leader.and_then(|id| status.members.get_key_value(&id))
        else {
            return Err(format!(
                "server {name} has an empty disk, and its cluster has no leader to add it. \
                 {RESTORE}"
            ));
        };
        let join_here = if *id == me.node { join_at } else { None };
        let Some(address) = join_here else {
            let address = |id: &NodeId, member: &MemberStatus| {
                self.view.transport.address(*id).unwrap_or(member.peer.clone())
            };
            let is_heard = |other: NodeId| {
                *id == me.node && other != *id && raft.registry.silence(other) < HEARD_WITHIN
            };
            let others = status
                .members
                .iter()
                .filter(|(other, member)| is_heard(**other) && member.name != name);
            let others = others.map(|(other, member)| address(other, member)).collect();
            return Ok(SeedResponse::Leader { address: address(id, leader), others });
        };
        let member =
            ClusterMember { name, addr: peer_address(&address)?, disk, stays_learner, version };
        self.dial_back(&member).await?;
        if let Some(memory) = memory {
            self.check_budget(&member.name, memory)
                .inspect_err(|error| tracing::warn!("{error}"))?;
        }
        let deadline = Instant::now() + JOIN_TIMEOUT - 2 * RESPONSE_TIMEOUT;
        if replaces {
            remove_predecessor(&raft, &member, deadline).await?;
        }
        let added =
            change(&raft, MembershipChange::Add { member: member.clone() }, deadline).await?;
        if let MembershipOutcome::Member { node, now: true, .. } = added {
            audit("add", &member, node);
        }
        let members = raft.membership().borrow().records();
        Ok(SeedResponse::Member(ClusterRecord { members, ..me.record() }))
    }

    /// Checks that a newcomer's budget can hold the present data. Its budget would limit the tables
    /// of all members (protocol M2).
    fn check_budget(&self, name: &str, memory: u64) -> Result<(), String> {
        let used = self.view.memory_status();
        let table_bytes = used.cp_table.used_bytes.max(used.ap_table.used_bytes);
        let offered = usize::try_from(memory).unwrap_or(usize::MAX);
        let Some(needed) = self.view.budget.needed_instead_of(offered, table_bytes as usize) else {
            return Ok(());
        };
        // Round up, so that the message stays the same while the data changes a little.
        let needed_mib = needed.div_ceil(1 << 20).next_multiple_of(16);
        Err(format!(
            "server {name} is not admitted, because its memory budget of {} MiB cannot hold the \
             cluster's data: start it with at least --memory {needed_mib}MiB, and preferably with \
             the budget of the other servers",
            memory >> 20
        ))
    }

    /// Checks that the newcomer itself responds at its address. A member that nobody can dial would
    /// have to be removed by hand.
    async fn dial_back(
        &self,
        ClusterMember { name, addr, disk, .. }: &ClusterMember,
    ) -> Result<(), String> {
        let error = match ask(&self.view.transport, addr, &SeedQuestion::default()).await {
            Ok(reply)
                if reply.name == *name
                    && reply.response.empty_node().is_some_and(|node| node.disk == *disk) =>
            {
                return Ok(());
            }
            Ok(_) => "another server responds at that address".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(format!(
            "the leader does not reach server {name} at {addr} ({error}): pass --advertise-peer"
        ))
    }
}

/// Removes the member that has the newcomer's name but a different disk, if there is one. This is
/// crash-safe, because the newcomer retries and the removal is idempotent.
async fn remove_predecessor(
    raft: &RaftNode,
    new: &ClusterMember,
    deadline: Instant,
) -> Result<(), String> {
    let ClusterMember { name, addr, .. } = new;
    let members = raft.membership().borrow().records();
    let Some((id, former)) =
        members.iter().find(|(_, old)| old.name == *name && old.disk != new.disk)
    else {
        return Ok(());
    };
    if former.addr != *addr {
        return Err(format!(
            "the member {name} is at {}, and this server at {addr}: give this server its own \
             --name or, if that member is gone, remove it with `quorate cluster remove {id}`",
            former.addr
        ));
    }
    if raft.registry.silence(*id) < REPLACE_AFTER {
        return Err(format!(
            "server {name} will replace the member with the same name once that member has been \
             unreachable for {REPLACE_AFTER:?}"
        ));
    }
    let removed = change(raft, MembershipChange::Remove { node: *id }, deadline).await?;
    if let MembershipOutcome::Removed { now: true, .. } = removed {
        audit("replace", new, *id);
    }
    Ok(())
}

/// Changes the membership on this node, which is the leader. The error is a message for the
/// newcomer.
async fn change(
    raft: &RaftNode,
    change: MembershipChange,
    deadline: Instant,
) -> Result<MembershipOutcome, String> {
    match raft.registry.change(change, &CommandOptions::new(deadline)).await {
        Ok(Ok(outcome)) => Ok(outcome),
        Ok(Err(MembershipRejection::Unfit { reason })) => Err(reason),
        Ok(Err(_)) | Err(_) => Err(
            "the cluster cannot change its membership right now: check whether `quorate cluster` \
                shows a majority"
                .into(),
        ),
    }
}

fn audit(call: &str, by: &ClusterMember, node: NodeId) {
    let on = format!("node {node} ({})", by.name);
    tracing::info!(
        target: AUDIT,
        node = by.name,
        address = %by.addr,
        on,
        result = "done",
        "{call}"
    );
}

/// Returns the message for a node whose disk id differs from the recorded one. The suggested
/// command uses the node id, because repeating it with the name would remove the member's
/// replacement.
fn empty_disk(id: NodeId, name: &str) -> String {
    format!(
        "server {name} has come back with an empty disk and no longer knows what it has \
         acknowledged: start it with --replace, or remove the member with `quorate cluster remove \
         {id}`. If it is another server, give it its own --name. {RESTORE}"
    )
}

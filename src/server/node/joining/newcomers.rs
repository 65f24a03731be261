//! Responds to the nodes that use this node as a *seed*: an address at which to find the cluster.
//!
//! A *newcomer* is a node with an empty disk. It has a name and a random disk id, but no node id
//! until the leader adds it. It repeats its request until it is a member (protocol T10):
//!
//! 1. It asks any member, and gets the leader's address.
//! 2. It asks the leader, gets the addresses of the other live members, and checks that it reaches
//!    them.
//! 3. It asks the leader to add it. The leader dials it back, checks its memory budget, adds it
//!    through the Raft log, and responds with the membership.
//!
//! A member that has lost its disk returns as a newcomer with that member's name. With `--replace`,
//! the leader first removes the old member, the *predecessor*. Otherwise the newcomer must wait.
//!
//! [`Seed`] decides on the responses of a member. [`respond_to_all`] serves the connections, also
//! for a node that is not yet a member itself.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::seeds::{
    JOIN_TIMEOUT, RESPONSE_TIMEOUT, RESTORE_ADVICE, SeedRequest, SeedResponse, ask,
};
use crate::cluster::{ClusterMember, MembershipChange, MembershipOutcome, MembershipRejection};
use crate::metrics::AUDIT;
use crate::net::connection::{Connection, from_payload, to_payload};
use crate::node::cluster::NodeView;
use crate::node::flags::{node_name, peer_address};
use crate::node::identity::ClusterRecord;
use crate::panics::contained;
use crate::raft::RaftNode;
use crate::raft::node::MemberStatus;
use crate::registry::CommandOptions;

/// The time for which a member must be unreachable before another node may replace it.
const REPLACE_AFTER: Duration = Duration::from_secs(10);
/// A member counts as live if it has been silent towards the leader for less than this time.
const LIVE_MEMBER_SILENCE_MAX: Duration = Duration::from_secs(2);
const MIB: usize = 1 << 20;
/// The memory budget that a rejected newcomer is advised to use is a multiple of this many MiB.
const ADVICE_STEP_MIB: usize = 16;

/// The details of a requesting node, from its handshake.
pub struct Requester {
    /// With TLS, the node's certificate proves this name.
    pub name: String,
    /// The highest version that both nodes support.
    pub version: u16,
    /// The node's memory budget in bytes, if its handshake has one.
    pub memory: Option<u64>,
}

/// Serves each accepted connection with `respond`, until the task is aborted.
pub async fn respond_to_all<Respond, Responding>(
    mut accepted: mpsc::Receiver<Connection>,
    respond: Respond,
) where
    Respond: Fn(Requester, SeedRequest) -> Responding + Clone + Send + 'static,
    Responding: Future<Output = SeedResponse> + Send + 'static,
{
    // Each request gets its own task, because a join takes seconds and must not delay the polls of
    // other nodes. Dropping the set aborts the requests in progress.
    let mut requests = JoinSet::new();
    while let Some(connection) = accepted.recv().await {
        let request = serve_connection(connection, respond.clone());
        requests.spawn(contained(timeout(JOIN_TIMEOUT, request)));

        // The set keeps the result of each finished task until it is collected.
        while requests.try_join_next().is_some() {}
    }
}

/// Serves the only request of a connection.
async fn serve_connection<Responding: Future<Output = SeedResponse>>(
    mut connection: Connection,
    respond: impl FnOnce(Requester, SeedRequest) -> Responding,
) -> io::Result<()> {
    let received = timeout(RESPONSE_TIMEOUT, connection.reader.recv()).await?;
    let question = from_payload(&received?)?;
    let requester = Requester {
        name: connection.peer_name,
        version: connection.version,
        memory: connection.peer_memory,
    };

    let response = respond(requester, question).await;
    connection.writer.send(&to_payload(&response)).await
}

/// A member in its role as a seed for new nodes.
///
/// - A seed keeps no record of a join in progress. After a crash or a change of leader, the
///   newcomer asks again, and its disk id shows whether it has already been added.
/// - Only the leader adds a node, and only at that node's own request. A follower never forwards
///   the request, so that no member can change the membership on behalf of others (protocol T3).
/// - A member's id is never given to another disk. A node that has lost its disk has forgotten its
///   votes and acknowledgements, so it can return only as a new member.
#[derive(Clone)]
pub struct Seed {
    pub view: Arc<NodeView>,
}

impl Seed {
    /// Responds to a node's request.
    pub async fn respond(self, requester: Requester, question: SeedRequest) -> SeedResponse {
        self.decide(requester, question).await.unwrap_or_else(SeedResponse::Wait)
    }

    /// Returns the response to a request, or the reason why the requesting node must wait.
    async fn decide(
        &self,
        requester: Requester,
        question: SeedRequest,
    ) -> Result<SeedResponse, String> {
        let Requester { name, version, memory } = requester;
        let SeedRequest { disk, cluster, replaces, stays_learner, join_at } = question;
        let identity = self.view.identity.current();
        let name = node_name(&name)?;

        if cluster.is_some_and(|wanted| wanted != identity.cluster) {
            return Ok(SeedResponse::OtherCluster);
        }

        // The node is already a member, and only needs the cluster id and the membership. Any
        // member responds, because the initial members cannot elect a leader before they have both.
        let same_name = identity.member_named(&name);
        if same_name.is_some_and(|id| identity.members[&id].disk == disk) {
            return Ok(SeedResponse::Member(identity.record()));
        }

        // A suspended cluster may have been bootstrapped by accident, next to the real cluster, and
        // so must not grow (protocol T11).
        if let Some(reason) = self.view.suspension.borrow().clone() {
            return Err(reason);
        }

        let raft = self.view.cp.get().ok_or("a seed has a full disk, or is about to stop")?;
        let status = raft.status();

        // A member has this name, but another disk. Either that member has lost its disk, or two
        // machines share a name, and only the operator knows which.
        if !replaces && let Some(id) = same_name {
            let reason = empty_disk_message(id, &name);
            if id != identity.node {
                self.view.transport.note_rejection(id, &reason);
            }
            return Err(reason);
        }

        let leader = status.leader.and_then(|id| status.members.get_key_value(&id));
        let Some((&leader_id, leader)) = leader else {
            return Err(format!(
                "server {name} has an empty disk, and its cluster has no leader to add it. \
                 {RESTORE_ADVICE}"
            ));
        };

        // A follower only redirects the node.
        if leader_id != identity.node {
            let address = self.current_address(leader_id, leader);
            return Ok(SeedResponse::Leader { address, others: Vec::new() });
        }

        // Before the node asks to be added, it has to check that it reaches the other members.
        let Some(address) = join_at else {
            let others = self.members_to_reach(&raft, &status.members, leader_id, &name);
            let address = self.current_address(leader_id, leader);
            return Ok(SeedResponse::Leader { address, others });
        };

        let addr = peer_address(&address)?;
        let member = ClusterMember { name, addr, disk, stays_learner, version };
        self.check_newcomer(&member, memory).await?;

        // The membership changes must time out before the newcomer does, so that it gets the reason
        // for a failure.
        let deadline = Instant::now() + JOIN_TIMEOUT - 2 * RESPONSE_TIMEOUT;
        if replaces {
            remove_predecessor(&raft, &member, deadline).await?;
        }
        add_member(&raft, &member, deadline).await?;

        // The identity was read before the change, so the members have to come from the log.
        let members = raft.membership().borrow().records();
        Ok(SeedResponse::Member(ClusterRecord { members, ..identity.record() }))
    }

    /// Returns a member's current address, which may be newer than that in the log (protocol T8).
    fn current_address(&self, id: NodeId, member: &MemberStatus) -> String {
        self.view.transport.address(id).unwrap_or(member.peer.clone())
    }

    /// Returns the addresses of the members that a newcomer has to reach besides the leader.
    fn members_to_reach(
        &self,
        raft: &RaftNode,
        members: &BTreeMap<NodeId, MemberStatus>,
        leader: NodeId,
        newcomer_name: &str,
    ) -> Vec<String> {
        // Neither a member that is down nor the one that is being replaced may block the join.
        members
            .iter()
            .filter(|(id, _)| **id != leader && raft.silence(**id) < LIVE_MEMBER_SILENCE_MAX)
            .filter(|(_, member)| member.name != newcomer_name)
            .map(|(id, member)| self.current_address(*id, member))
            .collect()
    }

    /// Checks that a newcomer can be dialled, and that it has enough memory.
    async fn check_newcomer(
        &self,
        member: &ClusterMember,
        memory: Option<u64>,
    ) -> Result<(), String> {
        self.dial_back(member).await?;

        let Some(memory) = memory else { return Ok(()) };
        self.check_budget(&member.name, memory).inspect_err(|error| tracing::warn!("{error}"))
    }

    /// Checks that a newcomer's memory budget can hold the present data. Every member stores all
    /// data, so a small budget would lower the size limit for the whole cluster (protocol M2).
    fn check_budget(&self, name: &str, memory: u64) -> Result<(), String> {
        let used = self.view.memory_status();
        let table_bytes = used.cp_table.used_bytes.max(used.ap_table.used_bytes);
        let offered = usize::try_from(memory).unwrap_or(usize::MAX);
        let Some(needed) = self.view.budget.needed_instead_of(offered, table_bytes as usize) else {
            return Ok(());
        };

        // Round up, so that the message stays the same while the data changes a little.
        let needed_mib = needed.div_ceil(MIB).next_multiple_of(ADVICE_STEP_MIB);
        let offered_mib = memory / MIB as u64;
        Err(format!(
            "server {name} is not admitted, because its memory budget of {offered_mib} MiB cannot \
             hold the cluster's data: start it with at least --memory {needed_mib}MiB, and \
             preferably with the budget of the other servers"
        ))
    }

    /// Checks that the newcomer itself responds at its address. A member that nobody can dial would
    /// have to be removed by hand.
    async fn dial_back(&self, member: &ClusterMember) -> Result<(), String> {
        let ClusterMember { name, addr, disk, .. } = member;

        let error = match ask(&self.view.transport, addr, &SeedRequest::default()).await {
            Ok(reply) => {
                let found_disk = reply.response.empty_node().map(|node| node.disk);
                if reply.name == *name && found_disk == Some(*disk) {
                    return Ok(());
                }
                "another server responds at that address".to_owned()
            }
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
    newcomer: &ClusterMember,
    deadline: Instant,
) -> Result<(), String> {
    let ClusterMember { name, addr, disk, .. } = newcomer;
    let members = raft.membership().borrow().records();
    let predecessor = members.iter().find(|(_, old)| old.name == *name && old.disk != *disk);
    let Some((&id, predecessor)) = predecessor else { return Ok(()) };

    // Two machines that were given the same name must not keep replacing each other. So the
    // newcomer must have taken over the member's address, and the member must have gone silent.
    if predecessor.addr != *addr {
        return Err(format!(
            "the member {name} is at {}, and this server at {addr}: give this server its own \
             --name or, if that member is gone, remove it with `quorate cluster remove {id}`",
            predecessor.addr
        ));
    }
    if raft.silence(id) < REPLACE_AFTER {
        return Err(format!(
            "server {name} will replace the member with the same name once that member has been \
             unreachable for {REPLACE_AFTER:?}"
        ));
    }

    let outcome = change_membership(raft, MembershipChange::Remove { node: id }, deadline).await?;
    // `now` is false if an earlier request has already removed the member.
    if let MembershipOutcome::Removed { now: true, .. } = outcome {
        audit("replace", newcomer, id);
    }
    Ok(())
}

/// Adds a newcomer to the cluster. A repeated request changes nothing, and is not audited again.
async fn add_member(
    raft: &RaftNode,
    newcomer: &ClusterMember,
    deadline: Instant,
) -> Result<(), String> {
    let change = MembershipChange::Add { member: newcomer.clone() };
    let outcome = change_membership(raft, change, deadline).await?;
    if let MembershipOutcome::Member { node, now: true, .. } = outcome {
        audit("add", newcomer, node);
    }
    Ok(())
}

/// Changes the membership on this node, which is the leader. The error is a message for the
/// newcomer.
async fn change_membership(
    raft: &RaftNode,
    change: MembershipChange,
    deadline: Instant,
) -> Result<MembershipOutcome, String> {
    match raft.registry.change(change, &CommandOptions::new(deadline)).await {
        Ok(Ok(outcome)) => Ok(outcome),
        // The inner error is a rejection of the change. The outer one is a failure to decide on it.
        Ok(Err(MembershipRejection::Unfit { reason })) => Err(reason),
        Ok(Err(_)) | Err(_) => Err(
            "the cluster cannot change its membership right now: check whether `quorate cluster` \
                shows a majority"
                .into(),
        ),
    }
}

/// Writes to the audit log that a newcomer's request has added or removed `node`.
fn audit(action: &str, newcomer: &ClusterMember, node: NodeId) {
    let on = format!("node {node} ({})", newcomer.name);
    tracing::info!(
        target: AUDIT,
        node = newcomer.name,
        address = %newcomer.addr,
        on,
        result = "done",
        "{action}"
    );
}

/// Returns the message for a newcomer that has the name of the member `id`. The suggested command
/// names the member by its id: an operator who ran it twice with the name would remove the newcomer
/// too.
fn empty_disk_message(id: NodeId, name: &str) -> String {
    format!(
        "server {name} has come back with an empty disk and no longer knows what it has \
         acknowledged: start it with --replace, or remove the member with `quorate cluster remove \
         {id}`. If it is another server, give it its own --name. {RESTORE_ADVICE}"
    )
}

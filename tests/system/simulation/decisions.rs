//! Compares each change of membership with the truth, when a leader appends it to its log. A wrong
//! decision would do harm only after a second rare event.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use quorate_api::NodeId;
use quorate_server::internals::raft::{RaftInsight, StoredMembership};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, POLL_PERIOD};
use crate::machines::lock;
use crate::truth::Truth;

/// The time within which a leader has to notice that a member has failed or recovered.
const NOTICED_AFTER: Duration = Duration::from_secs(3);
/// The silence after which `--replace` removes a member (protocol T10).
const REPLACE_AFTER: Duration = Duration::from_secs(10);
/// A leader measures a silence from the last message, which comes before the failure.
const SLACK: Duration = Duration::from_millis(500);

/// The changes of membership that leaders have made, and that have not been checked yet.
#[derive(Default)]
pub struct Decisions {
    /// The last membership in the log of each machine.
    memberships: BTreeMap<NodeId, Arc<StoredMembership>>,
    /// The members whose own log has listed them.
    informed: BTreeSet<NodeId>,
    unchecked: Vec<Decision>,
}

struct Decision {
    leader: NodeId,
    before: Arc<StoredMembership>,
    after: Arc<StoredMembership>,
    informed: BTreeSet<NodeId>,
}

impl Decisions {
    pub fn observe(&mut self, server: NodeId, member: NodeId, insight: &RaftInsight) {
        let after = insight.last_membership.clone();
        if after.membership().get_node(&member).is_some() {
            self.informed.insert(member);
        }
        let Some(before) = self.memberships.insert(server, after.clone()) else { return };
        let term = after.log_id().map(|id| id.committed_leader_id().term);
        // The end of joint consensus only completes an earlier decision.
        let was_uniform = before.membership().get_joint_config().len() == 1;
        if before.log_id() < after.log_id() && term == insight.leads && was_uniform {
            let informed = self.informed.clone();
            self.unchecked.push(Decision { leader: server, before, after, informed });
        }
    }
}

/// The recent past of a member.
#[derive(Clone, Copy, Default)]
struct Uptime {
    last_run: Option<Instant>,
    /// Since when the member has had a working link to the same leader, or to a peer of it.
    reachable_since: Option<(NodeId, Instant)>,
    /// The last time at which a leader had to know that the member was up.
    last_known_up: Option<Instant>,
}

/// Checks the decisions of a cluster, and returns the first wrong one. If the servers remove dead
/// members, no operator may remove a member.
pub async fn check_decisions(cluster: &Cluster) -> anyhow::Error {
    let mut uptimes = BTreeMap::<NodeId, Uptime>::new();
    loop {
        sleep(POLL_PERIOD).await;
        let now = Instant::now();
        let truth = Truth::of(cluster);
        let leader = cluster.leader();
        let peers = leader.map(|leader| peers_of(cluster, &truth, leader)).unwrap_or_default();
        let mut previous = uptimes.clone();
        uptimes.values_mut().for_each(|uptime| uptime.reachable_since = None);
        for (id, node) in &cluster.nodes {
            if !truth.servers[id].runs || node.insight().is_none() {
                continue;
            }
            let uptime = uptimes.entry(node.member()).or_default();
            uptime.last_run = Some(now);
            let Some(leader) = leader else { continue };
            if peers.iter().any(|peer| truth.are_linked(*peer, *id)) {
                let since = previous.remove(&node.member()).and_then(|it| it.reachable_since);
                let since = since.filter(|(by, _)| *by == leader).map_or(now, |(_, since)| since);
                uptime.reachable_since = Some((leader, since));
                if since + NOTICED_AFTER <= now {
                    uptime.last_known_up = Some(now);
                }
            }
        }

        for decision in lock(&cluster.decisions).unchecked.drain(..) {
            if let Err(error) = decision.check(cluster, &uptimes) {
                return error.context(format!("a wrong decision of server {}", decision.leader));
            }
        }
    }
}

/// Returns the leader, and the servers that have its membership and a working link to it.
fn peers_of(cluster: &Cluster, truth: &Truth, leader: NodeId) -> Vec<NodeId> {
    let membership = |id| cluster.nodes[&id].insight().map(|insight| insight.last_membership);
    let linked = cluster.nodes.keys().copied().filter(|id| truth.are_linked(leader, *id));
    linked.filter(|id| membership(*id) == membership(leader)).collect()
}

impl Decision {
    fn check(&self, cluster: &Cluster, uptimes: &BTreeMap<NodeId, Uptime>) -> anyhow::Result<()> {
        let uptime = |member: &NodeId| uptimes.get(member).copied().unwrap_or_default();
        let age = |time: Option<Instant>| time.map_or(Duration::MAX, |time| time.elapsed());
        let may_run = |member: &NodeId| age(uptime(member).last_run) < NOTICED_AFTER;
        let voters = BTreeSet::from_iter(self.before.voter_ids());
        let new_voters = self.after.membership().get_joint_config().last().unwrap();

        for learner in new_voters.difference(&voters) {
            ensure!(may_run(learner), "{learner} is promoted while it is down");
            ensure!(self.informed.contains(learner), "{learner} is promoted without its entry");
            ensure!(
                voters.len() % 2 == 0 || voters.iter().all(may_run),
                "{learner} raises the quorum while a voter is down (protocol T12)"
            );
        }

        let config = cluster.nodes[&self.leader].config();
        let Some(dead_after) = config.remove_dead_after else { return Ok(()) };
        let is_successor = |id: &NodeId| !voters.contains(id) && may_run(id);
        let has_successor = self.before.nodes().any(|(id, _)| is_successor(id));
        let working = new_voters.iter().filter(|id| may_run(id)).count();
        let has_enough = config.min_voters.is_some_and(|min| working >= min);
        for (id, member) in self.before.nodes() {
            let loses_vote = voters.contains(id) && !new_voters.contains(id);
            if !loses_vote && self.after.membership().get_node(id).is_some() {
                continue;
            }
            let silence = age(uptime(id).last_known_up).saturating_add(SLACK);
            ensure!(silence >= dead_after, "{id} is removed, but is not dead (protocol T13)");

            let mut alive = cluster.nodes.values().filter(|node| node.machine.is_alive());
            let is_replaced = silence >= REPLACE_AFTER
                && alive.any(|node| node.peer_address().to_string() == member.addr);
            ensure!(
                !loses_vote || has_successor || has_enough || is_replaced,
                "{id} is removed without a successor, and {working} voters work (protocol T13)"
            );
        }
        Ok(())
    }
}

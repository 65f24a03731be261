//! "Healthy" is true: `/readyz` and `/v1/cluster` never claim more than the machines allow.

use anyhow::{Context, ensure};
use quorate_api::{ClusterStatus, NodeId, quorum_of};
use quorate_server::internals::raft::RaftInsight;

use super::Rule;
use super::wire::Event;
use super::wire::http::Response;
use super::world::World;

/// The time within which a server has to notice that a peer is gone. The news of a partition may
/// have to come through another server, whose report is stale after 3 s (protocol T15).
const NOTICED_AFTER_MS: u64 = 7_000;

pub struct HealthClaims;

impl Rule for HealthClaims {
    fn observe(&mut self, world: &World, event: &Event) -> anyhow::Result<()> {
        let Event::ResponseSent(response) = event else { return Ok(()) };
        let request = &response.request;
        let Some(insight) = &world.servers[&request.server].raft else { return Ok(()) };
        if response.status != 200 || world.raft.is_disabled {
            return Ok(());
        }

        let checked = if request.path == ["v1", "cluster"] {
            check_status(world, insight, response)
        } else if request.path == ["readyz"] && request.parameter("mode") != Some("ap") {
            check_ready(world, insight, request.server)
        } else {
            return Ok(());
        };
        checked.with_context(|| response.to_string())
    }
}

fn check_ready(world: &World, insight: &RaftInsight, server: NodeId) -> anyhow::Result<()> {
    let member = world.servers[&server].process.member;
    let voters = Vec::from_iter(insight.membership.stored.voter_ids());
    let record = insight.membership.stored.membership().get_node(&member);
    ensure!(
        voters.contains(&member) || record.is_none_or(|record| record.stays_learner),
        "a server is ready before it is a voter (protocol T10)"
    );
    ensure!(
        heard_voters(world, server, &voters) >= quorum_of(voters.len()),
        "a server is ready without a quorum"
    );
    Ok(())
}

fn check_status(world: &World, insight: &RaftInsight, response: &Response) -> anyhow::Result<()> {
    let status = serde_json::from_slice::<ClusterStatus>(&response.content.body)?;

    // A new node lists no voters until its log has a membership. It may already hear the leader,
    // and have a quorum through it, so its claims are compared with the cluster's real voters.
    let mut voters = Vec::from_iter(status.voters().map(|voter| voter.id));
    if voters.is_empty() {
        voters = world.raft.latest_voters();
    }

    let heard = heard_voters(world, response.request.server, &voters);
    let spare = heard.checked_sub(quorum_of(voters.len()));
    ensure!(!status.quorum || spare.is_some(), "only {heard} voters can be heard");
    ensure!(
        status.failure_tolerance.unwrap_or(0) <= spare.unwrap_or(0) as u64,
        "only {heard} voters can be heard, so the failure tolerance is too high (protocol T15)"
    );

    let has_led = |leader| world.raft.leaders.values().any(|known| *known == leader);
    ensure!(status.leader.is_none_or(has_led), "that leader was never elected");
    let applied = insight.applied.map_or(0, |applied| applied.index());
    ensure!(status.applied <= applied, "the server has applied only {applied} entries");
    Ok(())
}

/// Returns how many of these voters a server may have heard of lately, including itself.
fn heard_voters(world: &World, server: NodeId, voters: &[NodeId]) -> usize {
    let since_ms = world.now_ms.saturating_sub(NOTICED_AFTER_MS);
    let may_be_heard = |voter: &&NodeId| {
        // The simulation learns the id of a new member only when that member serves.
        let Some(other) = world.server_of(**voter) else { return true };
        // A server that was paused may still have old messages to read.
        let mut truths = world.truths_since(since_ms);
        truths.any(|truth| !truth.runs(server) || truth.side_of(server).contains(&other))
    };
    voters.iter().filter(may_be_heard).count()
}

//! The promotions and removals that a leader makes by itself. Each case breaks one condition
//! (protocol T10, T12 and T13).

use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::sleep;

use super::nodes::{Nodes, until};
use super::simulated;
use crate::link_fault::{FaultyRoutes, Lost};
use crate::machines::{Process, Simulation};

const DEAD_AFTER: Duration = Duration::from_secs(6);
/// Longer than the members need to notice a silent peer, a broken link or a hanging disk.
const NOTICED: Duration = Duration::from_secs(7);

fn is_member(nodes: &Nodes, leader: NodeId, id: NodeId) -> bool {
    nodes.nodes[&leader].insight().unwrap().last_membership.membership().get_node(&id).is_some()
}

fn is_voter(nodes: &Nodes, leader: NodeId, id: NodeId) -> bool {
    nodes.nodes[&leader].insight().unwrap().last_membership.voter_ids().any(|voter| voter == id)
}

/// Starts a new node, and returns as soon as the leader's log has it as a learner.
async fn add_learner(nodes: &mut Nodes, leader: NodeId) -> NodeId {
    let learner = nodes.join();
    assert!(nodes.wait_for_event(|| is_member(nodes, leader, learner)).await);
    learner
}

/// Makes these nodes write to the log and probe their links, so that an idle cluster's faults show.
async fn expose_faults(nodes: &Nodes, ids: &[NodeId]) {
    for id in ids {
        nodes.try_request(*id, "GET", "/v1/cluster/self-check?timeout_ms=6000", "").await;
    }
    sleep(NOTICED).await;
}

/// Starts a cluster that removes dead members. In a cluster of three, the first node that joins
/// stays a learner.
async fn removing_dead(
    simulation: &Simulation,
    test: &Process,
    count: usize,
    min_voters: Option<usize>,
) -> Nodes {
    let nodes = Nodes::unstarted(simulation, test, count, move |config| {
        config.remove_dead_after = Some(DEAD_AFTER);
        config.min_voters = min_voters;
        config.is_learner = count < 4 && config.name.as_deref() == Some("node-4");
    });
    nodes.start_and_wait().await;
    nodes
}

/// Checks that a learner does not become the sixth voter until the fault of one follower has
/// ended. `set_fault` gets the leader, that follower and the other three, and begins or ends it.
fn check_promotion_waits(set_fault: impl Fn(&Nodes, [NodeId; 5], bool)) {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 5).await;
        let voters @ [leader, unfit, _, _, _] = nodes.roles().await;
        sleep(Duration::from_secs(2)).await;
        set_fault(&nodes, voters, true);
        expose_faults(&nodes, &[leader, unfit]).await;

        let learner = add_learner(&mut nodes, leader).await;
        sleep(NOTICED).await;
        assert_eq!(nodes.leader(), Some(leader));
        assert!(!is_voter(&nodes, leader, learner));

        // An operator cannot force the promotion either.
        let path = format!("/v1/cluster/nodes/{learner}/promote");
        let response = nodes.call(leader, "POST", &path, "").await;
        assert!(response.body.contains(&format!("while server {unfit} ")), "{response:?}");

        set_fault(&nodes, voters, false);
        nodes.wait_ready(learner).await;
    });
}

#[test]
fn t12_a_learner_does_not_raise_the_quorum_while_a_voter_is_dead() {
    check_promotion_waits(|nodes, [_, unfit, ..], is_active| match is_active {
        true => nodes.kill(unfit),
        false => nodes.start(unfit),
    });
}

#[test]
fn t12_a_learner_does_not_raise_the_quorum_while_the_disk_of_a_voter_hangs() {
    check_promotion_waits(|nodes, [_, unfit, ..], is_active| {
        nodes.machine(unfit).change_disk(|disk| disk.hangs = is_active);
    });
}

#[test]
fn t12_a_learner_does_not_raise_the_quorum_while_a_voter_has_a_broken_link_with_the_leader() {
    for is_from_leader in [true, false] {
        check_promotion_waits(|nodes, [leader, unfit, third, fourth, fifth], is_active| {
            let route = if is_from_leader { (leader, unfit) } else { (unfit, leader) };
            // Every voter has a broken link, because the leader would otherwise hand over.
            let routes = [route, (third, fourth), (fifth, unfit)].into();
            FaultyRoutes { lost: Lost::NewConnections, routes }.set(nodes, is_active);
        });
    }
}

#[test]
fn t12_a_learner_that_does_not_raise_the_quorum_is_promoted_while_a_voter_is_dead() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 4).await;
        let [_, dead, _, _] = nodes.roles().await;
        nodes.kill(dead);
        let learner = nodes.join();
        nodes.wait_ready(learner).await;
    });
}

#[test]
fn t10_a_learner_is_promoted_only_when_it_has_stored_the_entry_that_added_it() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, _, _] = nodes.roles().await;
        let learner = add_learner(&mut nodes, leader).await;

        // The learner needs its disk to start, so the entries are held back until then.
        let fault = FaultyRoutes { lost: Lost::Ports, routes: [(leader, learner)].into() };
        fault.set(&nodes, true);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(nodes.nodes[&learner].insight().unwrap().last, None);
        nodes.machine(learner).change_disk(|disk| disk.sync_delay_ms = 2_000);
        fault.set(&nodes, false);

        // Stop the disk when the entries are in memory. The learner then proves its links.
        until("the entries arrive", async || {
            nodes.nodes[&learner].insight().unwrap().last.is_some()
        })
        .await;
        nodes.machine(learner).change_disk(|disk| disk.hangs = true);
        sleep(NOTICED).await;
        assert!(!is_voter(&nodes, leader, learner));

        nodes.machine(learner).change_disk(|disk| disk.sync_delay_ms = 0);
        nodes.machine(learner).change_disk(|disk| disk.hangs = false);
        nodes.wait_ready(learner).await;
    });
}

#[test]
fn t13_a_dead_learner_is_removed_only_if_it_was_waiting_to_become_a_voter() {
    simulated(async |simulation, test| {
        let mut nodes = removing_dead(&simulation, &test, 3, None).await;
        let [leader, _, _] = nodes.roles().await;
        let permanent = nodes.join();
        nodes.wait_ready(permanent).await;
        nodes.kill(permanent);
        sleep(NOTICED).await;

        let waiting = add_learner(&mut nodes, leader).await;
        nodes.kill(waiting);
        sleep(DEAD_AFTER).await;
        assert!(is_member(&nodes, leader, waiting));
        until("the waiting learner is removed", async || !is_member(&nodes, leader, waiting)).await;
        assert!(is_member(&nodes, leader, permanent));
    });
}

#[test]
fn t13_a_learner_that_cannot_vote_yet_does_not_replace_a_dead_voter() {
    simulated(async |simulation, test| {
        let mut nodes = removing_dead(&simulation, &test, 5, None).await;
        let [leader, dead, other, _, _] = nodes.roles().await;
        nodes.kill(dead);
        sleep(NOTICED + DEAD_AFTER).await;

        let learner = nodes.join();
        let fault = FaultyRoutes { lost: Lost::NewConnections, routes: [(other, learner)].into() };
        fault.set(&nodes, true);
        sleep(NOTICED + DEAD_AFTER).await;
        assert!(is_member(&nodes, leader, learner) && is_member(&nodes, leader, dead));

        fault.set(&nodes, false);
        nodes.wait_ready(learner).await;
        assert!(!is_member(&nodes, leader, dead));
    });
}

#[test]
fn t13_a_voter_with_a_hanging_disk_does_not_count_towards_the_minimum_of_voters() {
    simulated(async |simulation, test| {
        let nodes = removing_dead(&simulation, &test, 5, Some(4)).await;
        let [leader, dead, hanging, _, _] = nodes.roles().await;
        nodes.machine(hanging).change_disk(|disk| disk.hangs = true);
        expose_faults(&nodes, &[leader]).await;
        nodes.kill(dead);
        sleep(NOTICED + DEAD_AFTER).await;
        assert!(is_member(&nodes, leader, dead));

        nodes.machine(hanging).change_disk(|disk| disk.hangs = false);
        until("the dead voter is removed", async || !is_member(&nodes, leader, dead)).await;
    });
}

#[test]
fn t13_nobody_is_dead_while_the_leader_hears_of_a_member_only_through_a_peer() {
    simulated(async |simulation, test| {
        let mut nodes = removing_dead(&simulation, &test, 3, Some(2)).await;
        let [leader, dead, _] = nodes.roles().await;
        // The leader would hand over if it were cut off from a voter.
        let hidden = nodes.join();
        nodes.wait_ready(hidden).await;
        let fault = FaultyRoutes { lost: Lost::Everything, routes: [(leader, hidden)].into() };
        fault.set(&nodes, true);
        nodes.kill(dead);
        sleep(NOTICED + DEAD_AFTER).await;
        assert!(is_member(&nodes, leader, dead));

        fault.set(&nodes, false);
        until("the dead voter is removed", async || !is_member(&nodes, leader, dead)).await;
    });
}

#[test]
fn t13_the_time_of_a_silent_voter_starts_again_when_it_responds_or_the_quorum_is_lost() {
    simulated(async |simulation, test| {
        let nodes = removing_dead(&simulation, &test, 3, Some(2)).await;
        let [leader, silent, other] = nodes.roles().await;
        nodes.machine(silent).set_paused(true);
        sleep(NOTICED).await;
        nodes.machine(silent).set_paused(false);
        sleep(NOTICED).await;

        nodes.kill(silent);
        sleep(NOTICED).await;
        assert!(is_member(&nodes, leader, silent));

        nodes.machine(other).set_paused(true);
        sleep(DEAD_AFTER).await;
        nodes.machine(other).set_paused(false);
        sleep(DEAD_AFTER - Duration::from_secs(1)).await;
        assert_eq!(nodes.leader(), Some(leader));
        assert!(is_member(&nodes, leader, silent));
        until("the dead voter is removed", async || !is_member(&nodes, leader, silent)).await;
    });
}

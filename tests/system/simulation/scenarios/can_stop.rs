//! Faults that must turn a yes of `can-stop` into a no, even before the cluster has noticed them
//! (protocol T14).

use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::StopVerdict;
use tokio::time::sleep;

use super::nodes::{Nodes, fourth_is_learner, until};
use super::simulated;
use crate::link_fault::{FaultyRoutes, Lost};

/// Asks through one endpoint whether a server may stop, or any one voter for `None`.
async fn ask(nodes: &Nodes, through: NodeId, server: Option<NodeId>) -> StopVerdict {
    let client = nodes.client_of(&[nodes.url(through)], Mode::Cp);
    client.can_stop(server.map(|id| id.to_string()).as_deref()).await.unwrap()
}

#[test]
fn t14_a_voter_whose_idle_disk_has_begun_to_hang_does_not_count() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let [leader, hanging, other] = nodes.roles().await;
        assert!(ask(&nodes, leader, Some(other)).await.can_stop);

        nodes.machine(hanging).change_disk(|disk| disk.hangs = true);
        // The voter's own check must fail, whatever the checks of the others write meanwhile.
        let check = nodes.call(hanging, "GET", "/v1/cluster/self-check?timeout_ms=6000", "").await;
        assert!(check.status >= 500, "{check:?}");
        let verdict = ask(&nodes, leader, Some(other)).await;
        assert_eq!((verdict.can_stop, verdict.remaining), (false, 1), "{verdict:?}");
    });
}

#[test]
fn t14_a_voter_with_a_slow_disk_counts_unless_the_leader_is_to_stop() {
    for (sync_delay_ms, may_leader_stop) in [(400, true), (800, false)] {
        simulated(async move |simulation, test| {
            let nodes = Nodes::sure(&simulation, &test, 3).await;
            let [leader, slow, other] = nodes.roles().await;
            // The cluster is idle for so long that the voter has no measurement of its disk.
            sleep(Duration::from_secs(25)).await;
            nodes.machine(slow).change_disk(|disk| disk.sync_delay_ms = sync_delay_ms);

            for server in [Some(leader), None] {
                let verdict = ask(&nodes, leader, server).await;
                assert_eq!(verdict.can_stop, may_leader_stop, "{verdict:?}");
                assert_eq!(verdict.problems.concat().contains("log write"), !may_leader_stop);
            }
            assert!(ask(&nodes, leader, Some(other)).await.can_stop);
        });
    }
}

#[test]
fn t14_two_voters_do_not_both_count_if_either_cannot_dial_the_other() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let [leader, one, other] = nodes.roles().await;
        for route in [(one, other), (other, one)] {
            until("the leader may stop", async || ask(&nodes, leader, Some(leader)).await.can_stop)
                .await;

            let fault = FaultyRoutes { lost: Lost::NewConnections, routes: [route].into() };
            fault.set(&nodes, true);
            let verdict = ask(&nodes, leader, Some(leader)).await;
            assert!(!verdict.can_stop, "{verdict:?}");
            assert!(verdict.problems[0].contains("a new connection"), "{verdict:?}");
            fault.set(&nodes, false);
        }
    });
}

#[test]
fn t14_a_learner_does_not_make_up_for_a_dead_voter() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::unstarted(&simulation, &test, 3, fourth_is_learner);
        nodes.start_all().await.unwrap();
        let learner = nodes.join();
        nodes.wait_ready(learner).await;
        let [leader, dead, other] = nodes.roles().await;
        until("any voter may stop", async || ask(&nodes, leader, None).await.can_stop).await;

        nodes.kill(dead);
        until("the dead voter may stop", async || ask(&nodes, leader, Some(dead)).await.can_stop)
            .await;
        for (server, can_stop) in [(Some(other), false), (None, false), (Some(learner), true)] {
            let verdict = ask(&nodes, leader, server).await;
            assert_eq!(verdict.can_stop, can_stop, "{verdict:?}");
        }
    });
}

#[test]
fn t14_a_server_that_its_peers_hear_may_not_stop_if_it_cannot_be_asked() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let [leader, endpoint, target] = nodes.roles().await;
        // Neither the relay nor the advertised URL leads to the server.
        let routes = [(endpoint, target)].into();
        FaultyRoutes { lost: Lost::NewConnections, routes }.set(&nodes, true);
        let machine = nodes.machine(target);
        simulation.change_route(test.machine(), machine, |route| route.drops_everything = true);

        let verdict = ask(&nodes, endpoint, Some(target)).await;
        assert_eq!((verdict.can_stop, verdict.remaining), (false, 2), "{verdict:?}");
        assert!(verdict.problems[0].contains("may be running"), "{verdict:?}");
        assert!(ask(&nodes, leader, Some(target)).await.can_stop);
    });
}

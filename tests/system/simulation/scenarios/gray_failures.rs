//! Faults that heartbeats do not notice, and what the cluster reports about them. The seeds of
//! [`crate::gray`] check that nothing is lost.

use std::time::Duration;

use quorate_api::{Meta, Mode, NodeId};
use quorate_client::Election;
use tokio::time::{Instant, sleep, timeout};

use super::nodes::{Nodes, fourth_is_learner, until};
use super::simulated;
use crate::link_fault::{FaultyRoutes, Lost};
use crate::machines::Route;

fn drop_large_packets(nodes: &Nodes, from: NodeId, to: impl IntoIterator<Item = NodeId>) {
    for to in to {
        let [from, to] = [from, to].map(|id| nodes.machine(id));
        nodes.simulation.change_route(from, to, |route| route.drops_large_packets = true);
    }
}

/// Registers a name with this much metadata, and returns the status.
async fn register(nodes: &Nodes, id: NodeId, path: &str, meta_len: usize) -> u16 {
    let body = format!(r#"{{"owner":"o","meta":{{"x":"{}"}}}}"#, "x".repeat(meta_len));
    nodes.call(id, "PUT", path, &body).await.status
}

#[test]
fn c18_a_fault_that_all_servers_share_causes_no_election() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        (1..=3).for_each(|id| drop_large_packets(&nodes, id, 1..=3));
        let first_term = nodes.leading_term().unwrap();
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(40) {
            register(&nodes, nodes.leader().unwrap_or(1), "/v1/cp/names/large", 2_000).await;
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(nodes.leading_term(), Some(first_term));
    });
}

#[test]
fn c18_a_stalled_follower_is_not_healthy_and_a_leader_that_needs_it_is_not_ready() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, stalled, other] = nodes.roles().await;
        let term = nodes.leading_term();
        drop_large_packets(&nodes, leader, [stalled]);
        assert_eq!(register(&nodes, leader, "/v1/cp/names/large", 2_000).await, 201);
        until("no voter may fail", async || nodes.status(leader).await["failure_tolerance"] == 0)
            .await;
        let line = format!("link {leader} → {stalled} loses large packets");
        until("it is logged", async || nodes.machine(leader).has_logged(&line)).await;
        assert_eq!(nodes.call(leader, "GET", "/readyz", "").await.status, 200);
        assert_eq!(nodes.call(stalled, "GET", "/readyz", "").await.status, 504);

        // An election would not help now, and would only interrupt the reads.
        nodes.kill(other);
        assert_eq!(register(&nodes, leader, "/v1/cp/names/small", 1).await, 504);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(nodes.call(leader, "GET", "/readyz", "").await.status, 503);
        assert_eq!(nodes.call(leader, "GET", "/v1/cp/names/large", "").await.status, 200);
        assert_eq!(nodes.leading_term(), term);
    });
}

#[test]
fn c18_a_new_leader_does_not_hand_over_to_a_voter_that_reaches_only_the_dead_one() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [leader, winner, other] = nodes.roles().await;
        sleep(Duration::from_secs(2)).await;
        let routes = [(leader, winner), (other, winner)].into();
        FaultyRoutes { lost: Lost::NewConnections, routes }.set(&nodes, true);
        sleep(Duration::from_secs(36)).await;

        nodes.kill(leader);
        sleep(Duration::from_secs(5)).await;
        assert!(!nodes.machine(winner).has_logged("tries to transfer"));
        assert_eq!(register(&nodes, winner, "/v1/cp/names/small", 1).await, 201);
    });
}

#[test]
fn c18_a_learner_that_comes_and_goes_does_not_keep_the_tie_breaker_from_leading() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::unstarted(&simulation, &test, 3, fourth_is_learner);
        nodes.start_and_wait().await;
        let learner = nodes.join();
        nodes.wait_ready(learner).await;
        let [leader, cut_off, tie_breaker] = nodes.roles().await;

        let routes = [(leader, cut_off), (cut_off, leader)].into();
        FaultyRoutes { lost: Lost::Everything, routes }.set(&nodes, true);
        for _ in 0..3 {
            nodes.machine(learner).set_paused(true);
            sleep(Duration::from_secs(4)).await;
            nodes.machine(learner).set_paused(false);
            sleep(Duration::from_secs(2)).await;
        }
        assert_eq!(nodes.leader(), Some(tie_breaker));
    });
}

#[test]
fn t13_a_voter_is_removed_only_when_nobody_hears_it() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 3, |config| {
            config.remove_dead_after = Some(Duration::from_secs(2));
            config.min_voters = Some(2);
        });
        nodes.start_and_wait().await;
        let [leader, cut_off, other] = nodes.roles().await;
        let members = async || nodes.status(other).await["nodes"].as_array().unwrap().len();
        FaultyRoutes { lost: Lost::Everything, routes: [(leader, cut_off)].into() }
            .set(&nodes, true);
        sleep(Duration::from_secs(9)).await;
        assert_eq!(members().await, 3);
        assert!(nodes.machine(other).has_logged("set --min-voters 3"));

        nodes.kill(cut_off);
        until("the dead voter is removed", async || members().await == 2).await;
    });
}

#[test]
fn t14_a_dead_learner_does_not_make_the_voters_unsure_after_a_yes() {
    simulated(async |simulation, test| {
        let mut nodes = Nodes::unstarted(&simulation, &test, 3, fourth_is_learner);
        nodes.start_all().await.unwrap();
        let learner = nodes.join();
        nodes.wait_ready(learner).await;
        nodes.kill(learner);
        let client = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        assert!(client.can_stop(Some("3")).await.unwrap().can_stop);

        nodes.nodes[&3].terminate().await;
        sleep(Duration::from_secs(6)).await;
        assert_eq!(nodes.status(1).await["ap"]["sure"], true);
    });
}

#[test]
fn t14_the_server_that_two_others_need_for_each_other_may_not_stop() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let [leader, one, other] = nodes.roles().await;
        let client = nodes.client_of(&[nodes.url(one)], Mode::Cp);
        let ask = async |id: NodeId| client.can_stop(Some(&id.to_string())).await.unwrap();
        assert!(ask(leader).await.can_stop);

        drop_large_packets(&nodes, one, [other]);
        let verdict = ask(leader).await;
        assert!(!verdict.can_stop && verdict.problems[0].contains("MTU"), "{verdict:?}");
        assert!(ask(one).await.can_stop);
    });
}

#[test]
fn t14_a_server_with_writes_that_its_peers_lack_may_not_stop() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let [leader, isolated, _] = nodes.roles().await;
        let client = nodes.client_of(&[nodes.url(isolated), nodes.url(leader)], Mode::Cp);
        let ask = async || client.can_stop(Some(&isolated.to_string())).await.unwrap();
        nodes.isolate(isolated);
        assert!(ask().await.can_stop);

        assert_eq!(register(&nodes, isolated, "/v1/ap/names/only-here", 1).await, 201);
        let verdict = ask().await;
        assert!(!verdict.can_stop && verdict.problems[0].contains("lacks ap"), "{verdict:?}");

        // No peer hears the server any more, and the client has not listed it.
        sleep(Duration::from_secs(10)).await;
        let of_majority = nodes.client_of(&[nodes.url(leader)], Mode::Cp);
        let verdict = of_majority.can_stop(Some(&isolated.to_string())).await.unwrap();
        assert!(!verdict.can_stop && verdict.problems[0].contains("--endpoints"), "{verdict:?}");
        nodes.heal();
        until("the write is replicated", async || ask().await.can_stop).await;
    });
}

#[test]
fn m2_a_lock_passes_on_while_a_snapshot_fits_and_a_rejection_names_the_disk() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        for at in 0..400 {
            assert_eq!(register(&nodes, 1, &format!("/v1/cp/names/{at}"), 16_000).await, 201);
        }
        nodes.machine(1).fill_disk(68 << 20);
        sleep(Duration::from_secs(2)).await;

        let rejected = nodes.call(1, "PUT", "/v1/cp/names/more", r#"{"owner":"o"}"#).await;
        assert_eq!(rejected.status, 507);
        assert!(rejected.body.contains("free disk space of server node-1"), "{rejected:?}");
        let body = r#"{"owner":"o","ttl_ms":10000}"#;
        let lock = nodes.call(1, "PUT", "/v1/cp/names/lock", body).await;
        assert_eq!(lock.status, 201, "{lock:?}");
    });
}

#[test]
fn h10_a_lock_is_kept_while_each_server_needs_more_than_the_timeout() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let client = nodes.client_of(&[1, 2, 3].map(|id| nodes.url(id)), Mode::Cp);
        let client = client.with_timeout(Duration::from_secs(2));
        let election = Election::new(&client, "job", "holder").unwrap();
        let held = election.campaign().await.unwrap();
        for id in 1..=3 {
            let slow_down = |route: &mut Route| route.delay_ms = 2_200;
            simulation.change_route(nodes.machine(id), test.machine(), slow_down);
        }
        let loss = timeout(Duration::from_secs(30), held.lost()).await;
        assert!(loss.is_err(), "{loss:?}");
    });
}

#[test]
fn h10_requests_succeed_while_each_server_needs_more_than_half_of_the_timeout() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        for id in 1..=3 {
            let slow_down = |route: &mut Route| route.delay_ms = 1_200;
            simulation.change_route(nodes.machine(id), test.machine(), slow_down);
        }
        // A new connection and a request take 2.4 s together.
        let new_client = || {
            let client = nodes.client_of(&[1, 2, 3].map(|id| nodes.url(id)), Mode::Cp);
            client.with_timeout(Duration::from_secs(3))
        };
        assert_eq!(new_client().whereis("job").await.unwrap(), None);

        let lease = new_client().lease(Duration::from_secs(10)).await.unwrap();
        let first = lease.join("web", "first", Meta::empty()).await.unwrap();

        // A delete is not hedged, but its failure gives the next one more time.
        let client = new_client();
        assert!(client.leave("web", "first", first.entry.token).await.is_err());
        client.leave("web", "first", first.entry.token).await.unwrap();
    });
}

//! A new process fetches the state of its peers before it serves (protocol A13).

use quorate_api::{Action, Condition, Meta};

use super::cluster::{SimConfig, TestCluster, granted};
use super::scenarios::{all, healthy_cluster, run_until_catching_up};
use crate::message::Message;

#[test]
fn a13_a_node_waits_for_a_slow_state_transfer_while_it_makes_progress() {
    let mut cluster =
        TestCluster::new(1, 2, SimConfig { kept_operations: 5, ..SimConfig::default() });
    let meta = format!("{{\"k\":\"{}\"}}", "x".repeat(16_000)).parse::<Meta>().unwrap();

    for at in 0..100 {
        let name = format!("n{at}").parse().unwrap();
        let owner = "o".parse().unwrap();
        let condition = Condition::Free;
        granted(cluster.execute(
            1,
            Action::Register { name, owner, meta: meta.clone(), lease: None, condition },
        ));
    }
    cluster.run(1_000);

    // The state has about seven pages, so the transfer takes far longer than the two seconds for
    // which a node waits without progress.
    cluster.page_ms = 1_200;
    cluster.restart(2);
    let began_ms = cluster.now_ms;
    while !cluster.nodes[&2].is_serving() {
        cluster.run(10);
    }

    assert_eq!(cluster.status(2).names, 100);
    assert!(cluster.now_ms > began_ms + 5_000, "the transfer was too fast for this test");
}

#[test]
fn a13_a_new_process_serves_once_it_has_asked_its_peers() {
    let mut cluster = healthy_cluster(3);
    granted(cluster.register(1, "x", "a"));
    cluster.run(100);

    cluster.kill(3);
    cluster.restart(3);
    assert!(!cluster.nodes[&3].is_serving());
    while !cluster.nodes[&3].is_serving() {
        cluster.run(1);
    }
    assert_eq!(cluster.owners("x"), all("a", 3));

    // A node with silent peers waits two seconds. If it knows that no peer will respond, it serves
    // immediately.
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.kill(3);
    cluster.restart(3);
    cluster.run(1_900);
    assert!(!cluster.nodes[&3].is_serving());
    cluster.run(200);
    assert!(cluster.nodes[&3].is_serving());

    cluster.restart(3);
    cluster.with(3, |core, _, _| {
        core.stop_waiting_for(1);
        core.stop_waiting_for(2);
        assert!(core.is_serving());
    });
}

#[test]
fn a13_a_new_process_withdraws_nothing_for_a_peer_that_it_has_not_heard_yet() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());

    // Nodes 2 and 3 grant the same name, and node 3's grant will lose.
    cluster.partition(&[&[1], &[2], &[3]]);
    let tokens =
        [2, 3].map(|node| granted(cluster.register(node, "x", &format!("at-{node}"))).token);
    let operations = tokens.map(|token| cluster.made[&cluster.grant(token).id].clone()).to_vec();

    // A new process on node 1 gets both grants from node 2, and never hears from node 3.
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.restart(1);
    run_until_catching_up(&mut cluster, 1, 2);
    cluster.with(1, |core, now, effects| {
        core.handle(2, None, Message::Push { operations }, now, effects)
    });

    // Removing the loser is up to its home, until node 1 has had time to consider that node down.
    cluster.run(1_000);
    assert_eq!(cluster.losers(1), Vec::<String>::new());
    cluster.run(2_000);
    assert_eq!(cluster.losers(1), ["at-3"], "now node 3 is away");
}

#[test]
fn a13_a_state_arrives_although_it_takes_longer_than_its_sender_keeps_operations() {
    let mut cluster = TestCluster::new(
        1,
        2,
        SimConfig { kept_operations: 20, page_bytes: 500, ..SimConfig::default() },
    );

    for number in 0..200 {
        granted(cluster.register(1, &format!("old-{number}"), "o"));
    }

    // Node 1 keeps writing during the transfer, and its log holds only one second of writes.
    cluster.page_ms = 120;
    cluster.restart(2);
    for number in 0..200 {
        granted(cluster.register(1, &format!("new-{number}"), "o"));
        cluster.run(50);
    }

    assert_eq!(cluster.status(2).names, 400);
}

#[test]
fn a_state_whose_sender_is_restarted_between_two_pages_is_dropped() {
    for seed in 0..8 {
        let mut cluster = TestCluster::new(
            seed,
            3,
            SimConfig { kept_operations: 5, page_bytes: 500, ..SimConfig::default() },
        );

        for number in 0..100 {
            granted(cluster.register(1, &format!("n{number}"), "o"));
            cluster.run(15);
        }

        // The transfer is slow enough to be under way 800 ms after the restart.
        cluster.page_ms = 120;
        cluster.restart(3);
        cluster.run(800);

        // Node 3 pulls from one of the two.
        cluster.restart(1 + seed % 2);

        cluster.run(10_000);
        cluster.holds();
    }
}

//! A free name is granted once while the network works, and is granted in time while it does not
//! (protocol A16).

use std::collections::BTreeMap;

use quorate_api::injected_bugs::InjectedBug;
use quorate_api::{Action, Condition, Entry, Holder, Meta, Name, NodeId, Outcome};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_kit::text;

use super::cluster::{SimConfig, TestCluster, register, unregister};
use super::simulation::{find_seed, partition_at_random, pick, seeds};
use crate::crdt::operation::{Operation, RemoveReason};
use crate::reservations::{Attempt, Inquiry};

const TIMEOUT_MS: u64 = 2_000;

/// Clients whose registrations are in progress, as a server's runtime would drive them.
#[derive(Default)]
struct Clients {
    last_id: u64,
    pending: BTreeMap<u64, Registration>,
    responses: Vec<Response>,
}

/// A registration that waits for its reservation (protocol A16).
struct Registration {
    node: NodeId,
    action: Action,
    inquiry: Inquiry,
    /// The time at which the registration began, on the simulation's clock.
    began_ms: u64,
    /// The time at which the next attempt is due, on the node's clock.
    due_ms: u64,
}

#[derive(Debug)]
struct Response {
    /// The entry, unless the registration was rejected.
    granted: Option<Entry>,
    is_reserved: bool,
    took_ms: u64,
}

impl Clients {
    /// Begins a registration, and makes its first attempt.
    fn begin(&mut self, cluster: &mut TestCluster, node: NodeId, action: Action, timeout_ms: u64) {
        self.last_id += 1;
        let wait_ms = Inquiry::wait_ms(cluster.nodes[&node].contacts(), timeout_ms);
        let inquiry = Inquiry::new(self.last_id, wait_ms, cluster.now(node));
        let began_ms = cluster.now_ms;
        self.pending
            .insert(self.last_id, Registration { node, action, inquiry, began_ms, due_ms: 0 });
        self.attempt(cluster);
    }

    /// Makes the attempts that are due, or that have a response from their arbiter.
    fn attempt(&mut self, cluster: &mut TestCluster) {
        self.pending.retain(|id, Registration { node, action, inquiry, began_ms, due_ms }| {
            match cluster.responses.remove(id) {
                Some(response) => inquiry.record(response),
                None if cluster.now(*node).ms < *due_ms => return true,
                None => {}
            }

            match cluster.with(*node, |core, now, _| core.attempt(inquiry, None, action, now)) {
                Attempt::Pending { until_ms } => {
                    // A server would otherwise repeat the attempt in a busy loop.
                    assert!(until_ms > cluster.now(*node).ms, "a pending request has to sleep");
                    *due_ms = until_ms;
                    true
                }
                Attempt::Executed { executed, is_reserved } => {
                    let granted = match executed.outcome {
                        Outcome::Granted { entry, .. } => Some(entry),
                        _ => None,
                    };
                    let took_ms = cluster.now_ms - *began_ms;
                    self.responses.push(Response { granted, is_reserved, took_ms });
                    false
                }
            }
        });
    }

    /// Advances time, and lets the pending registrations continue after each millisecond.
    fn run(&mut self, cluster: &mut TestCluster, ms: u64) {
        for _ in 0..ms {
            cluster.run(1);
            self.attempt(cluster);
        }
    }

    /// Registers a name, and waits for the response.
    fn register(&mut self, cluster: &mut TestCluster, name: &str, timeout_ms: u64) -> Response {
        self.begin(cluster, 1, register(name, "o", Condition::Free), timeout_ms);
        while !self.pending.is_empty() {
            self.run(cluster, 1);
        }
        self.responses.pop().unwrap()
    }

    /// Cancels the newest registration, as when its client disconnects.
    fn cancel(&mut self, cluster: &mut TestCluster) {
        if let Some((_, mut registration)) = self.pending.pop_last() {
            cluster.with(registration.node, |core, _, _| core.abandon(&mut registration.inquiry));
        }
    }
}

/// Lets clients at all nodes contest a few names, and release them at any node. Returns the
/// responses. Messages overtake each other, so a removal and the grant that it removes, or a grant
/// and its lease, arrive in any order.
fn contest(cluster: &mut TestCluster, rng: &mut StdRng, pause_ms_max: u64) -> Vec<Response> {
    let mut clients = Clients::default();
    let mut released = 0;
    for owner in 0..150 {
        let nodes = cluster.serving();
        let [node, other] = [(); 2].map(|()| pick(&nodes, rng).unwrap());
        let name = format!("n{}", rng.random_range(0..3)).parse().unwrap();
        let owner = format!("o{owner}").parse().unwrap();
        let lease = rng.random_bool(0.3).then(|| cluster.lease(other, 60_000));

        // A server waits for an unknown lease, but only until the lease has reached that server.
        for _ in 0..200 {
            if lease.as_ref().is_some_and(|lease| !cluster.nodes[&node].is_lease_decided(lease)) {
                clients.run(cluster, 1);
            }
        }

        clients.begin(
            cluster,
            node,
            Action::register(name, owner, Meta::empty(), lease),
            TIMEOUT_MS,
        );
        clients.run(cluster, rng.random_range(0..=pause_ms_max));

        // Half of the time, release all names that were granted since the last release.
        if rng.random_bool(0.5) {
            let responses = &clients.responses[released..];
            for entry in responses.iter().filter_map(|response| response.granted.as_ref()) {
                let Holder::Owner(name, _) = &entry.holder else { unreachable!() };
                cluster.execute(
                    pick(&nodes, rng).unwrap(),
                    unregister(name.as_str(), Some(entry.token)),
                );
            }
            released = clients.responses.len();
        }
    }

    // A request waits for at most half of its timeout.
    clients.run(cluster, TIMEOUT_MS / 2);
    assert!(clients.pending.is_empty(), "seed {}: a request is late", cluster.seed);
    clients.responses
}

/// Returns the number of conflicts in a contest without faults, and the responses.
fn contest_without_faults(seed: u64, config: SimConfig) -> (usize, Vec<Response>) {
    let mut rng = StdRng::seed_from_u64(seed);
    let delay_ms_max = [1, 5, 35, 100][seed as usize % 4];
    let size = rng.random_range(2..=5);
    let mut cluster = TestCluster::new(seed, size, SimConfig { delay_ms_max, ..config });
    let responses = contest(&mut cluster, &mut rng, delay_ms_max);

    let is_conflict = |operation: &&Operation| {
        matches!(operation, Operation::Remove { reason: RemoveReason::Conflict(_), .. })
    };
    (cluster.made.values().filter(is_conflict).count(), responses)
}

#[test]
fn a16_without_a_fault_grants_conflict_only_if_a_response_admits_it() {
    let mut grants = 0;
    let mut admitted = 0;

    for seed in seeds(0, 12) {
        let (conflicts, responses) = contest_without_faults(seed, SimConfig::default());
        let granted = responses.iter().filter(|response| response.granted.is_some());
        let unreserved = granted.clone().filter(|response| !response.is_reserved).count();
        assert!(conflicts == 0 || unreserved > 0, "seed {seed}: {conflicts} conflicts");
        grants += granted.count();
        admitted += unreserved;
    }

    // Less than 2% may lack a reservation, or else the check above would be an empty one.
    println!("{admitted} of {grants} grants had no reservation");
    assert!(admitted * 50 < grants, "{admitted} of {grants} grants had no reservation");
}

#[test]
fn a_node_that_does_not_wait_for_its_arbiter_is_detected() {
    let config = SimConfig { bugs: InjectedBug::IgnoreWait.into(), ..SimConfig::default() };
    find_seed(0, |seed| {
        let (conflicts, responses) = contest_without_faults(seed, config.clone());
        let are_all_reserved =
            responses.iter().all(|response| response.granted.is_none() || response.is_reserved);
        conflicts > 0 && are_all_reserved
    });
}

#[test]
fn a16_under_any_fault_registrations_are_executed_in_time_and_the_nodes_converge() {
    for seed in seeds(0, 4) {
        let mut rng = StdRng::seed_from_u64(seed);
        let config =
            SimConfig { loss: 0.05, twice: 0.05, delay_ms_max: 20, ..SimConfig::default() };
        let mut cluster = TestCluster::new(seed, 4, config);

        match seed % 4 {
            0 => cluster.kill(4),
            1 => cluster.pause(4),
            _ => drop(partition_at_random(&mut cluster, 4, &mut rng)),
        }

        // A request waits for at most three round trips of 40 ms, plus 300 ms.
        let responses = contest(&mut cluster, &mut rng, 40);
        assert!(responses.iter().all(|response| response.took_ms <= 3 * 40 + 300), "seed {seed}");

        cluster.resume();
        cluster.heal();
        cluster.stop_losing();
        cluster.run(5_000);
        cluster.holds();
    }
}

/// Returns a cluster with a round trip of 2 ms, and names whose arbiter is node 2.
fn with_names_of_node_2() -> (TestCluster, Vec<String>) {
    let cluster = TestCluster::new(1, 3, SimConfig { delay_ms_max: 1, ..SimConfig::default() });
    let arbiter = |name: &String| cluster.nodes[&1].contacts().arbiter(&name.parse().unwrap());
    let names =
        (0..100).map(|at| format!("n{at}")).filter(|name| arbiter(name) == Some(2)).collect();
    (cluster, names)
}

#[test]
fn a16_a_silent_arbiter_is_not_asked_again_until_it_responds_to_a_heartbeat() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();
    let mut names = names.iter();
    let mut register = |cluster: &mut TestCluster, timeout_ms| {
        let response = clients.register(cluster, names.next().unwrap(), timeout_ms);
        assert!(response.granted.is_some());
        (response.is_reserved, response.took_ms)
    };

    assert_eq!(register(&mut cluster, TIMEOUT_MS), (true, 2));

    // A client's short timeout does not make the arbiter count as silent.
    assert_eq!(register(&mut cluster, 2), (false, 1));
    assert_eq!(register(&mut cluster, TIMEOUT_MS), (true, 2));

    // The first request waits for three round trips plus 300 ms. The second does not ask.
    cluster.pause(2);
    assert_eq!(register(&mut cluster, TIMEOUT_MS), (false, 306));
    assert_eq!(register(&mut cluster, TIMEOUT_MS), (false, 0));

    // The arbiter responds to a heartbeat, and is asked again.
    cluster.resume();
    cluster.run(250);
    assert_eq!(register(&mut cluster, TIMEOUT_MS), (true, 2));

    // Another node becomes the arbiter, but its word counts only when all nodes can know that.
    cluster.kill(2);
    cluster.run(2_000);
    assert!(matches!(register(&mut cluster, TIMEOUT_MS), (false, 0 | 2)));
    cluster.run(1_500);
    assert!(matches!(register(&mut cluster, TIMEOUT_MS), (true, 0 | 2)));
}

#[test]
fn a16_a_peer_that_refuses_connections_is_no_arbiter_unless_it_is_heard_again() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();
    let name = names[0].parse().unwrap();

    // A firewall has refused the connection, so the other nodes still ask node 2.
    cluster.with(1, |core, now, _| core.refused(2, now));
    assert_ne!(cluster.nodes[&1].contacts().arbiter(&name), Some(2));
    assert!(!clients.register(&mut cluster, &names[1], TIMEOUT_MS).is_reserved);
    cluster.run(250);
    assert_eq!(cluster.nodes[&1].contacts().arbiter(&name), Some(2));

    // Both requests have already asked node 2 when they learn that it has stopped.
    cluster.kill(2);
    for (node, owner) in [(1, "first"), (3, "second")] {
        clients.begin(&mut cluster, node, register(&names[0], owner, Condition::Free), TIMEOUT_MS);
    }
    clients.run(&mut cluster, 10);

    // Both nodes turn to the same new arbiter, so only one request gets the name.
    for node in [1, 3] {
        cluster.with(node, |core, now, _| core.refused(2, now));
    }
    clients.run(&mut cluster, 100);
    assert!(clients.pending.is_empty());
    assert_eq!(clients.responses.iter().filter(|it| it.granted.is_some()).count(), 1);
}

#[test]
fn a16_a_reservation_ends_with_its_request_or_some_time_after_its_node() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();

    // A cancelled request withdraws its reservation, so the next request does not wait.
    clients.begin(&mut cluster, 3, register(&names[0], "gone", Condition::Free), TIMEOUT_MS);
    clients.cancel(&mut cluster);
    cluster.run(5);
    let response = clients.register(&mut cluster, &names[0], TIMEOUT_MS);
    assert_eq!((response.is_reserved, response.took_ms), (true, 2));

    // A node that dies withdraws nothing, and its reservation expires after five seconds.
    clients.begin(&mut cluster, 3, register(&names[1], "gone", Condition::Free), TIMEOUT_MS);
    clients.pending.clear();
    cluster.run(5);
    cluster.kill(3);
    cluster.run(5_100);
    assert!(clients.register(&mut cluster, &names[1], TIMEOUT_MS).is_reserved);
}

/// Checks that the pending registration waits until node 3's operations can reach another node, and
/// returns its response.
fn after_link_from_3(cluster: &mut TestCluster, clients: &mut Clients, to: NodeId) -> Response {
    clients.run(cluster, 20);
    assert_eq!(clients.pending.len(), 1, "{:?}", clients.responses);
    cluster.heal();
    cluster.with(3, |core, now, effects| core.connected(to, now, effects));
    clients.run(cluster, 20);
    clients.responses.pop().unwrap()
}

#[test]
fn a16_a_node_waits_for_a_grant_that_the_arbiter_has_already_removed() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();

    // The arbiter has a grant and its removal, and node 1 has neither.
    cluster.block_one_way(3, 1);
    cluster.register(3, &names[0], "earlier");
    cluster.execute(3, unregister(&names[0], None));
    cluster.run(5);

    clients.begin(&mut cluster, 1, register(&names[0], "later", Condition::Free), TIMEOUT_MS);
    assert!(after_link_from_3(&mut cluster, &mut clients, 1).is_reserved);
}

#[test]
fn a16_a_node_that_has_to_wait_pulls_the_grant_from_the_arbiter() {
    let (mut cluster, names) = with_names_of_node_2();

    // Only the arbiter receives the earlier grant.
    cluster.block_one_way(3, 1);
    cluster.register(3, &names[0], "earlier");
    cluster.run(5);
    assert_eq!(cluster.owner(1, &names[0]), None);

    // Without the pull, the request would reach its deadline and grant the name again.
    let response = Clients::default().register(&mut cluster, &names[0], TIMEOUT_MS);
    assert!(response.granted.is_none() && response.took_ms < 10, "{response:?}");
}

#[test]
fn a16_a_reservation_outlasts_a_grant_that_arrives_before_its_lease() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();

    // The arbiter receives node 1's grant but not its lease, so the name still looks free there.
    cluster.block_one_way(3, 2);
    let lease = Some(cluster.lease(3, 60_000));
    cluster.run(5);
    let leased = Action::register(text(&names[0]), text("first"), Meta::empty(), lease);
    clients.begin(&mut cluster, 1, leased, TIMEOUT_MS);
    clients.run(&mut cluster, 5);
    assert!(clients.responses.pop().unwrap().is_reserved);

    clients.begin(&mut cluster, 2, register(&names[0], "second", Condition::Free), TIMEOUT_MS);
    assert_eq!(after_link_from_3(&mut cluster, &mut clients, 2).granted, None);

    cluster.execute(2, unregister(&names[0], None));
    cluster.run(5);
    assert!(clients.register(&mut cluster, &names[0], TIMEOUT_MS).is_reserved);
}

#[test]
fn a16_a_grant_without_a_reservation_leaves_the_reservation_of_another_node() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();

    // Node 3 gets the reservation, but its request does not continue yet.
    let mut slow = Clients { last_id: 100, ..Clients::default() };
    slow.begin(&mut cluster, 3, register(&names[0], "slow", Condition::Free), TIMEOUT_MS);
    cluster.run(5);

    cluster.register(1, &names[0], "unreserved");
    cluster.execute(1, unregister(&names[0], None));
    cluster.run(5);

    clients.begin(&mut cluster, 1, register(&names[0], "next", Condition::Free), TIMEOUT_MS);
    clients.run(&mut cluster, 20);
    assert_eq!(clients.pending.len(), 1, "{:?}", clients.responses);

    // The reservation is still node 3's, so its request wins.
    slow.attempt(&mut cluster);
    assert!(slow.responses[0].is_reserved);
    clients.run(&mut cluster, 20);
    assert_eq!(clients.responses[0].granted, None);
}

#[test]
fn a16_a_deferred_request_is_rejected_at_its_deadline_only_if_another_owner_got_the_name() {
    for (passing_owner, is_granted) in [("other", false), ("same", true)] {
        let (mut cluster, names) = with_names_of_node_2();
        let mut clients = Clients::default();

        // This reservation outlasts the following request.
        clients.begin(&mut cluster, 3, register(&names[0], "gone", Condition::Free), TIMEOUT_MS);
        clients.pending.clear();
        cluster.run(5);

        clients.begin(&mut cluster, 1, register(&names[0], "same", Condition::Free), TIMEOUT_MS);
        clients.run(&mut cluster, 20);

        cluster.register(1, &names[0], passing_owner);
        cluster.execute(1, unregister(&names[0], None));
        clients.run(&mut cluster, 300);
        let response = &clients.responses[0];
        assert_eq!((response.granted.is_some(), response.is_reserved), (is_granted, false));
    }
}

#[test]
fn a16_a_name_is_not_granted_while_a_late_keep_alive_can_bring_its_lease_back() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();

    // The lease expires 1,500 ms after its creation. Node 3 is cut off just before that.
    let lease = cluster.lease(1, 1_000);
    cluster.register_with(1, &names[0], "late", &lease);
    cluster.run(1_450);
    cluster.block_one_way(1, 3);
    cluster.block_one_way(3, 1);
    cluster.block_one_way(3, 2);
    while cluster.owner(2, &names[0]).is_some() {
        cluster.run(1);
    }

    // Node 3 revives the lease, which node 1 cannot know until the links are restored.
    cluster.keep(3, &lease).expect("node 3 has not heard of the expiry");
    clients.begin(&mut cluster, 1, register(&names[0], "next", Condition::Free), TIMEOUT_MS);
    assert_eq!(after_link_from_3(&mut cluster, &mut clients, 1).granted, None);

    // Without a late keep-alive, the name is granted as soon as it is free.
    while cluster.owner(1, &names[0]).is_some() {
        cluster.run(1);
    }
    assert!(clients.register(&mut cluster, &names[0], TIMEOUT_MS).is_reserved);
}

#[test]
fn a16_a_request_does_not_wait_until_its_lease_has_expired() {
    // With this delay, the usual wait of three round trips is longer than the lease's TTL.
    let config = SimConfig { delay_ms_max: 500, ..SimConfig::default() };
    let mut cluster = TestCluster::new(1, 3, config);
    let mut clients = Clients::default();
    cluster.run(5_000);
    cluster.pause(2);

    // Some of these names have the paused node as their arbiter.
    let lease = cluster.lease(1, 1_000);
    for name in (0..10).map(|at| text(&format!("n{at}"))) {
        let action = Action::register(name, text("o"), Meta::empty(), Some(lease.clone()));
        clients.begin(&mut cluster, 1, action, 30_000);
    }

    // A request waits for at most three quarters of its lease's TTL.
    clients.run(&mut cluster, 750);
    assert_eq!(clients.responses.iter().filter(|it| it.granted.is_some()).count(), 10);
}

#[test]
fn concurrent_claims_share_a_message() {
    let (mut cluster, names) = with_names_of_node_2();
    let mut clients = Clients::default();

    cluster.sent = (0, 0);
    for name in &names {
        clients.begin(&mut cluster, 1, register(name, "o", Condition::Free), TIMEOUT_MS);
    }
    assert_eq!(cluster.sent.0, 1);

    clients.run(&mut cluster, 3);
    assert_eq!(clients.responses.iter().filter(|it| it.is_reserved).count(), names.len());
}

/// Nodes of different releases must choose the same arbiter.
#[test]
fn the_choice_of_arbiters_is_even_and_never_changes() {
    let cluster = TestCluster::new(1, 3, SimConfig::default());

    let mut counts = [0; 3];
    for name in (0..3_000).map(|at| format!("job-{at}").parse::<Name>().unwrap()) {
        let [first, second] =
            [1, 2].map(|node| cluster.nodes[&node].contacts().arbiter(&name).unwrap_or(node));
        assert_eq!(first, second);
        counts[first as usize - 1] += 1;
    }

    assert_eq!(counts, [962, 1_012, 1_026]);
}

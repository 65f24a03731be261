//! Each condition under which a node with an empty disk takes a step (protocol T4).

use std::time::Duration;

use clap::{Args, FromArgMatches};
use quorate_api::NodeId;
use quorate_server::ServeArgs;
use quorate_server::internals::net::{
    BootstrapProposal, ClusterRecord, EmptyNode, SeedRequest, SeedResponse, ask,
};
use quorate_server::internals::raft::ClusterMember;
use tokio::time::sleep;

use super::{SEVERAL_ROUNDS, ScriptedSeed, empty_node};
use crate::machines::{Process, Simulation};
use crate::scenarios::nodes::Nodes;
use crate::scenarios::simulated;

/// Three seeds, of which one is a complete node with an empty disk.
struct ThreeSeeds {
    nodes: Nodes,
    scripted: [ScriptedSeed; 2],
    seeds: Vec<String>,
}

impl ThreeSeeds {
    /// Starts the complete node, which has this position among the seeds.
    async fn start(simulation: &Simulation, test: &Process, position: usize) -> Self {
        let nodes = Nodes::unstarted(simulation, test, 1, |_| {});
        nodes.disable_raft_checks();
        let scripted =
            [ScriptedSeed::start(test, 7602).await, ScriptedSeed::start(test, 7603).await];
        let mut seeds = Vec::from_iter(scripted.iter().map(|seed| seed.address.clone()));
        seeds.insert(position, nodes.nodes[&1].peer_address().to_string());
        nodes.start_with(1, |config| {
            config.seeds = seeds.clone();
            config.bootstrap_expect = None;
        });
        Self { nodes, scripted, seeds }
    }

    /// Makes a scripted seed respond as an empty node that supports this proposal.
    fn set(&self, at: usize, name: &str, disk: u64, proposal: Option<&BootstrapProposal>) {
        let state = EmptyNode { proposal: proposal.cloned(), ..empty_node(disk, &self.seeds) };
        self.scripted[at].respond(name, SeedResponse::Bootstrapping(state));
    }

    /// Lets the complete node act, and returns its state unless it is in a cluster by then.
    async fn state(&self) -> Option<EmptyNode> {
        sleep(SEVERAL_ROUNDS).await;
        let address = self.nodes.nodes[&1].peer_address().to_string();
        let reply = ask(&self.scripted[0].transport, &address, &SeedRequest::default()).await;
        reply.unwrap().response.empty_node()
    }

    /// Lets the complete node act, and returns the proposal that it supports.
    async fn proposal(&self) -> Option<BootstrapProposal> {
        self.state().await.expect("the node is in no cluster").proposal
    }
}

fn member(name: &str, disk: u64) -> ClusterMember {
    let address = format!("{name}:7501");
    ClusterMember { name: name.into(), disk, stays_learner: false, ..ClusterMember::new(address) }
}

fn proposal_of(id: u64, members: [(&str, u64); 3]) -> BootstrapProposal {
    BootstrapProposal { id, members: members.map(|(name, disk)| member(name, disk)).into() }
}

#[test]
fn t4_a_node_proposes_nothing_while_one_seed_is_silent_or_disagrees() {
    simulated(async |simulation, test| {
        let three = ThreeSeeds::start(&simulation, &test, 0).await;
        three.set(0, "a", 2, None);
        let fit = || empty_node(3, &three.seeds);
        let empty = |state| Some(SeedResponse::Bootstrapping(state));
        for (name, response) in [
            ("b", None),
            ("a", empty(fit())),
            ("b", empty(EmptyNode { expected: Some(4), ..fit() })),
            ("b", empty(EmptyNode { seeds: three.seeds[1..].to_vec(), ..fit() })),
            ("b", empty(EmptyNode { objection: Some("it has --cluster-id".into()), ..fit() })),
            ("b", Some(SeedResponse::Wait("its cluster has no leader".into()))),
        ] {
            three.scripted[1].respond(name, response.clone());
            assert_eq!(three.proposal().await, None, "{name} responds {response:?}");
        }

        three.set(1, "b", 3, None);
        assert!(three.proposal().await.is_some());
    });
}

#[test]
fn t4_the_coordinator_needs_every_commitment_to_its_latest_proposal() {
    simulated(async |simulation, test| {
        let three = ThreeSeeds::start(&simulation, &test, 0).await;
        let commit = |a, b| {
            three.set(0, "a", 2, a);
            three.set(1, "b", 3, b);
        };
        commit(None, None);
        let first = three.proposal().await.unwrap();

        // A majority is not enough, because the third node may belong to another set.
        for (a, b) in [(Some(&first), None), (None, Some(&first))] {
            commit(a, b);
            assert_eq!(three.proposal().await.as_ref(), Some(&first));
        }

        // Another disk makes the coordinator abandon its proposal.
        three.set(1, "b", 4, None);
        assert_eq!(three.proposal().await.unwrap().members[2].disk, 4);

        // The others may have seen that, and be about to withdraw, so the same set needs a new id.
        commit(Some(&first), Some(&first));
        let latest = three.proposal().await.unwrap();
        assert!(latest.members == first.members && latest.id != first.id);

        commit(Some(&latest), Some(&latest));
        assert_eq!(three.state().await, None);
    });
}

#[test]
fn t4_a_node_commits_to_the_set_that_it_sees_until_that_proposal_cannot_succeed() {
    simulated(async |simulation, test| {
        let three = ThreeSeeds::start(&simulation, &test, 1).await;
        let me = ("node-1", three.state().await.unwrap().disk);

        // Only a proposal of the first seed counts, and only for the set that the node sees.
        let first = proposal_of(1, [("a", 2), me, ("b", 3)]);
        three.set(0, "a", 2, Some(&proposal_of(1, [("a", 2), me, ("c", 4)])));
        three.set(1, "b", 3, Some(&first));
        assert_eq!(three.proposal().await, None);
        three.set(0, "a", 2, Some(&first));
        assert_eq!(three.proposal().await, Some(first.clone()));

        // The coordinator has lost its disk, but it may have bootstrapped a cluster with b before.
        three.set(0, "a", 5, Some(&proposal_of(2, [("a", 5), me, ("c", 4)])));
        three.set(1, "c", 4, None);
        assert_eq!(three.proposal().await, Some(first));

        // All nodes of the first set report that they are empty, so it has no cluster.
        let second = proposal_of(3, [("a", 5), me, ("b", 3)]);
        three.set(0, "a", 5, Some(&second));
        three.set(1, "b", 3, None);
        assert_eq!(three.proposal().await, Some(second));

        // The coordinator abandons its proposal, for a new one or for none.
        let third = proposal_of(4, [("a", 5), me, ("b", 3)]);
        for proposal in [Some(third), None] {
            three.set(0, "a", 5, proposal.as_ref());
            assert_eq!(three.proposal().await, proposal);
        }
    });
}

#[test]
fn t4_a_node_stores_only_a_record_of_its_own_disk_and_of_the_cluster_that_it_wants() {
    simulated(async |simulation, test| {
        let three = ThreeSeeds::start(&simulation, &test, 1).await;
        let disk = three.state().await.unwrap().disk;
        three.nodes.kill(1);
        three.nodes.start_with(1, |config| {
            config.seeds = three.seeds.clone();
            config.cluster_id = Some("blue".into());
        });

        for (cluster, id, disk, is_stored) in [
            ("blue", 2, disk ^ 1, false),
            ("red", 2, disk, false),
            ("blue", 0, disk, false),
            ("blue", 2, disk, true),
        ] {
            let members = [(1, member("a", 2)), (id, member("node-1", disk))].into();
            let record = ClusterRecord { cluster: cluster.into(), initial_members: 2, members };
            three.scripted[0].respond("a", SeedResponse::Member(record.clone()));
            assert_eq!(three.state().await.is_none(), is_stored, "{record:?}");
        }
    });
}

#[test]
fn t4_a_node_waits_while_its_only_seed_sends_an_obsolete_response() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 1, |_| {});
        nodes.disable_raft_checks();
        let seed = ScriptedSeed::start(&test, 7602).await;
        let seeds = vec![seed.address.clone()];
        seed.respond("a", SeedResponse::Empty { disk: 2, seeds: seeds.clone(), objection: None });

        nodes.start_with(1, |config| {
            config.seeds = seeds.clone();
            config.bootstrap_expect = None;
        });
        sleep(SEVERAL_ROUNDS).await;
        assert!(nodes.reports_unready(1, "responds like an unsupported release").await);
    });
}

/// Returns three machines that find each other under one DNS name.
fn by_dns(simulation: &Simulation, test: &Process) -> Nodes {
    Nodes::unstarted(simulation, test, 3, |config| config.seeds = vec!["registry:7501".into()])
}

/// Starts three empty nodes whose DNS name also leads to a member of a cluster, and returns both.
async fn beside_a_member(simulation: &Simulation, test: &Process) -> (Nodes, ScriptedSeed) {
    let nodes = by_dns(simulation, test);
    let member = ScriptedSeed::start(test, 7501).await;
    member.respond("old", SeedResponse::Wait("the cluster has no leader".into()));

    let ips = (1..=3).map(|id| nodes.machine(id).ip()).chain([test.machine().ip()]);
    let ips = Vec::from_iter(ips);
    for id in 1..=3 {
        nodes.machine(id).set_dns(ips.clone());
        nodes.start(id);
    }
    sleep(SEVERAL_ROUNDS).await;
    (nodes, member)
}

#[test]
fn t4_empty_nodes_that_have_seen_a_member_do_not_bootstrap_when_it_disappears() {
    simulated(async |simulation, test| {
        let (nodes, member) = beside_a_member(&simulation, &test).await;

        member.transport.close();
        nodes.set_dns(1..=3);
        sleep(SEVERAL_ROUNDS).await;
        for id in 1..=3 {
            assert!(nodes.reports_unready(id, "there may be a cluster already").await);
        }
    });
}

#[test]
fn t4_a_member_is_not_forgotten_when_an_empty_node_takes_over_its_address() {
    simulated(async |simulation, test| {
        let (nodes, seed) = beside_a_member(&simulation, &test).await;
        seed.respond("new", SeedResponse::Bootstrapping(empty_node(9, &["registry:7501".into()])));
        sleep(SEVERAL_ROUNDS).await;

        seed.transport.close();
        nodes.set_dns(1..=3);
        sleep(SEVERAL_ROUNDS).await;
        for id in 1..=3 {
            assert!(nodes.reports_unready(id, "there may be a cluster already").await);
        }
    });
}

#[test]
fn t4_the_nodes_of_one_seed_are_ordered_by_their_names() {
    simulated(async |simulation, test| {
        let nodes = by_dns(&simulation, &test);
        nodes.disable_raft_checks();
        nodes.set_dns(1..=3);
        for (id, name) in [(1, "db-11"), (2, "db-9"), (3, "db-10")] {
            nodes.start_with(id, |config| config.name = Some(name.into()));
        }
        for id in 1..=3 {
            nodes.wait_ready(id).await;
        }
        let ids: [NodeId; 3] = [1, 2, 3].map(|id| nodes.nodes[&id].member());
        assert_eq!(ids, [3, 1, 2]);
    });
}

/// Members of an existing cluster dial a lost node once a second.
#[test]
fn t4_by_default_a_node_does_not_bootstrap_in_its_first_two_seconds() {
    let flags = ServeArgs::augment_args(clap::Command::new("serve")).get_matches_from(["serve"]);
    let default =
        Duration::from_millis(ServeArgs::from_arg_matches(&flags).unwrap().found_after_ms);
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 1, move |it| it.found_after = default);
        nodes.start(1);
        sleep(Duration::from_millis(1_900)).await;
        assert!(nodes.reports_unready(1, "is looking for an existing cluster").await);
        sleep(SEVERAL_ROUNDS).await;
        assert!(nodes.nodes[&1].is_ready(None).await);
    });
}

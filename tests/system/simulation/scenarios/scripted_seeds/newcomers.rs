//! The checks that a leader makes before it adds a node that has asked to join.

use quorate_server::internals::net::{SeedRequest, SeedResponse, ask};

use super::{ScriptedSeed, empty_node};
use crate::scenarios::nodes::Nodes;
use crate::scenarios::simulated;

const DISK: u64 = 7;

/// Asks node 1 to add a node with the name of `asker`, at this address.
async fn ask_to_join(nodes: &Nodes, asker: &ScriptedSeed, address: &str) -> SeedResponse {
    let question =
        SeedRequest { disk: DISK, join_at: Some(address.to_owned()), ..SeedRequest::default() };
    let leader = nodes.nodes[&1].peer_address().to_string();
    ask(&asker.transport, &leader, &question).await.unwrap().response
}

#[test]
fn t10_a_node_is_added_only_if_its_own_name_and_disk_respond_at_its_address() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let asker = ScriptedSeed::start(&test, 7602).await;
        asker.respond("new", None);
        let dialled = ScriptedSeed::start(&test, 7603).await;

        for (name, disk, is_added) in
            [("other", DISK, false), ("new", DISK + 1, false), ("new", DISK, true)]
        {
            dialled.respond(name, SeedResponse::Bootstrapping(empty_node(disk, &[])));
            let response = ask_to_join(&nodes, &asker, &dialled.address).await;
            assert_eq!(matches!(response, SeedResponse::Member(_)), is_added, "{response:?}");
        }
    });
}

#[test]
fn t10_a_node_gets_the_number_in_its_name_as_its_id_unless_that_was_ever_used() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let new = ScriptedSeed::start(&test, 7602).await;
        for (name, id) in [("db-7", 7), ("db-3", 3), ("db-7", 8), ("db-1", 9), ("db", 10)] {
            new.respond(name, SeedResponse::Bootstrapping(empty_node(DISK, &[])));
            let response = ask_to_join(&nodes, &new, &new.address).await;
            let SeedResponse::Member(record) = response else { panic!("{name}: {response:?}") };
            assert_eq!(Vec::from_iter(record.members.into_keys()), [1, id], "{name}");

            let removal = nodes.call(1, "DELETE", &format!("/v1/cluster/nodes/{id}"), "").await;
            assert_eq!(removal.status, 200, "{removal:?}");
        }
    });
}

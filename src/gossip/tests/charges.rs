//! The charges of protocol M2, compared with the memory that a node really holds.

use quorate_api::memory::SizedTable;
use quorate_api::{Action, CredentialName, Holder, ID_LEN_MAX, LeaseId, Meta, NodeId, Outcome};
use test_kit::allocations::freed_by_dropping;
use test_kit::text;

use super::cluster::{SimConfig, TestCluster};
use crate::crdt::map::ReplicatedMap;

/// The contents of a registry.
#[derive(Clone, Copy, Debug)]
struct Shape {
    leases: usize,
    members_per_lease: usize,
    /// The length of each lease's id and of its credential's name. With 0, the node chooses the
    /// ids, and the leases have no credential.
    text_len: usize,
    /// The number of nodes that run a timer for each lease.
    timers: NodeId,
}

const PRESENCE: Shape = Shape { leases: 200, members_per_lease: 1, text_len: 0, timers: 1 };

/// Creates a lease with its members at node 1. The keys ascend, which leaves B-trees half empty.
fn add_lease(cluster: &mut TestCluster, shape: Shape, number: usize) -> LeaseId {
    let Shape { text_len, .. } = shape;
    let lease = format!("{number:0text_len$}").parse().unwrap();
    let lease = (text_len > 0).then_some(lease);
    let credential = "c".repeat(text_len).parse::<CredentialName>().ok();
    let create = Action::CreateLease { lease, ttl_ms: 60_000, credential };
    let Outcome::LeaseCreated { lease, .. } = cluster.execute(1, create) else {
        panic!("the lease was not created");
    };

    for member in 0..shape.members_per_lease {
        let group = "room".parse().unwrap();
        let member = format!("{number:06}-{member:03}").parse().unwrap();
        let join = Action::Join { group, member, meta: Meta::empty(), lease: Some(lease.clone()) };
        cluster.execute(1, join);
    }
    lease
}

/// Returns the charged and the measured bytes of each node. Node 1 has received the requests, and
/// the other nodes are replicas.
fn charged_and_measured(shape: Shape) -> Vec<(usize, usize)> {
    // The operation log and the events have their own shares of the budget.
    let config = SimConfig { kept_operations: 1, ..SimConfig::default() };
    let mut cluster = TestCluster::new(1, shape.timers.max(2), config);

    let leases = Vec::from_iter((0..shape.leases).map(|at| add_lease(&mut cluster, shape, at)));
    cluster.run(3_000);

    // A keep-alive at another node starts another timer there.
    for node in 2..=shape.timers {
        leases.iter().for_each(|lease| drop(cluster.keep(node, lease).unwrap()));
    }
    cluster.run(3_000);

    // A core is measured by dropping it, so nothing else may share its allocations.
    let nodes = std::mem::take(&mut cluster.nodes);
    drop((cluster, leases));
    let sizes = nodes.into_values().map(|core| {
        assert_eq!(core.map().timers.leases().len(), shape.leases);
        (core.map().bytes(), freed_by_dropping(core))
    });
    sizes.collect()
}

#[test]
fn the_charges_cover_the_measured_memory_on_every_node() {
    // The memory of an empty core is not charged.
    let (_, empty) = charged_and_measured(Shape { leases: 0, ..PRESENCE })[0];

    let shapes = [
        PRESENCE,
        Shape { members_per_lease: 0, ..PRESENCE },
        Shape { members_per_lease: 2, ..PRESENCE },
        Shape { leases: 2, members_per_lease: 200, ..PRESENCE },
        Shape { text_len: ID_LEN_MAX, ..PRESENCE },
        Shape { timers: 3, ..PRESENCE },
        Shape { timers: 3, text_len: ID_LEN_MAX, ..PRESENCE },
        // At this size, the hash trie of the leases' states takes the most memory for each lease.
        Shape { leases: 1_500, text_len: 9, ..PRESENCE },
    ];

    for shape in shapes {
        for (charged, measured) in charged_and_measured(shape) {
            let measured = measured - empty;
            assert!(measured <= charged, "{shape:?} takes {measured} bytes, not {charged}");
        }
    }
}

#[test]
fn the_default_budget_holds_100_000_members_with_their_own_leases() {
    const TABLE_BYTES: usize = 146 << 20;
    let (charged, _) = charged_and_measured(PRESENCE)[0];
    let capacity = TABLE_BYTES / (charged / PRESENCE.leases);
    assert!(capacity >= 100_000, "{capacity}");
}

#[test]
fn keep_alives_at_other_nodes_do_not_add_to_the_account_of_a_credential() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());
    let lease = add_lease(&mut cluster, PRESENCE, 0);
    cluster.run(50);
    let before = cluster.nodes[&1].map().usage();

    cluster.keep(2, &lease).unwrap();
    cluster.run(50);
    let after = cluster.nodes[&1].map().usage();
    assert!(after.bytes > before.bytes);
    assert_eq!(after.leases, before.leases);
}

#[test]
fn m2_a_join_adds_what_admission_has_estimated_and_only_the_first_pays_for_the_group() {
    let mut cluster = TestCluster::new(1, 1, SimConfig::default());
    for (member, group_bytes) in [("first", 1_024), ("second", 0)] {
        let holder = Holder::Member(text("room"), text(member));
        let map = cluster.nodes[&1].map();
        assert_eq!(map.new_group_bytes(&holder), group_bytes);
        let entry_bytes = ReplicatedMap::entry_bytes(&holder, &Meta::empty(), None);
        let expected = map.bytes() + entry_bytes + group_bytes;

        let meta = Meta::empty();
        let join = Action::Join { group: text("room"), member: text(member), meta, lease: None };
        cluster.execute(1, join);
        assert_eq!(cluster.nodes[&1].map().bytes(), expected);
    }
}

//! Work that grows with the table is done in slices, and still finishes. `benches/gossip_steps.rs`
//! measures how long a slice takes.

use quorate_api::{
    Action, CredentialName, LeaseId, Outcome, PAGE_KEYS_MAX, Page, Query, QueryResult,
};

use super::cluster::{SimConfig, TestCluster, granted, unregister};
use super::garbage::stored_names;

/// Creates a lease with a chosen id at node 1.
fn create(cluster: &mut TestCluster, lease: &str, ttl_ms: u64, credential: &str) -> LeaseId {
    let lease = lease.parse::<LeaseId>().unwrap();
    let credential = credential.parse().ok();
    let created =
        cluster.execute(1, Action::CreateLease { lease: Some(lease.clone()), ttl_ms, credential });
    assert!(matches!(created, Outcome::LeaseCreated { .. }));
    lease
}

#[test]
fn a_state_that_lacks_many_names_removes_them_in_slices() {
    // The log is short, so node 2 catches up by a state transfer.
    let mut cluster =
        TestCluster::new(1, 2, SimConfig { kept_operations: 20, ..SimConfig::default() });
    let names = (0..8_000).map(|number| format!("n{number}")).collect::<Vec<_>>();
    names.iter().for_each(|name| _ = granted(cluster.register(1, name, "o")));
    cluster.run(3_000);

    // Node 2 misses the removal of all names. Node 1's state is left with a single name, so one
    // short page implies thousands of removals.
    cluster.partition(&[&[1], &[2]]);
    cluster.run(2_000);
    names.iter().for_each(|name| _ = cluster.execute(1, unregister(name, None)));
    granted(cluster.register(1, "n5000", "next"));
    assert_eq!(stored_names(&cluster, 2), 8_000);

    cluster.heal();
    for _ in 0..2_000 {
        let before = stored_names(&cluster, 2);
        cluster.run(1);
        assert!(
            before - stored_names(&cluster, 2) < 3_000,
            "one millisecond has removed most names"
        );
    }

    assert_eq!((stored_names(&cluster, 2), cluster.losers(2)), (1, vec![]));
    cluster.holds();
}

#[test]
fn a_large_page_is_merged_in_parts_of_one_batch() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());
    let join = |number, meta: &str| Action::Join {
        group: "g".parse().unwrap(),
        member: format!("m{number}").parse().unwrap(),
        meta: meta.parse().unwrap(),
        lease: None,
    };

    // `map` plays a receiver that knows only the members and their first metadata.
    (0..50).for_each(|number| _ = cluster.execute(1, join(number, "{}")));
    let mut map = cluster.nodes[&1].map().clone();

    // Each round adds one item to each part of a page: a timer, a conflict record, a new grant and
    // a change of metadata.
    cluster.partition(&[&[1], &[2]]);
    for number in 0..50 {
        let lease = cluster.lease(1, 60_000);
        granted(cluster.register(2, &format!("n{number}"), "o2"));
        cluster.register_with(1, &format!("n{number}"), "o1", &lease);
        cluster.execute(1, join(number, "{\"k\":1}"));
    }
    cluster.heal();
    cluster.run(2_000);

    let sender = cluster.nodes[&1].map();
    let page = sender.page_for(&map.version, None, usize::MAX);
    let counts = [page.timers.len(), page.records.len(), page.fresh.len(), page.metas.len()];
    assert_eq!(counts, [50; 4]);

    // Each part stays close to the requested 1,000 bytes, and together they give the whole state.
    let mut next = Some(page);
    while let Some(mut part) = next {
        next = map.split_page(&mut part, 1_000);
        assert!(part.weight() < 1_200 && part.metas.len() < 20, "{part:?}");
        map.merge_page(part);
    }
    map.finish_merge(&sender.version);
    assert_eq!(map.snapshot(), sender.snapshot());
}

#[test]
fn a_list_of_hidden_leases_has_a_short_page_that_names_no_lease_of_another_credential() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());

    // One page examines at most `PAGE_KEYS_MAX` leases. Those that sort first will be hidden.
    for number in 0..=PAGE_KEYS_MAX {
        create(&mut cluster, &format!("a{number:05}"), 5_000, "many");
    }
    let live = create(&mut cluster, "b", 60_000, "few");

    // A lease with two timers stays listed when one of them ends.
    cluster.run(3_000);
    cluster.keep(2, &live).unwrap();

    // Node 2 hides the short leases, whose only timers are on node 1.
    cluster.partition(&[&[1], &[2]]);
    cluster.run(10_000);
    let list = |cluster: &TestCluster, after: Option<String>, of: Option<CredentialName>| {
        let query = Query::Leases { page: Page { after, ..Page::default() }, of };
        match cluster.query(2, &query) {
            QueryResult::Leases { leases, next } => {
                (leases.into_iter().map(|info| info.lease).collect::<Vec<_>>(), next)
            }
            other => panic!("{other:?}"),
        }
    };

    // The first page is empty but has a cursor, and the second page reaches the live lease.
    let (first, next) = list(&cluster, None, None);
    assert_eq!((first, next.as_deref()), (vec![], Some("a09999")));
    assert_eq!(list(&cluster, next, None), (vec![live.clone()], None));

    // A cursor would reveal the id of another credential's lease.
    assert_eq!(list(&cluster, None, "nobody".parse().ok()), (vec![], None));

    // Node 1's timer ends after 60 s, whereas node 2's timer is renewed.
    cluster.heal();
    cluster.run(40_000);
    cluster.keep(2, &live).unwrap();
    cluster.run(20_000);
    assert_eq!(cluster.nodes[&2].map().timers.of_lease(&live).len(), 1);
    assert_eq!(list(&cluster, None, "few".parse().ok()), (vec![live], None));
}

#[test]
fn garbage_is_found_behind_many_leases_that_have_to_wait_for_an_absent_member() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());

    // One round of garbage collection examines at most 10,000 leases. Node 2 knows of these leases,
    // so their entries have to wait while it is down (protocol A3).
    for number in 0..10_500 {
        let lease = create(&mut cluster, &format!("a{number}"), 5_000, "c");
        granted(cluster.register_with(1, lease.as_str(), "o", &lease));
    }
    cluster.run(2_000);
    cluster.partition(&[&[1], &[2]]);
    cluster.run(5_000);

    // This lease sorts last. Node 2 cannot know of it, so its entry is removed without waiting.
    let lease = create(&mut cluster, "b", 1_000, "c");
    granted(cluster.register_with(1, "b", "o", &lease));
    cluster.run(4_000);
    assert_eq!(stored_names(&cluster, 1), 10_500);

    cluster.heal();
    cluster.run(5_000);
    assert_eq!([1, 2].map(|node| stored_names(&cluster, node)), [0, 0]);
}

#[test]
fn many_timers_of_a_removed_node_are_ended_in_slices() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());
    (0..1_200).for_each(|_| _ = cluster.lease(2, 2_000));
    cluster.run(500);
    cluster.kill(2);
    cluster.run(4_000);

    // Once node 2 is removed, node 1 ends its timers. The first step ends 500 of the 1,200.
    cluster.with(1, |core, now, effects| {
        core.set_members(&[1].into(), &[2].into(), now, effects);
        core.tick(now, effects);
    });
    let stored = |cluster: &TestCluster| cluster.nodes[&1].map().timers.leases().len();
    assert_eq!(stored(&cluster), 700);

    cluster.run(10);
    assert_eq!(stored(&cluster), 0);
}

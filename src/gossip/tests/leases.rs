//! Leases under a virtual clock: how long they live, which node times them, and how they end.

use quorate_api::{
    Action, Change, CredentialName, DeleteOutcome, EndReason, KeepAlive, LeaseId, LeaseStatus,
    Meta, Outcome, Page, Query, QueryResult, Rejection,
};
use test_kit::allocations::largest_allocation;

use super::cluster::{SimConfig, TestCluster, granted, unregister};
use crate::crdt::operation::{Operation, TimerEnd};

fn healthy_cluster(size: u64) -> TestCluster {
    TestCluster::new(1, size, SimConfig::default())
}

fn all(owner: &str, nodes: usize) -> Vec<Option<String>> {
    vec![Some(owner.to_owned()); nodes]
}

fn nobody(nodes: usize) -> Vec<Option<String>> {
    vec![None; nodes]
}

fn status(cluster: &TestCluster, node: u64, lease: &LeaseId) -> Result<LeaseStatus, Rejection> {
    match cluster.query(node, &Query::Lease { lease: lease.clone(), page: Page::default() }) {
        QueryResult::Lease(status) => Ok(status),
        QueryResult::Rejected(rejection) => Err(rejection),
        other => panic!("{other:?}"),
    }
}

#[test]
fn entries_of_a_lease_last_for_its_ttl_and_at_most_a_second_longer() {
    for kept_at in [1, 2] {
        let mut cluster = healthy_cluster(3);
        let lease = cluster.lease(1, 3_000);
        cluster.run(50);

        // An entry can be bound at any node.
        granted(cluster.register_with(2, "x", "o", &lease));
        granted(cluster.register_with(1, "y", "o", &lease));
        cluster.run(2_000);

        // Wherever the keep-alive arrives, all nodes show the entries for a whole TTL.
        let sent_ms = cluster.now_ms;
        let kept = cluster.keep(kept_at, &lease).unwrap();
        assert_eq!((kept.expires_in_ms, kept.lost.len()), (3_000, 0));
        while cluster.now_ms < sent_ms + 3_000 {
            for name in ["x", "y"] {
                assert_eq!(
                    cluster.owners(name),
                    all("o", 3),
                    "{} ms after the keep-alive",
                    cluster.now_ms - sent_ms
                );
            }
            cluster.run(10);
        }

        // A second later, the entries are gone and every use of the lease is rejected.
        cluster.run(1_000);
        for name in ["x", "y"] {
            assert_eq!(cluster.owners(name), nobody(3));
        }
        assert_eq!(cluster.keep(1, &lease), Err(Rejection::LeaseExpired));
        assert_eq!(cluster.keep(3, &lease), Err(Rejection::LeaseExpired));
        assert_eq!(status(&cluster, 2, &lease), Err(Rejection::LeaseExpired));
        let rejected = cluster.register_with(2, "x", "o", &lease);
        assert_eq!(rejected, Outcome::Rejected(Rejection::LeaseExpired));
        granted(cluster.register(3, "x", "next"));
    }
}

#[test]
fn a2_a_keep_alive_does_not_revive_a_timer_that_has_run_out_since_the_last_tick() {
    // A timer runs for 500 ms longer than its TTL.
    for (late_ms, rejection) in [(499, None), (500, Some(Rejection::LeaseExpired))] {
        let mut cluster = healthy_cluster(1);
        let lease = cluster.lease(1, 1_000);
        cluster.run(1_000);

        // The pause is so short that the node does not notice it, and runs no tick first.
        cluster.pause(1);
        cluster.run(late_ms);
        cluster.resume();
        assert_eq!(cluster.keep(1, &lease).err(), rejection, "{late_ms} ms after the TTL");
    }
}

#[test]
fn a_leases_remaining_time_is_exact_at_a_node_with_a_timer_and_an_upper_bound_elsewhere() {
    let mut cluster = healthy_cluster(3);
    let lease = cluster.lease(1, 30_000);
    let left = |cluster: &TestCluster, node| status(cluster, node, &lease).unwrap().expires_in_ms;

    cluster.run(10_000);
    assert_eq!(left(&cluster, 1), 20_000);
    assert_eq!(left(&cluster, 2), 30_000, "it may have been kept alive just now");

    // Once node 1 is silent, node 2's bound counts down from the last heartbeat.
    cluster.partition(&[&[1], &[2, 3]]);
    cluster.run(5_000);
    assert!(
        (25_000..=26_000).contains(&left(&cluster, 2)),
        "remaining time at node 2: {}",
        left(&cluster, 2)
    );

    // Node 3 starts a timer of its own, so its time is exact and node 2's is a bound again.
    cluster.keep(3, &lease).unwrap();
    cluster.run(50);
    assert_eq!((left(&cluster, 2), left(&cluster, 3)), (30_000, 29_950));
}

#[test]
fn revoking_a_lease_deletes_all_its_entries_in_one_operation() {
    let mut cluster = healthy_cluster(3);
    let lease = cluster.lease(1, 60_000);

    cluster.run(50);
    granted(cluster.register_with(2, "x", "o", &lease));
    granted(cluster.register_with(3, "y", "o", &lease));
    cluster.run(50);
    let entries = status(&cluster, 3, &lease).unwrap().entries;
    assert_eq!(entries.len(), 2);
    assert!(entries.iter().all(|entry| entry.lease.as_ref() == Some(&lease)));

    let made = cluster.made.len();
    let revoke = Action::RevokeLease { lease: lease.clone(), by: None };
    assert_eq!(cluster.execute(3, revoke.clone()), Outcome::Ended(DeleteOutcome::Now));
    assert_eq!(cluster.made.len(), made + 1);

    cluster.run(50);
    assert_eq!((cluster.owners("x"), cluster.owners("y")), (nobody(3), nobody(3)));

    // Every node knows that the lease has ended.
    for node in 1..=3 {
        assert_eq!(cluster.execute(node, revoke.clone()), Outcome::Ended(DeleteOutcome::Before));
        assert_eq!(cluster.keep(node, &lease), Err(Rejection::LeaseExpired));
        let QueryResult::Leases { leases, .. } =
            cluster.query(node, &Query::Leases { page: Page::default(), of: None })
        else {
            panic!()
        };
        assert!(leases.is_empty());
    }
    cluster.holds();
}

#[test]
fn creating_a_lease_with_a_chosen_id_is_idempotent() {
    let mut cluster = healthy_cluster(2);
    let create = |id: &str, ttl_ms| Action::CreateLease {
        lease: Some(id.parse().unwrap()),
        ttl_ms,
        credential: None,
    };
    let id: LeaseId = "worker-7".parse().unwrap();
    let created = Outcome::LeaseCreated { lease: id.clone(), ttl_ms: 5_000 };

    assert_eq!(cluster.execute(1, create("worker-7", 5_000)), created);
    cluster.run(50);

    // Repeating the request succeeds at any node, but only with the same TTL.
    for node in [1, 2] {
        let held = Outcome::LeaseHeld { lease: id.clone(), ttl_ms: 5_000 };
        assert_eq!(cluster.execute(node, create("worker-7", 5_000)), held);
        let taken = cluster.execute(node, create("worker-7", 6_000));
        assert_eq!(taken, Outcome::Rejected(Rejection::LeaseTaken));
    }

    // An id in the registry's own format would prove the end of a lease that never existed.
    assert_eq!(
        cluster.execute(1, create("1.1.1", 5_000)),
        Outcome::Rejected(Rejection::LeaseTaken)
    );

    assert_eq!(cluster.keep(2, &"never-made".parse().unwrap()), Err(Rejection::LeaseUnknown));
}

#[test]
fn reusing_a_lease_id_does_not_revive_old_entries() {
    let mut cluster = healthy_cluster(3);
    let id: LeaseId = "worker-7".parse().unwrap();
    let create = Action::CreateLease { lease: Some(id.clone()), ttl_ms: 1_000, credential: None };
    cluster.execute(1, create.clone());
    granted(cluster.register_with(1, "x", "o", &id));
    cluster.run(50);

    cluster.partition(&[&[1, 3], &[2]]);
    cluster.run(4_000);

    // The lease has ended here, and nothing has been removed: the other side may keep it alive.
    assert_eq!(cluster.owner(1, "x"), None);

    assert!(matches!(cluster.execute(1, create), Outcome::LeaseCreated { .. }));
    assert_eq!(cluster.owner(1, "x"), None);
}

#[test]
fn a_node_without_a_majority_does_not_reuse_the_id_of_a_lease_that_may_live_on() {
    // The lease is hidden at node 1, or its timer has ended there.
    for created_at in [2, 1] {
        let mut cluster = healthy_cluster(3);
        let id: LeaseId = "worker-7".parse().unwrap();
        let create =
            Action::CreateLease { lease: Some(id.clone()), ttl_ms: 2_000, credential: None };
        cluster.execute(created_at, create.clone());
        granted(cluster.register_with(created_at, "x", "o", &id));
        cluster.run(50);

        let renew_for_5_s = |cluster: &mut TestCluster| {
            for _ in 0..10 {
                cluster.keep(2, &id).unwrap();
                cluster.run(500);
            }
        };

        cluster.partition(&[&[1], &[2, 3]]);
        renew_for_5_s(&mut cluster);
        assert_eq!(cluster.execute(1, create), Outcome::Rejected(Rejection::LeaseTaken));

        // A new lease with this id would have removed the live entry.
        cluster.heal();
        renew_for_5_s(&mut cluster);
        assert_eq!(cluster.owners("x"), all("o", 3));
    }
}

#[test]
fn the_id_of_a_hidden_lease_gives_a_new_and_empty_lease_but_not_to_another_credential() {
    for ttl_ms in [2_000, 9_000] {
        let mut cluster = healthy_cluster(3);
        let id: LeaseId = "worker-7".parse().unwrap();
        let create = |ttl_ms, by: &str| Action::CreateLease {
            lease: Some(id.clone()),
            ttl_ms,
            credential: by.parse().ok(),
        };
        cluster.execute(1, create(2_000, "a"));
        granted(cluster.register_with(1, "old", "o", &id));
        cluster.run(50);

        // The lease's only timer dies with node 1, and node 2 hides the lease.
        cluster.kill(1);
        cluster.run(3_500);
        assert_eq!(status(&cluster, 2, &id), Err(Rejection::LeaseUnknown));

        // Only the same credential may reuse the id, with the same TTL or with another one.
        assert_eq!(
            cluster.execute(2, create(ttl_ms, "b")),
            Outcome::Rejected(Rejection::LeaseTaken)
        );
        assert_eq!(
            cluster.execute(2, create(ttl_ms, "a")),
            Outcome::LeaseCreated { lease: id.clone(), ttl_ms }
        );
        granted(cluster.register_with(2, "new", "o", &id));

        // The old lease's entry does not come back with node 1.
        cluster.restart(1);
        cluster.run(1_000);
        assert_eq!((cluster.owners("old"), cluster.owners("new")), (nobody(3), all("o", 3)));
        assert_eq!(cluster.keep(3, &id).unwrap().expires_in_ms, ttl_ms);
        cluster.run(50);
        cluster.holds();
    }
}

#[test]
fn a_hidden_lease_with_a_generated_id_is_not_reported_as_held() {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(1, 1_000);
    cluster.run(50);

    // Node 2 hides the lease after its TTL plus one second.
    cluster.kill(1);
    cluster.run(2_500);

    let create = Action::CreateLease { lease: Some(lease), ttl_ms: 1_000, credential: None };
    assert_eq!(cluster.execute(2, create), Outcome::Rejected(Rejection::LeaseTaken));
}

#[test]
fn revoked_leases_leave_no_deadlines_and_early_removals_leave_no_tokens() {
    let mut cluster = healthy_cluster(2);

    // The leases would last for a day, and each leaves its deadline behind when it is revoked.
    for _ in 0..200 {
        let lease = cluster.lease(1, 86_400_000);
        cluster.execute(1, Action::RevokeLease { lease, by: None });
    }

    // Node 2 removes a grant that it has not received yet, and has to remember the token.
    cluster.partition(&[&[1], &[2]]);
    let token = granted(cluster.register(1, "x", "o")).token;
    cluster.execute(2, unregister("x", Some(token)));
    assert_eq!(
        (cluster.nodes[&1].lease_view().own.count(), cluster.nodes[&2].map().awaited().count()),
        (200, 1)
    );

    // A node looks for stale deadlines once a minute.
    cluster.heal();
    cluster.run(61_000);
    assert_eq!(
        (cluster.nodes[&1].lease_view().own.count(), cluster.nodes[&2].map().awaited().count()),
        (0, 0)
    );
}

#[test]
fn only_a_leases_owner_can_renew_or_revoke_it() {
    let mut cluster = healthy_cluster(2);
    let name = |text: &str| Some(text.parse::<CredentialName>().unwrap());
    let create = Action::CreateLease { lease: None, ttl_ms: 5_000, credential: name("a") };
    let Outcome::LeaseCreated { lease, .. } = cluster.execute(1, create) else { panic!() };
    let open = cluster.lease(1, 5_000);
    cluster.run(50);

    for node in [1, 2] {
        let mut keep = |lease: &LeaseId, by| {
            let keep = KeepAlive { leases: vec![lease.clone()], by, ..Default::default() };
            cluster.keep_all(node, &keep).remove(0).map(|_| ())
        };

        // `open` has no credential, and a request without a credential may use any lease.
        assert_eq!(keep(&lease, name("b")), Err(Rejection::LeaseForeign));
        assert_eq!(keep(&open, name("b")), Err(Rejection::LeaseForeign));
        assert_eq!(keep(&lease, name("a")), Ok(()));
        assert_eq!(keep(&lease, None), Ok(()));

        let revoke = Action::RevokeLease { lease: lease.clone(), by: name("b") };
        assert_eq!(cluster.execute(node, revoke), Outcome::Rejected(Rejection::LeaseForeign));

        let group = "g".parse().unwrap();
        let member = "m".parse().unwrap();
        let join = Action::Join { group, member, meta: Meta::empty(), lease: Some(lease.clone()) };
        let mut join = |by: Option<CredentialName>| {
            cluster.with(node, |core, now, _| core.execute(by.as_ref(), &join, now)).outcome
        };
        assert_eq!(join(name("b")), Outcome::Rejected(Rejection::LeaseForeign));
        assert!(matches!(join(name("a")), Outcome::Granted { .. } | Outcome::Held { .. }));
    }

    // A list shows only the leases of the given credential.
    let list = |of| {
        let query = Query::Leases { page: Page { limit: 1, ..Page::default() }, of };
        match cluster.query(1, &query) {
            QueryResult::Leases { leases, next } => {
                (leases.into_iter().map(|info| info.lease).collect::<Vec<_>>(), next)
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(list(name("a")), (vec![lease.clone()], None), "other leases are not revealed");
    assert_eq!(list(name("b")), (Vec::new(), None));

    let revoke = Action::RevokeLease { lease, by: name("a") };
    assert_eq!(cluster.execute(2, revoke), Outcome::Ended(DeleteOutcome::Now));
}

#[test]
fn a_revoked_lease_with_very_many_entries_ends_in_operations_that_fit_a_frame() {
    let mut cluster =
        TestCluster::new(1, 2, SimConfig { kept_operations: 100_000, ..SimConfig::default() });
    let lease = cluster.lease(1, 60_000);
    cluster.run(50);

    const ENTRIES: usize = 25_000;
    cluster.with(1, |core, now, _| {
        for at in 0..ENTRIES {
            let group = "g".parse().unwrap();
            let member = format!("m{at}").parse().unwrap();
            let join =
                Action::Join { group, member, meta: Meta::empty(), lease: Some(lease.clone()) };
            core.execute(None, &join, now);
        }
    });
    cluster.run(3_000);
    assert_eq!(cluster.status(2).members, ENTRIES as u64);

    // The first page reads only what it shows.
    let page = Query::Lease { lease: lease.clone(), page: Page { limit: 1, ..Page::default() } };
    let (result, allocated) = largest_allocation(|| cluster.query(1, &page));
    assert!(matches!(result, QueryResult::Lease(status) if status.entries.len() == 1));
    assert!(allocated < ENTRIES, "{allocated} bytes at once");

    // An operation removes at most 500 grants.
    let revoke = Action::RevokeLease { lease: lease.clone(), by: None };
    assert_eq!(cluster.execute(1, revoke), Outcome::Ended(DeleteOutcome::Now));
    cluster.run(500);
    let ended = cluster.made.values().filter_map(|operation| match operation {
        Operation::EndTimers { reason: TimerEnd::Revoked { grants }, .. } => Some(grants.len()),
        _ => None,
    });
    let ended = ended.collect::<Vec<_>>();
    assert!(ended.len() == 50 && ended.iter().sum::<usize>() == ENTRIES, "{ended:?}");

    cluster.run(500);
    cluster.holds();
    assert_eq!(cluster.status(2).members, 0);
}

#[test]
fn a_page_of_a_leases_entries_continues_where_the_last_one_ended() {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(1, 60_000);
    cluster.run(50);

    // The lease has names and members, which were not added in the order of their keys.
    for at in 0..5 {
        granted(cluster.register_with(1 + at % 2, &format!("n{}", 4 - at), "o", &lease));
        let group = format!("g{}", at % 2).parse().unwrap();
        let member = format!("m{at}").parse().unwrap();
        let join = Action::Join { group, member, meta: Meta::empty(), lease: Some(lease.clone()) };
        granted(cluster.execute(2, join));
    }
    cluster.run(50);

    let page = |limit, after| Query::Lease {
        lease: lease.clone(),
        page: Page { limit, after, ..Page::default() },
    };
    let listed = |limit| {
        let mut holders = Vec::new();
        let mut after = None;
        loop {
            let QueryResult::Lease(status) = cluster.query(2, &page(limit, after)) else {
                panic!("it lives")
            };
            assert!(status.entries.len() <= limit);
            holders.extend(status.entries.into_iter().map(|entry| entry.holder));
            after = status.next;
            if after.is_none() {
                return holders;
            }
        }
    };

    let all = listed(100);
    assert!(all.len() == 10 && all.is_sorted());
    for limit in 1..10 {
        assert_eq!(listed(limit), all);
    }
}

#[test]
fn a_large_lease_ends_immediately_for_lookups_and_in_batches_for_watchers() {
    use quorate_api::{Change, EndReason};
    for reason in [EndReason::LeaseExpired, EndReason::LeaseRevoked] {
        let mut cluster = TestCluster::new(1, 2, SimConfig::default());
        let lease = cluster.lease(1, 1_000);

        for number in 0..3_500 {
            granted(cluster.register_with(1, &format!("n{number:04}"), "o", &lease));
        }
        cluster.run(500);

        if reason == EndReason::LeaseRevoked {
            cluster.execute(1, Action::RevokeLease { lease, by: None });
        }
        while cluster.owner(1, "n0000").is_some() {
            cluster.run(1);
        }

        // A lookup already misses the last entry, although the first step has not reached it.
        assert_eq!(cluster.owner(1, "n3499"), None);
        assert!(cluster.status(1).names > 1_000, "one step has visited nearly all entries");
        granted(cluster.register(1, "n3499", "next"));

        cluster.run(3_000);

        // Every entry still gets its event, with the right reason.
        for (node, core) in &cluster.nodes {
            let changes = cluster.events[node].iter().flat_map(|event| &event.changes);
            let reasons = changes.filter_map(|change| match change {
                Change::Ended { reason, .. } => Some(reason.clone()),
                _ => None,
            });
            let (right, wrong): (Vec<_>, Vec<_>) =
                reasons.partition(|reported| *reported == reason);
            assert_eq!((right.len(), wrong.len()), (3_500, 0));
            assert_eq!((cluster.status(*node).names, core.map().grants.names().len()), (1, 1));
        }
        cluster.holds();
    }
}

#[test]
fn a_lease_with_the_same_id_keeps_no_entry_of_another_credential_alive() {
    // The holder dies before or after the heal, alone or together with its node.
    for (outlives_partition, loses_node) in
        [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut cluster = healthy_cluster(3);
        let id: LeaseId = "worker-7".parse().unwrap();
        let create = |ttl_ms, by: &str| Action::CreateLease {
            lease: Some(id.clone()),
            ttl_ms,
            credential: by.parse().ok(),
        };

        // During a partition, an attacker creates the same id with a TTL of a day.
        cluster.partition(&[&[1, 2], &[3]]);
        cluster.execute(1, create(3_000, "holder"));
        granted(cluster.register_with(1, "x", "o", &id));
        cluster.run(1_000);
        let created = cluster.execute(3, create(86_400_000, "attacker"));
        assert!(matches!(created, Outcome::LeaseCreated { .. }));

        if outlives_partition {
            cluster.heal();
            for node in [1, 3, 1] {
                cluster.run_keeping(5_000, node, &id);
                assert_eq!(cluster.owners("x"), all("o", 3));
            }
        }

        if loses_node {
            cluster.kill(1);
        }

        // The holder has stopped renewing. The attacker's timer must not keep its entry alive.
        cluster.run(5_000);
        cluster.heal();
        cluster.run(5_000);
        assert_eq!(
            [2, 3].map(|node| cluster.owner(node, "x")),
            [None, None],
            "{outlives_partition} {loses_node}"
        );

        // No client has released the name, so watchers must not be notified that one has.
        for change in cluster.events.values().flatten().flat_map(|event| &event.changes) {
            if let Change::Ended { reason, .. } = change {
                assert_eq!(*reason, EndReason::LeaseExpired, "{outlives_partition} {loses_node}");
            }
        }
    }
}

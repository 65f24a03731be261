//! Tests of how losers of conflicts are notified (protocol A6), and of who is not a loser (A7).

use quorate_api::{
    Action, ConflictRecord, Entry, HiddenOwner, KeepAlive, LeaseId, Meta, Outcome, Page, Query,
    QueryResult, RecordId, Rejection, UnixMillis,
};
use test_kit::text;

use super::cluster::{SimConfig, TestCluster, granted, whereis};
use crate::crdt::losses::{LossRecord, LossRecords, RECORDS_MAX};
use crate::crdt::operation::Defeat;
use crate::crdt::version_vector::{Incarnation, OpId, Stamp, VersionVector};

fn healthy_cluster(size: u64) -> TestCluster {
    TestCluster::new(1, size, SimConfig::default())
}

/// Returns two nodes after a healed and resolved conflict. `left` registered `x` first, at node 1.
/// `right` then registered it at node 2 with the returned lease, and lost.
fn conflict() -> (TestCluster, LeaseId) {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(2, 60_000);
    cluster.run(100);

    cluster.partition(&[&[1], &[2]]);
    granted(cluster.register(1, "x", "left"));
    cluster.run(10);
    granted(cluster.register_with(2, "x", "right", &lease));
    cluster.run(3_000);

    cluster.heal();
    cluster.run(3_000);
    (cluster, lease)
}

/// Sends a keep-alive that acknowledges the records in `seen`, and returns the reported losses.
fn lost(
    cluster: &mut TestCluster,
    node: u64,
    lease: &LeaseId,
    seen: &[RecordId],
) -> Vec<ConflictRecord> {
    let keep =
        KeepAlive { leases: vec![lease.clone()], seen: seen.to_vec(), ..KeepAlive::default() };
    cluster.keep_all(node, &keep).remove(0).unwrap().lost
}

#[test]
fn a6_a_loser_is_notified_with_each_keep_alive_until_it_acknowledges() {
    let (mut cluster, lease) = conflict();
    cluster.holds();

    let records = lost(&mut cluster, 2, &lease, &[]);
    assert_eq!(records.len(), 1);
    assert_eq!((records[0].name.as_str(), records[0].loser.owner.as_str()), ("x", "right"));

    // The response may have been lost, so every node reports the loss again.
    assert_eq!(lost(&mut cluster, 2, &lease, &[]), records);
    assert_eq!(lost(&mut cluster, 1, &lease, &[]), records);

    // The id of another record does not acknowledge this one.
    assert_eq!(lost(&mut cluster, 2, &lease, &["1.1.1".parse().unwrap()]), records);

    assert!(lost(&mut cluster, 1, &lease, &[records[0].id.clone()]).is_empty());
    cluster.run(100);
    for node in [1, 2] {
        assert!(
            lost(&mut cluster, node, &lease, &[]).is_empty(),
            "node {node} knows of the acknowledgement"
        );
        assert_eq!(cluster.losers(node), ["right"], "the record is kept for a while");
    }

    // An acknowledged record is kept for an hour. Pausing the nodes makes that quick to simulate.
    [1, 2].into_iter().for_each(|node| cluster.pause(node));
    cluster.run(3_600_000);
    cluster.resume();
    cluster.run(100);
    assert!(
        cluster.losers(1).is_empty() && cluster.losers(2).is_empty(),
        "an hour later it is gone"
    );
}

#[test]
fn a6_only_a_keep_alive_of_the_losing_lease_acknowledges_its_loss() {
    let (mut cluster, lease) = conflict();
    let records = lost(&mut cluster, 2, &lease, &[]);
    let seen = vec![records[0].id.clone()];

    let other = cluster.lease(1, 60_000);
    cluster.run(100);
    let keep = |leases: Vec<LeaseId>, by: Option<&str>| KeepAlive {
        tokens: Vec::new(),
        leases,
        seen: seen.clone(),
        by: by.map(|by| by.parse().unwrap()),
    };

    // With another lease, an unknown lease, no lease, and without permission for this lease.
    let none = "none".parse().unwrap();
    for keep in [
        keep(vec![other], None),
        keep(vec![none], None),
        keep(vec![], None),
        keep(vec![lease.clone()], Some("c")),
    ] {
        for node in [1, 2] {
            cluster.keep_all(node, &keep);
            cluster.run(100);
        }
        assert_eq!(lost(&mut cluster, 2, &lease, &[]), records, "{keep:?}");
    }

    cluster.keep_all(1, &keep(vec![lease.clone()], None));
    cluster.run(100);
    assert!(lost(&mut cluster, 2, &lease, &[]).is_empty());
}

#[test]
fn a6_a_keep_alive_reports_a_thousand_losses_at_most_however_often_it_names_the_lease() {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(2, 60_000);

    // The lease loses 1,200 names.
    cluster.partition(&[&[1], &[2]]);
    (0..1_200).for_each(|number| _ = granted(cluster.register(1, &format!("n{number}"), "left")));
    cluster.run(10);
    (0..1_200).for_each(|number| {
        _ = granted(cluster.register_with(2, &format!("n{number}"), "right", &lease))
    });
    cluster.heal();
    cluster.run(3_000);

    // The limit applies to the whole request, and not to each mention of the lease.
    let replies =
        cluster.keep_all(2, &KeepAlive { leases: vec![lease.clone(); 40], ..KeepAlive::default() });
    let seen = replies
        .into_iter()
        .flat_map(|reply| reply.unwrap().lost)
        .map(|record| record.id)
        .collect::<Vec<_>>();
    assert_eq!(seen.len(), 1_000);

    // The remaining losses are reported once these are acknowledged.
    assert_eq!(lost(&mut cluster, 2, &lease, &seen).len(), 200);
}

#[test]
fn a6_the_winner_is_not_notified() {
    let mut cluster = healthy_cluster(2);
    let left = cluster.lease(1, 60_000);
    let right = cluster.lease(2, 60_000);
    cluster.run(100);

    cluster.partition(&[&[1], &[2]]);
    granted(cluster.register_with(1, "x", "left", &left));
    cluster.run(10);
    granted(cluster.register_with(2, "x", "right", &right));
    cluster.run(3_000);
    cluster.heal();
    cluster.run(3_000);

    assert!(lost(&mut cluster, 1, &left, &[]).is_empty());
    assert_eq!(lost(&mut cluster, 2, &right, &[]).len(), 1);
}

#[test]
fn a6_a_registration_names_the_hidden_owner_only_if_there_is_one() {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(1, 2_000);
    let first = granted(cluster.register_with(1, "x", "away", &lease));
    cluster.run(100);

    // Node 2 hides the lease after its TTL plus one second.
    cluster.partition(&[&[1], &[2]]);
    cluster.run(4_000);

    let Outcome::Granted { hides, .. } = cluster.register(2, "y", "new") else {
        panic!("it is free")
    };
    assert_eq!(hides, None);

    let Outcome::Granted { hides, .. } = cluster.register(2, "x", "new") else {
        panic!("it is free here")
    };
    assert_eq!(hides, Some(HiddenOwner { owner: "away".parse().unwrap(), token: first.token }));
}

#[test]
fn a_hidden_entry_is_shown_on_request_unless_a_visible_one_exists() {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(1, 2_000);
    let first = granted(cluster.register_with(1, "x", "away", &lease));
    let group = "g".parse().unwrap();
    let member = "m".parse().unwrap();
    let join = Action::Join { group, member, meta: Meta::empty(), lease: Some(lease.clone()) };
    assert!(matches!(cluster.execute(1, join), Outcome::Granted { .. }));
    cluster.run(100);

    let members = Query::Members { group: "g".parse().unwrap(), page: Page::default(), node: None };
    let shown = cluster.query(2, &members);
    assert_eq!(cluster.query_hidden(2, &members), shown, "what is shown is not hidden");

    // Node 2 hides the lease, and shows its entries only on request.
    cluster.partition(&[&[1], &[2]]);
    cluster.run_keeping(4_000, 1, &lease);
    let hidden = Entry { hidden: true, ..first.clone() };
    assert_eq!(cluster.query(2, &whereis("x", None)), QueryResult::Rejected(Rejection::NotFound));
    for token in [None, Some(first.token)] {
        assert_eq!(
            cluster.query_hidden(2, &whereis("x", token)),
            QueryResult::Entry(hidden.clone())
        );
    }

    let names = Query::Names { page: Page::default() };
    assert_eq!(
        cluster.query_hidden(2, &names),
        QueryResult::Entries { entries: vec![hidden], next: None }
    );
    let QueryResult::Entries { entries, .. } = cluster.query_hidden(2, &members) else {
        panic!("a list")
    };
    assert!(matches!(&entries[..], [Entry { hidden: true, .. }]), "{entries:?}");
    assert_eq!(
        cluster.query(2, &members),
        QueryResult::Entries { entries: Vec::new(), next: None }
    );

    // Its own side hides nothing, and a new registration on this side is visible here.
    assert_eq!(cluster.query_hidden(1, &whereis("x", None)), QueryResult::Entry(first));
    let next = granted(cluster.register(2, "x", "new"));
    assert_eq!(cluster.query_hidden(2, &whereis("x", None)), QueryResult::Entry(next));
}

#[test]
fn a7_of_two_live_holders_with_one_owner_one_loses() {
    let mut cluster = healthy_cluster(2);
    let leases = [1, 2].map(|node| (node, cluster.lease(node, 60_000)));
    cluster.run(100);

    cluster.partition(&[&[1], &[2]]);
    let mut tokens = Vec::new();
    for (node, lease) in &leases {
        tokens.push(granted(cluster.register_with(*node, "x", "same", lease)).token);
        cluster.run(2_000);
    }
    cluster.heal();

    let mut losers = Vec::new();
    for _ in 0..5 {
        cluster.run(2_000);
        let records = leases.iter().flat_map(|(node, lease)| lost(&mut cluster, *node, lease, &[]));
        losers = Vec::from_iter(records.map(|record| record.loser.token));
    }
    assert_eq!(losers, [tokens[1]]);
    assert_eq!(cluster.owners("x"), vec![Some("same".to_owned()); 2]);
}

#[test]
fn a7_the_same_owner_keeps_both_grants_while_the_better_lease_is_not_kept_alive() {
    let mut cluster = healthy_cluster(2);
    let left = cluster.lease(1, 60_000);
    let right = cluster.lease(2, 2_000);
    cluster.run(100);

    cluster.partition(&[&[1], &[2]]);
    granted(cluster.register_with(1, "x", "same", &left));
    granted(cluster.register_with(2, "x", "same", &right));
    cluster.run(800);
    cluster.heal();
    cluster.run(1_000);

    // Keep-alives that the holder had sent before it failed over arrive late.
    for _ in 0..3 {
        assert!(lost(&mut cluster, 1, &left, &[]).is_empty());
        assert!(lost(&mut cluster, 2, &right, &[]).is_empty());
        cluster.run(200);
    }
    assert!(cluster.losers(1).is_empty());

    // Each entry depends on its own lease. When one lease expires, the other entry stays.
    cluster.run(10_000);
    cluster.holds();
    assert_eq!(cluster.owners("x"), vec![Some("same".to_owned()); 2]);
    assert!(cluster.losers(2).is_empty());
}

/// Returns the record of a conflict that the grant `number` has lost, with the timestamp `hlc`.
fn record(number: u64, hlc: u64) -> LossRecord {
    let incarnation = Incarnation { node: 1, bits: 7 };
    let token = OpId { incarnation, number }.token(number);
    let defeat = Defeat {
        name: "x".parse().unwrap(),
        loser: ("loser".parse().unwrap(), token),
        lease: Some("l".parse().unwrap()),
        winner: ("winner".parse().unwrap(), token),
        at: UnixMillis(0),
    };
    let id = OpId { incarnation: Incarnation { node: 2, bits: 7 }, number: hlc };
    LossRecord::new(Stamp { hlc, id }, defeat)
}

#[test]
fn records_are_bounded_and_the_oldest_go_first() {
    let mut records = LossRecords::default();
    for number in 1..=RECORDS_MAX as u64 + 10 {
        records.add(record(number, number));
    }

    // The ten oldest records are gone.
    assert_eq!(records.count(), RECORDS_MAX);
    let lease = "l".parse().unwrap();
    assert_eq!(records.lost(&lease).count(), RECORDS_MAX, "dropped records are not reported");
    assert!(records.get(record(10, 10).loser()).is_none());
    assert!(records.get(record(11, 11).loser()).is_some());
}

#[test]
fn a_replaced_record_leaves_no_stale_reference_from_its_lease() {
    let mut records = LossRecords::default();

    // Both records are for the same grant, so the earlier one replaces the later one.
    let late = record(1, 9);
    let mut early = record(1, 4);
    early.defeat.lease = Some("other".parse().unwrap());
    records.add(late);
    records.add(early);

    // The record is dropped in the end. A leftover reference to it would dangle.
    for number in 2..=RECORDS_MAX as u64 + 1 {
        records.add(record(number, number + 9));
    }

    assert_eq!(records.lost(&"other".parse().unwrap()).count(), 0);
    assert_eq!(records.lost(&"l".parse().unwrap()).count(), RECORDS_MAX);
}

#[test]
fn one_grant_that_two_nodes_withdraw_has_one_record() {
    let mut records = LossRecords::default();
    let late = record(1, 9);
    let early = record(1, 4);
    let lease = "l".parse().unwrap();

    records.add(late.clone());
    records.add(early.clone());
    records.add(late.clone());
    assert_eq!((records.count(), records.lost(&lease).count()), (1, 1));
    assert_eq!(records.get(early.loser()), Some(&early), "the smallest stamp stays");

    // A late copy of the other record must not undo an acknowledgement.
    let by = OpId { incarnation: Incarnation { node: 3, bits: 7 }, number: 1 };
    records.acknowledge(early.loser(), early.stamp.id, by, &VersionVector::default());
    records.add(late);
    assert_eq!(
        (records.count(), records.lost(&lease).count()),
        (1, 0),
        "the record stays acknowledged"
    );
}

#[test]
fn a7_a_join_without_a_lease_does_not_make_a_leased_member_permanent() {
    let leave = Action::Leave { group: text("g"), member: text("m"), token: None };
    let join =
        |lease| Action::Join { group: text("g"), member: text("m"), meta: text("{}"), lease };

    // If the leased member has left before the second join, that join has to stay.
    for (partition_ms, leaves) in [(0, false), (6_000, false), (0, true), (6_000, true)] {
        let mut cluster = healthy_cluster(3);
        let lease = cluster.lease(1, 3_000);
        if partition_ms > 0 {
            cluster.partition(&[&[1], &[2, 3]]);
        }
        granted(cluster.execute(1, join(Some(lease.clone()))));
        if leaves {
            cluster.execute(1, leave.clone());
        }
        granted(cluster.execute(2, join(None)));
        cluster.run_keeping(partition_ms, 1, &lease);
        cluster.heal();
        cluster.run_keeping(3_000, 1, &lease);

        let is_listed = |cluster: &TestCluster| [1, 2, 3].map(|node| cluster.status(node).members);
        assert_eq!(is_listed(&cluster), [1; 3]);
        cluster.run(5_000);
        assert_eq!(is_listed(&cluster), [u64::from(leaves); 3], "{partition_ms} ms, {leaves}");
    }
}

//! The lease scenarios of docs/internals/protocol. Some also run with an injected bug that they
//! must detect.

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{
    Action, DeleteOutcome, KeepAlive, LeaseId, NodeId, Outcome, Rejection, Token, TokenDigest,
};

use super::cluster::{SimConfig, TestCluster, granted, unregister};
use crate::contacts::Liveness;
use crate::crdt::lease_timers::LeaseState;

pub fn healthy_cluster(size: u64, bug: Option<InjectedBug>) -> TestCluster {
    let bugs = InjectedBugs::from_iter(bug);
    TestCluster::new(1, size, SimConfig { bugs, ..SimConfig::default() })
}

/// Creates a lease at the first node, and registers `x` for `o` under it at the given node.
pub fn bound_lease(cluster: &mut TestCluster, ttl_ms: u64, at: NodeId) -> LeaseId {
    let lease = cluster.lease(1, ttl_ms);
    cluster.run(50);
    granted(cluster.register_with(at, "x", "o", &lease));
    lease
}

/// Advances time, and reports when a node first shows a different owner.
pub fn differs_within(
    cluster: &mut TestCluster,
    ms: u64,
    nodes: &[NodeId],
    name: &str,
    owner: Option<&str>,
) -> Option<u64> {
    let from_ms = cluster.now_ms;
    let until_ms = cluster.now_ms + ms;
    while cluster.now_ms < until_ms {
        cluster.run(10);
        let shows =
            |node: &NodeId| cluster.owner(*node, name).map(|entry| entry.holder_text().to_owned());
        if nodes.iter().any(|node| shows(node).as_deref() != owner) {
            return Some(cluster.now_ms - from_ms);
        }
    }
    None
}

/// Returns how many grants of a lease a node stores, whether or not they are visible.
pub fn bound(cluster: &TestCluster, node: NodeId, lease: &LeaseId) -> usize {
    cluster.nodes[&node].map().grants.bound_to(lease).count()
}

/// Returns the nodes that run a timer for a lease, as far as `node` knows.
pub fn timers(cluster: &TestCluster, node: NodeId, lease: &LeaseId) -> Vec<NodeId> {
    cluster.nodes[&node]
        .map()
        .timers
        .of_lease(lease)
        .iter()
        .map(|timer| timer.id.incarnation.node)
        .collect()
}

#[test]
fn a2_a_lease_kept_alive_elsewhere_survives_the_death_of_its_node() {
    let mut cluster = healthy_cluster(3, None);
    let lease = bound_lease(&mut cluster, 3_000, 2);
    cluster.run(1_000);

    cluster.kill(1);
    cluster.keep(2, &lease).unwrap();
    assert_eq!(timers(&cluster, 2, &lease), [1, 2], "the node starts a timer of its own");

    // The entry never goes missing while the holder alternates between the remaining nodes.
    for through in [3, 2, 3, 2, 3] {
        assert_eq!(differs_within(&mut cluster, 2_000, &[2, 3], "x", Some("o")), None);
        cluster.keep(through, &lease).unwrap();
    }
    assert_eq!(
        differs_within(&mut cluster, 3_000, &[2, 3], "x", Some("o")),
        None,
        "the lease lives a full TTL after the last keep-alive"
    );

    // Without keep-alives, the lease expires.
    cluster.run(1_000);
    assert_eq!(cluster.owners("x"), [None, None]);

    // Node 1's next incarnation does not bring the lease back, and the garbage is collected.
    cluster.restart(1);
    assert_eq!(differs_within(&mut cluster, 8_000, &[1, 2, 3], "x", None), None);
    assert_eq!(timers(&cluster, 1, &lease), Vec::<NodeId>::new());
    assert_eq!(bound(&cluster, 3, &lease), 0);
    cluster.holds();
}

/// Lets one stray keep-alive reach the other side of a partition, while the lease's own side keeps
/// it alive. Returns a time if the entry goes missing on its own side.
fn stray(bug: Option<InjectedBug>) -> Option<u64> {
    let mut cluster = healthy_cluster(3, bug);
    let lease = bound_lease(&mut cluster, 4_000, 1);
    cluster.run(50);

    cluster.partition(&[&[1], &[2, 3]]);
    cluster.run(3_000);
    cluster.keep(1, &lease).unwrap();
    cluster.keep(2, &lease).unwrap();

    let mut differs = None;
    for at in 0..10 {
        cluster.keep(1, &lease).unwrap_or_else(|rejection| panic!("{rejection:?}"));

        // The other side's timer expires during this loop. Then the partition heals.
        if at == 8 {
            cluster.heal();
        }
        differs = differs.or(differs_within(&mut cluster, 1_000, &[1], "x", Some("o")));
        if differs.is_some() {
            return differs;
        }
    }

    // Only the timer on the lease's own side is left.
    cluster.run(3_000);
    assert_eq!(timers(&cluster, 3, &lease), [1]);
    assert_eq!(cluster.owners("x"), vec![Some("o".to_owned()); 3]);
    cluster.holds();
    None
}

#[test]
fn a2_one_stray_keep_alive_does_not_end_a_lease_that_its_own_side_keeps_alive() {
    assert_eq!(stray(None), None);
}

#[test]
fn a2_two_timers_of_one_lease_expire_independently() {
    let mut cluster = healthy_cluster(3, None);
    let lease = bound_lease(&mut cluster, 6_000, 1);
    cluster.run(50);

    // Each side renews the lease once, so that node 2's timer ends 2.5 s before node 1's.
    cluster.partition(&[&[1], &[2, 3]]);
    cluster.run(3_000);
    cluster.keep(2, &lease).unwrap();
    cluster.run(2_500);
    cluster.keep(1, &lease).unwrap();

    cluster.heal();
    assert_eq!(
        differs_within(&mut cluster, 5_990, &[1, 2, 3], "x", Some("o")),
        None,
        "the lease lives a full TTL after the last keep-alive"
    );
    assert_eq!(timers(&cluster, 3, &lease), [1], "node 2's timer has expired");

    cluster.run(1_100);
    assert_eq!(cluster.owners("x"), [None, None, None]);
    cluster.run(10_000);
    cluster.holds();
}

/// Lets one side of a partition keep a lease alive that has expired on the side with its original
/// timer. Returns what went wrong, if anything.
fn kept_alive_across_a_partition(bug: Option<InjectedBug>) -> Option<String> {
    let mut cluster = healthy_cluster(3, bug);
    let lease = bound_lease(&mut cluster, 3_000, 1);
    cluster.run(50);

    cluster.partition(&[&[1], &[2, 3]]);
    for _ in 0..10 {
        cluster.keep(2, &lease).unwrap();
        cluster.run(1_000);
    }
    assert_eq!(cluster.owner(1, "x"), None, "here nobody has kept it alive");
    assert_eq!(
        cluster.keep(1, &lease),
        Err(Rejection::LeaseUnknown),
        "and it may live on the other side"
    );

    // The entry must have survived on node 1, so that it reappears after the heal.
    cluster.heal();
    for _ in 0..4 {
        cluster.keep(2, &lease).unwrap();
        cluster.run(1_000);
    }
    if bound(&cluster, 2, &lease) == 0 {
        return Some("an entry that the other side kept alive was removed".into());
    }
    assert_eq!(cluster.owners("x"), vec![Some("o".to_owned()); 3]);

    // When the keep-alives stop, the entry expires and is removed.
    cluster.run(6_000);
    assert_eq!(cluster.owners("x"), [None, None, None]);
    for node in 1..=3 {
        assert_eq!(bound(&cluster, node, &lease), 0, "cleaned once all members have been heard");
    }
    cluster.holds();
    None
}

#[test]
fn a3_nothing_is_removed_while_an_unreachable_member_may_keep_the_lease_alive() {
    assert_eq!(kept_alive_across_a_partition(None), None);
    assert!(
        kept_alive_across_a_partition(Some(InjectedBug::CollectAtOnce)).is_some(),
        "the injected bug is detected"
    );
    assert!(
        kept_alive_across_a_partition(Some(InjectedBug::ExpiryEndsAll)).is_none(),
        "the other side's timer was not known here"
    );
}

/// Lets one side keep a lease alive, while a second timer expires on the other side, which knows of
/// both timers. Returns whether the lease survives the heal.
fn expiry_of_one_of_two(bug: Option<InjectedBug>) -> bool {
    let mut cluster = healthy_cluster(3, bug);
    let lease = bound_lease(&mut cluster, 4_000, 1);
    cluster.run(50);

    cluster.partition(&[&[1], &[2, 3]]);
    cluster.run(2_000);

    // Node 2 knows of both timers, and its own runs out.
    cluster.keep(2, &lease).unwrap();
    for _ in 0..8 {
        cluster.keep(1, &lease).unwrap();
        cluster.run(1_000);
    }

    cluster.heal();
    cluster.run(500);
    let kept = cluster.keep(1, &lease).is_ok();
    cluster.run(2_000);
    kept && cluster.owners("x") == vec![Some("o".to_owned()); 3]
}

#[test]
fn a2_an_expiring_timer_ends_no_other_timer() {
    assert!(expiry_of_one_of_two(None));
    assert!(
        !expiry_of_one_of_two(Some(InjectedBug::ExpiryEndsAll)),
        "the injected bug is detected"
    );
}

/// Connects four nodes in a chain, so that node 4 considers the node with the timer down, and hears
/// of it only through two other nodes. Returns a time if the entry goes missing anywhere.
fn chained(bug: Option<InjectedBug>) -> Option<u64> {
    let mut cluster = healthy_cluster(4, bug);
    let lease = bound_lease(&mut cluster, 2_000, 1);
    cluster.run(50);

    cluster.partition_to_chain();
    let differs = (0..8).find_map(|_| {
        cluster.keep(1, &lease).unwrap();
        differs_within(&mut cluster, 1_000, &[1, 2, 3, 4], "x", Some("o"))
    });
    assert_eq!(cluster.liveness(4, 1), Liveness::Down);
    differs
}

#[test]
fn a1_a_timer_is_not_hidden_while_its_node_is_heard_by_any_route() {
    assert_eq!(chained(None), None);
    assert!(chained(Some(InjectedBug::HideWithContact)).is_some(), "the injected bug is detected");

    // The same holds across a bridge, wherever the keep-alives arrive.
    let mut cluster = healthy_cluster(5, None);
    let lease = bound_lease(&mut cluster, 8_000, 1);
    cluster.run(50);
    cluster.partition_with_bridge(3, &[&[1, 2], &[3], &[4, 5]]);
    for through in [1, 5, 3, 4, 2, 5, 1, 4, 5, 3] {
        cluster.keep(through, &lease).unwrap();
        assert_eq!(differs_within(&mut cluster, 1_000, &[1, 2, 3, 4, 5], "x", Some("o")), None);
    }
}

#[test]
fn a1_an_unreachable_nodes_timer_is_hidden_after_its_ttl_and_returns_after_the_heal() {
    let mut cluster = healthy_cluster(3, None);
    let lease = bound_lease(&mut cluster, 3_000, 2);
    cluster.run(1_000);
    cluster.keep(1, &lease).unwrap();

    let partition_ms = cluster.now_ms;
    cluster.partition(&[&[1], &[2, 3]]);

    // The grant's home is on the other side, but only the lease's timer matters.
    while cluster.now_ms < partition_ms + 12_000 {
        cluster.keep(1, &lease).unwrap();
        cluster.run(100);
        let since = cluster.now_ms - partition_ms;
        for node in [2, 3] {
            let shown = cluster.owner(node, "x").is_some();
            assert!(shown || since >= 3_000, "hidden {since} ms after the last sign of life");
            assert!(!shown || since <= 4_600, "shown {since} ms after the last sign of life");
        }
        assert!(cluster.owner(1, "x").is_some(), "its own side keeps it alive");
    }

    // The name is free on this side, and the response names the hidden owner.
    let Outcome::Granted { hides, .. } = cluster.register(3, "x", "next") else {
        panic!("it is free here")
    };
    assert_eq!(hides.unwrap().owner.as_str(), "o");

    cluster.heal();
    for _ in 0..40 {
        cluster.keep(1, &lease).unwrap();
        cluster.run(100);
    }

    assert_eq!(cluster.owners("x"), vec![Some("o".to_owned()); 3], "the older grant wins");
    assert_eq!(cluster.losers(2), ["next"]);
    cluster.holds();
}

/// Silence is one node's view. If it were stored as a removal, a healed partition would delete
/// entries that were alive all along.
#[test]
fn a1_entries_of_a_silent_node_are_hidden_but_not_removed() {
    let mut cluster = healthy_cluster(3, None);
    let lease = bound_lease(&mut cluster, 3_000, 1);
    granted(cluster.register(1, "free", "o"));
    cluster.run(200);
    let before = cluster.made.len();

    cluster.partition(&[&[1], &[2, 3]]);
    for _ in 0..15 {
        cluster.keep(1, &lease).unwrap();
        cluster.run(1_000);
    }

    // The majority hides the entry that has a lease, and no node has made an operation.
    assert_eq!(cluster.owners("x"), [Some("o".to_owned()), None, None]);
    assert_eq!(cluster.owners("free"), vec![Some("o".to_owned()); 3]);
    assert_eq!(
        cluster.made.len(),
        before,
        "{:?}",
        cluster.made.iter().skip(before).collect::<Vec<_>>()
    );
    assert_eq!(bound(&cluster, 2, &lease), 1, "hidden, and still there");

    // The entry reappears, again without an operation.
    cluster.heal();
    for _ in 0..3 {
        cluster.keep(1, &lease).unwrap();
        cluster.run(1_000);
    }
    for name in ["x", "free"] {
        assert_eq!(cluster.owners(name), vec![Some("o".to_owned()); 3], "{name}");
    }
    assert_eq!(cluster.made.len(), before);
    cluster.holds();
}

/// Keeps a lease alive on its own side of a partition, and revokes it there just before the
/// partition heals. Meanwhile, the other side has granted its name to another owner.
fn revoked_across(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let bugs = InjectedBugs::from_iter(bug);
    let mut cluster =
        TestCluster::new(seed, 2, SimConfig { delay_ms_max: 100, bugs, ..SimConfig::default() });
    let lease = bound_lease(&mut cluster, 3_000, 1);
    cluster.run(200);

    // Node 2 hides the lease, and then grants its name again.
    cluster.partition(&[&[1], &[2]]);
    for _ in 0..8 {
        cluster.keep(1, &lease).unwrap();
        cluster.run(1_000);
    }
    granted(cluster.register(2, "x", "c2"));

    // Node 2 will hear node 1's heartbeats before it has the revocation.
    assert_eq!(
        cluster.execute(1, Action::RevokeLease { lease, by: None }),
        Outcome::Ended(DeleteOutcome::Now)
    );
    cluster.heal();
    cluster.run(8_000);

    cluster.verdict()?;
    match (cluster.losers(2).len(), cluster.owners("x") == vec![Some("c2".to_owned()); 2]) {
        (0, true) => Ok(()),
        found => Err(format!("seed {seed}: {found:?}: lost to a revoked lease")),
    }
}

#[test]
fn a5_a_lease_revoked_during_a_partition_wins_no_conflict_afterwards() {
    for seed in 0..20 {
        revoked_across(seed, None).unwrap();
    }

    let hasty = |seed| revoked_across(seed, Some(InjectedBug::CountOnContact)).is_err();
    assert!((0..20).any(hasty), "the injected bug is detected");
}

#[test]
fn a6_keep_alives_report_a_loss_until_it_is_acknowledged() {
    let mut cluster = healthy_cluster(3, None);
    let first = cluster.lease(1, 20_000);
    let second = cluster.lease(2, 20_000);
    cluster.run(50);

    // Both sides grant the name, and the older grant wins after the heal.
    cluster.partition(&[&[1], &[2, 3]]);
    granted(cluster.register_with(1, "x", "first", &first));
    cluster.run(10);
    granted(cluster.register_with(2, "x", "second", &second));
    cluster.run(3_000);
    cluster.heal();
    cluster.run(4_000);
    cluster.holds();
    assert_eq!(cluster.losers(3), ["second"]);

    // Only the loser is notified, by every node and with every keep-alive.
    assert!(cluster.keep(1, &first).unwrap().lost.is_empty());
    for node in [2, 3, 1] {
        let lost = cluster.keep(node, &second).unwrap().lost;
        assert_eq!(lost.len(), 1, "reported again");
        assert_eq!(lost[0].winner.owner.as_str(), "first");
    }

    // An acknowledgement at one node ends the notifications at the others too.
    let id = cluster.keep(3, &second).unwrap().lost[0].id.clone();
    let keep = KeepAlive { leases: vec![second.clone()], seen: vec![id], ..KeepAlive::default() };
    assert!(cluster.keep_all(3, &keep).remove(0).unwrap().lost.is_empty());
    cluster.run(50);
    assert!(cluster.keep(2, &second).unwrap().lost.is_empty());
}

#[test]
fn a_removed_member_does_not_block_garbage_collection() {
    let mut cluster = healthy_cluster(3, None);
    let mine = cluster.lease(1, 2_000);
    let other = cluster.lease(3, 2_000);
    cluster.run(50);
    granted(cluster.register_with(1, "x", "o", &mine));
    granted(cluster.register_with(1, "y", "o", &other));
    cluster.run(500);

    // Both leases expire, but their entries have to wait for the dead member.
    cluster.kill(3);
    cluster.run(8_000);
    assert_eq!((cluster.owner(1, "x"), cluster.owner(1, "y")), (None, None));
    assert_eq!(
        (bound(&cluster, 1, &mine), bound(&cluster, 1, &other)),
        (1, 1),
        "node 3 may keep both alive"
    );

    // A removed node cannot return, so nothing waits for it any longer.
    for node in [1, 2] {
        cluster.with(node, |core, now, effects| {
            core.set_members(&[1, 2].into(), &[3].into(), now, effects)
        });
    }
    cluster.run(8_000);
    assert_eq!((bound(&cluster, 2, &mine), bound(&cluster, 2, &other)), (0, 0));
    assert_eq!(timers(&cluster, 2, &other), Vec::<NodeId>::new());
    assert_eq!(
        cluster.execute(2, Action::RevokeLease { lease: mine, by: None }),
        Outcome::Ended(DeleteOutcome::Before)
    );
}

/// Returns a cluster in which node 2 has hidden `o`'s name, and granted it to `competitor`.
fn hidden_behind_a_competitor() -> (TestCluster, LeaseId) {
    let mut cluster = healthy_cluster(3, None);
    let lease = bound_lease(&mut cluster, 4_000, 1);
    cluster.run(50);
    cluster.partition(&[&[1], &[2, 3]]);
    cluster.run_keeping(6_000, 1, &lease);
    granted(cluster.register(2, "x", "competitor"));
    cluster.run(50);
    (cluster, lease)
}

#[test]
fn a2_a_hidden_lease_is_not_kept_alive_or_bound_to_until_the_heal_shows_that_it_lives() {
    let (mut cluster, lease) = hidden_behind_a_competitor();

    // Nodes 2 and 3 cannot tell whether the lease is live, so they must not revive it.
    assert_eq!(cluster.keep(2, &lease), Err(Rejection::LeaseUnknown));
    assert_eq!(
        cluster.register_with(3, "y", "o", &lease),
        Outcome::Rejected(Rejection::LeaseUnknown)
    );
    assert_eq!(differs_within(&mut cluster, 500, &[2, 3], "x", Some("competitor")), None);

    // The lease was live all along, so its older grant wins.
    cluster.heal();
    cluster.run(500);
    cluster.keep(2, &lease).unwrap();
    assert_eq!(
        (cluster.owners("x"), cluster.losers(2)),
        (vec![Some("o".to_owned()); 3], vec!["competitor".to_owned()])
    );
}

#[test]
fn a1_the_status_counts_a_lease_only_while_it_is_live() {
    let (mut cluster, _) = hidden_behind_a_competitor();
    assert_eq!([1, 2].map(|node| cluster.status(node).leases), [1, 0]);

    cluster.heal();
    cluster.run(500);
    assert_eq!([1, 2].map(|node| cluster.status(node).leases), [1, 1]);
}

#[test]
fn a5_a_hidden_name_that_its_owner_has_released_does_not_reappear() {
    let (mut cluster, _) = hidden_behind_a_competitor();

    cluster.execute(1, unregister("x", None));
    cluster.heal();
    assert_eq!(differs_within(&mut cluster, 2_000, &[2, 3], "x", Some("competitor")), None);
    assert_eq!(cluster.losers(2), Vec::<String>::new());
    cluster.holds();
}

#[test]
fn a5_a_lease_that_expired_across_a_partition_is_not_revived_by_its_old_operations() {
    // With tiny batches, the start of the timer arrives well before its end.
    let mut cluster = TestCluster::new(1, 3, SimConfig { page_bytes: 1, ..SimConfig::default() });

    // The lease is created and expires while node 1 is isolated.
    cluster.partition(&[&[1], &[2, 3]]);
    let lease = bound_lease(&mut cluster, 2_000, 1);
    cluster.run(5_000);
    granted(cluster.register(2, "x", "competitor"));

    // At no moment of the catch-up may node 2 accept a keep-alive, or emit an event.
    cluster.events.get_mut(&2).unwrap().clear();
    cluster.heal();
    for _ in 0..1_000 {
        cluster.run(1);
        let keep = KeepAlive { leases: vec![lease.clone()], ..KeepAlive::default() };
        assert!(cluster.with(2, |core, now, _| core.keep_alive(&keep, now))[0].is_err());
    }
    assert_eq!(cluster.events[&2], []);
}

#[test]
fn a2_a_catch_up_interrupted_between_the_start_and_end_of_a_timer_revives_no_lease() {
    // Node 4 gets no pushes from node 1, and at most 16 operations with each pull.
    let mut cluster = TestCluster::new(
        1,
        4,
        SimConfig { page_bytes: 1, delay_ms_max: 50, ..SimConfig::default() },
    );
    let write = |cluster: &mut TestCluster, names: std::ops::Range<u32>| {
        names.for_each(|name| _ = granted(cluster.register(1, &format!("n{name}"), "o")));
    };

    // Heartbeats are passed on beyond one hop only for a process that has timers.
    cluster.lease(1, 60_000);
    cluster.partition_to_chain();

    // Node 4 misses 1,600 operations, so its catch-up takes many seconds.
    cluster.partition(&[&[1, 2, 3], &[4]]);
    cluster.run(5_000);
    write(&mut cluster, 0..1_600);
    cluster.run(2_000);
    cluster.partition(&[&[1, 2, 3, 4]]);
    cluster.run(1_500);

    // A lease begins and expires during the catch-up. The 100 writes separate the start of its
    // timer from the end.
    let lease = bound_lease(&mut cluster, 3_000, 1);
    write(&mut cluster, 1_600..1_700);

    // Stop when node 4 has the lease's entry, but not yet the end of its timer.
    assert!((0..2_000).any(|_| {
        cluster.run(10);
        cluster.nodes[&4].map().grants.bound_to(&lease).count() > 0
    }));
    assert_eq!(
        [1, 4].map(|node| cluster.lease_state(node, &lease)),
        [LeaseState::Absent, LeaseState::Hidden]
    );

    // Node 4 has recently heard of node 1, but that must not make the lease look live.
    cluster.partition(&[&[1, 2, 3], &[4]]);
    assert_eq!(differs_within(&mut cluster, 5_000, &[4], "x", None), None);
}

/// Returns whether a node reports a fencing token as ended, and whether it reports it as
/// unconfirmed.
fn ask_about(
    cluster: &mut TestCluster,
    node: NodeId,
    lease: &LeaseId,
    token: Token,
) -> (bool, bool) {
    let keep =
        KeepAlive { leases: vec![lease.clone()], tokens: vec![token], ..KeepAlive::default() };
    let reply = cluster.keep_all(node, &keep).remove(0).unwrap();
    assert_eq!(reply.digest, TokenDigest::from_iter(reply.holds_all().then_some(token)));
    (!reply.ended.is_empty(), !reply.unconfirmed.is_empty())
}

#[test]
fn h1_a_write_that_died_with_its_node_is_unconfirmed_and_not_ended() {
    let mut cluster = healthy_cluster(3, None);
    let lease = cluster.lease(1, 10_000);
    cluster.run(50);

    // The grant never leaves node 1. No other node can say whether it still exists.
    cluster.partition(&[&[1], &[2, 3]]);
    let token = granted(cluster.register_with(1, "x", "o", &lease)).token;
    assert_eq!(ask_about(&mut cluster, 1, &lease, token), (false, false));
    cluster.kill(1);
    assert_eq!(ask_about(&mut cluster, 2, &lease, token), (false, true));

    // The holder restores its name. Only a removal that the node knows of counts as an end.
    let token = granted(cluster.register_with(2, "x", "o", &lease)).token;
    assert_eq!(ask_about(&mut cluster, 2, &lease, token), (false, false));
    cluster.execute(3, unregister("x", Some(token)));
    cluster.run(2_000);
    assert_eq!(ask_about(&mut cluster, 2, &lease, token), (true, false));
}

#[test]
fn a6_an_owner_whose_home_stays_dead_wins_after_a_partition_and_the_loser_is_notified() {
    let mut cluster = healthy_cluster(3, None);
    let lease = cluster.lease(1, 3_000);
    let token = granted(cluster.register_with(1, "x", "a", &lease)).token;
    cluster.run(50);

    // The grant's home dies, and its holder renews at node 2. Node 3 is isolated, hides the lease,
    // and grants the name again.
    cluster.kill(1);
    cluster.partition(&[&[2], &[3]]);
    cluster.run_keeping(5_000, 2, &lease);
    let competitor = cluster.lease(3, 3_000);
    let competitors_token = granted(cluster.register_with(3, "x", "b", &competitor)).token;

    cluster.heal();
    cluster.run_keeping(1_000, 2, &lease);
    cluster.holds();
    assert_eq!(
        (cluster.owners("x"), cluster.losers(2)),
        (vec![Some("a".to_owned()); 2], vec!["b".to_owned()])
    );

    assert_eq!(ask_about(&mut cluster, 2, &lease, token), (false, false));
    assert_eq!(ask_about(&mut cluster, 3, &competitor, competitors_token), (true, false));
}

#[test]
fn h1_a_grant_behind_a_winner_that_may_have_ended_is_unconfirmed_until_that_is_known() {
    let mut cluster = healthy_cluster(3, None);

    // The older grant's only timer is on a dead node, but stays active for a few more seconds.
    cluster.partition(&[&[1, 2], &[3]]);
    bound_lease(&mut cluster, 6_000, 1);
    cluster.run(50);
    cluster.kill(1);
    cluster.run(2_000);

    // Node 3 grants the name too. After the heal, the older grant outranks this one, but cannot
    // remove it (protocol A5).
    let lease = cluster.lease(3, 60_000);
    let token = granted(cluster.register_with(3, "x", "next", &lease)).token;
    cluster.heal();
    cluster.run(1_000);
    assert_eq!(ask_about(&mut cluster, 3, &lease, token), (false, true));

    // Once the older lease is hidden, the newer grant owns the name without having lost.
    cluster.run(4_500);
    assert_eq!(ask_about(&mut cluster, 3, &lease, token), (false, false));
    assert_eq!(cluster.losers(3), Vec::<String>::new());
}

//! The scenarios of docs/internals/protocol. Each one breaks an implementation that lacks its rule.

use quorate_api::{
    Action, ApToken, Condition, DeleteOutcome, Entry, HiddenOwner, Meta, Outcome, Page, Query,
    QueryResult, Rejection, Token,
};

use super::cluster::{SimConfig, TestCluster, granted, register, unregister, whereis};
use crate::contacts::Liveness;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::rank::{Rank, RankPolicy};
use crate::crdt::version_vector::OpId;
use crate::message::Message;

pub fn healthy_cluster(size: u64) -> TestCluster {
    TestCluster::new(1, size, SimConfig::default())
}

pub fn all(owner: &str, nodes: usize) -> Vec<Option<String>> {
    vec![Some(owner.to_owned()); nodes]
}

/// Advances time until a node has heard from a peer, but has not caught up with it yet.
pub fn run_until_catching_up(cluster: &mut TestCluster, node: u64, peer: u64) {
    for _ in 0..1_000 {
        if cluster.liveness(node, peer) == Liveness::CatchingUp {
            return;
        }
        cluster.run(1);
    }
    panic!("node {node} does not hear node {peer}");
}

#[test]
fn a4_of_three_sides_that_grant_a_name_the_best_ranked_one_keeps_it() {
    let mut cluster = healthy_cluster(3);
    let lease = cluster.lease(1, 2_000);
    let g1 = granted(cluster.register_with(1, "x", "one", &lease));
    cluster.run(100);

    cluster.partition(&[&[1], &[2], &[3]]);

    // Node 3 still sees node 1's grant, and takes it over. Node 2 later hides the grant, and grants
    // the name again.
    cluster.run(1_000);
    let taken = granted(cluster.execute(3, register("x", "three", Condition::Takeover)));

    cluster.run_keeping(3_000, 1, &lease);
    let Outcome::Granted { hides, .. } = cluster.register(2, "x", "two") else {
        panic!("it is free here")
    };
    assert_eq!(hides, Some(HiddenOwner { owner: "one".parse().unwrap(), token: g1.token }));

    let rank = |cluster: &TestCluster, token| Rank::of(RankPolicy::Oldest, cluster.grant(token));
    assert!(
        rank(&cluster, taken.token) < rank(&cluster, g1.token),
        "a takeover is above its victim"
    );

    // The takeover inherits the age of node 1's grant, and so beats node 2's.
    cluster.heal();
    cluster.run_keeping(3_000, 1, &lease);
    cluster.holds();
    assert_eq!(cluster.owners("x"), all("three", 3));
    assert_eq!(cluster.losers(1), ["two"], "the victim of a takeover has lost no conflict");
}

#[test]
fn a4_under_the_newest_policy_a_takeover_outranks_the_grant_it_replaced() {
    let mut cluster =
        TestCluster::new(3, 2, SimConfig { policy: RankPolicy::Newest, ..SimConfig::default() });

    // The first grant's timestamp is a minute ahead of node 2's wall clock.
    cluster.skew(1, 60_000);
    granted(cluster.register(1, "x", "ahead"));
    cluster.run(100);

    cluster.partition(&[&[1], &[2]]);
    granted(cluster.execute(2, register("x", "behind", Condition::Takeover)));
    cluster.run(5_000);

    cluster.heal();
    cluster.run(3_000);
    cluster.holds();
    assert_eq!(cluster.owners("x"), all("behind", 2));
}

#[test]
fn a5_a_deleted_grant_does_not_win_a_conflict() {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(1, 2_000);
    let c1 = granted(cluster.register_with(1, "x", "c1", &lease));
    cluster.run(100);

    // Node 2 hides the lease, and misses the removal of the older grant.
    cluster.partition(&[&[1], &[2]]);
    cluster.run_keeping(4_000, 1, &lease);
    assert_eq!(
        cluster.execute(1, unregister("x", Some(c1.token))),
        Outcome::Ended(DeleteOutcome::Now)
    );
    granted(cluster.register(2, "x", "c2"));

    // After the heal, node 2 hears from node 1 before it has that removal.
    cluster.heal();
    cluster.run(5_000);
    cluster.holds();
    assert_eq!(cluster.owners("x"), all("c2", 2));
    assert!(cluster.losers(2).is_empty());
}

#[test]
fn a5_an_absent_homes_grant_is_not_withdrawn_before_earlier_operations_arrive() {
    let mut cluster = healthy_cluster(5);
    let c1 = granted(cluster.register(1, "x", "c1"));
    cluster.run(100);

    // Node 1 misses the removal of c1's grant at node 2, and the new grant at node 4.
    cluster.partition(&[&[1, 3], &[2, 4, 5]]);
    cluster.run(100);
    assert_eq!(
        cluster.execute(2, unregister("x", Some(c1.token))),
        Outcome::Ended(DeleteOutcome::Now)
    );
    cluster.run(100);
    granted(cluster.register(4, "x", "c2"));
    cluster.partition(&[&[1], &[2], &[3], &[4, 5]]);
    cluster.run(2_500);

    // Node 2 is reachable again, node 4 not yet. Node 4's operations arrive before node 2's.
    let operations = cluster
        .made
        .values()
        .filter(|operation| operation.id().incarnation.node == 4)
        .cloned()
        .collect();
    cluster.partition(&[&[1, 2], &[3], &[4, 5]]);
    run_until_catching_up(&mut cluster, 1, 2);
    assert_eq!(cluster.liveness(1, 4), Liveness::Down);
    cluster.with(1, |core, now, effects| {
        core.handle(2, None, Message::Push { operations }, now, effects)
    });

    // Node 1 now has both grants. It must not remove c2's in favour of one that is already deleted.
    assert_eq!(cluster.nodes[&1].map().grants.names().values().next().unwrap().all().len(), 2);

    cluster.heal();
    cluster.run(5_000);
    cluster.holds();
    assert_eq!(cluster.owners("x"), all("c2", 5));
    assert!(cluster.losers(1).is_empty());
}

#[test]
fn a5_a_returning_peer_is_counted_only_after_catching_up() {
    let mut cluster = healthy_cluster(2);
    let lease = cluster.lease(1, 2_000);
    granted(cluster.register_with(1, "x", "c1", &lease));
    cluster.run(100);

    cluster.partition(&[&[1], &[2]]);
    cluster.run_keeping(4_000, 1, &lease);
    assert_eq!(cluster.owner(2, "x"), None, "hidden");

    cluster.heal();
    run_until_catching_up(&mut cluster, 2, 1);
    assert_eq!(cluster.owner(2, "x"), None, "still hidden");

    cluster.run(50);
    assert_eq!(cluster.liveness(2, 1), Liveness::Alive);
    assert_eq!(cluster.owners("x"), all("c1", 2));
}

#[test]
fn a6_an_older_hidden_owner_wins_when_the_partition_heals() {
    let mut cluster = healthy_cluster(3);
    let lease = cluster.lease(1, 2_000);
    granted(cluster.register_with(1, "x", "established", &lease));
    cluster.run(100);

    cluster.partition(&[&[1], &[2, 3]]);
    cluster.run_keeping(4_000, 1, &lease);
    granted(cluster.register(2, "x", "replacement"));
    cluster.run_keeping(1_000, 1, &lease);
    assert!(cluster.losers(3).is_empty(), "no record while one side is hidden");

    cluster.heal();
    cluster.run_keeping(1_000, 1, &lease);
    cluster.holds();
    assert_eq!(cluster.owners("x"), all("established", 3));
    for node in 1..=3 {
        assert_eq!(cluster.losers(node), ["replacement"]);
    }
}

#[test]
fn a6_the_lowest_live_node_removes_a_loser_whose_home_is_down() {
    let mut cluster = TestCluster::new(2, 4, SimConfig::default());

    cluster.partition(&[&[1, 2, 3], &[4]]);
    granted(cluster.register(2, "x", "first"));
    cluster.run(5_000);
    granted(cluster.register(4, "x", "second"));

    // Node 4's grant reaches one node, and node 4 is gone before it can resolve any conflict.
    let operations = cluster
        .made
        .values()
        .filter(|operation| operation.id().incarnation.node == 4)
        .cloned()
        .collect();
    cluster.with(3, |core, now, effects| {
        core.handle(1, None, Message::Push { operations }, now, effects)
    });
    cluster.kill(4);

    cluster.run(5_000);
    cluster.holds();
    for node in 1..=3 {
        assert_eq!(cluster.losers(node), ["second"]);
    }
}

#[test]
fn an_entry_without_a_lease_outlives_its_node_and_a_restart_brings_no_former_owner_back() {
    let mut cluster = healthy_cluster(3);
    granted(cluster.register(3, "db", "old"));
    let group = "g".parse().unwrap();
    let member = "old:80".parse().unwrap();
    granted(cluster.execute(3, Action::Join { group, member, meta: Meta::empty(), lease: None }));
    cluster.run(50);

    // The entries are still there long after their node has died.
    cluster.kill(3);
    cluster.run(40_000);
    assert_eq!((cluster.owners("db"), cluster.status(1).members), (all("old", 2), 1));

    let leave = Action::Leave {
        group: "g".parse().unwrap(),
        member: "old:80".parse().unwrap(),
        token: None,
    };
    assert_eq!(cluster.execute(1, leave), Outcome::Ended(DeleteOutcome::Now));
    granted(cluster.execute(1, register("db", "new", Condition::Takeover)));

    // Each restarted node has these changes as soon as it serves, even the old entries' home.
    for node in [2, 3] {
        cluster.restart(node);
        while !cluster.nodes[&node].is_serving() {
            cluster.run(1);
        }
        assert!(matches!(cluster.register(node, "db", "new"), Outcome::Held { .. }));
        assert_eq!(cluster.status(node).members, 0);
    }
    cluster.holds();
}

#[test]
fn a6_an_acknowledged_record_is_acknowledged_everywhere() {
    let mut cluster = healthy_cluster(3);

    cluster.partition(&[&[1], &[2, 3]]);
    granted(cluster.register(1, "x", "a"));
    granted(cluster.register(2, "x", "b"));
    cluster.run(3_000);
    cluster.heal();
    cluster.run(3_000);
    let records = cluster.nodes[&3].conflicts(None, 10);
    assert_eq!(records.len(), 1);

    // An unknown id acknowledges nothing.
    assert!(!cluster.with(3, |core, now, _| core.acknowledge(&"1.1.1".parse().unwrap(), now)));
    assert!(cluster.with(3, |core, now, _| core.acknowledge(&records[0].id, now)));

    cluster.run(100);
    for node in 1..=3 {
        assert!(cluster.nodes[&node].conflicts(None, 10)[0].acknowledged);
        assert!(cluster.nodes[&node].conflicts(Some(&records[0].id), 10).is_empty());
    }
}

#[test]
fn a7_the_same_owner_on_both_sides_is_not_a_conflict() {
    let mut cluster = healthy_cluster(2);

    cluster.partition(&[&[1], &[2]]);
    let left = granted(cluster.register(1, "x", "same"));
    cluster.run(10);
    let right = granted(cluster.register(2, "x", "same"));
    cluster.run(5_000);

    cluster.heal();
    cluster.run(3_000);
    cluster.holds();
    assert!(cluster.losers(1).is_empty());

    // The name is listed once, with the better rank. Both fencing tokens are still valid.
    let QueryResult::Entries { entries, .. } =
        cluster.query(1, &Query::Names { page: Page::default() })
    else {
        panic!()
    };
    assert_eq!(entries.len(), 1);
    assert_eq!(entries[0].token, left.token);
    assert_eq!(cluster.status(1).names, 1);
    for token in [left.token, right.token] {
        assert!(matches!(cluster.query(1, &whereis("x", Some(token))), QueryResult::Entry(_)));
    }

    assert_eq!(
        cluster.execute(1, unregister("x", Some(right.token))),
        Outcome::Ended(DeleteOutcome::Now)
    );
    cluster.run(100);
    assert_eq!(cluster.owners("x"), [None, None], "any of the tokens ends all");
    assert_eq!(
        cluster.execute(2, unregister("x", Some(left.token))),
        Outcome::Ended(DeleteOutcome::Before)
    );
}

#[test]
fn a_remove_that_overtakes_its_add_is_remembered() {
    let mut cluster =
        TestCluster::new(1, 3, SimConfig { kept_operations: 2, ..SimConfig::default() });

    cluster.partition(&[&[1], &[2, 3]]);
    let entry = granted(cluster.register(1, "x", "a"));

    // The owner moves to the other side, which never saw the name, and unregisters it there.
    cluster.run(3_000);
    assert_eq!(
        cluster.execute(2, unregister("x", Some(entry.token))),
        Outcome::Ended(DeleteOutcome::Now)
    );
    cluster.run(2_000);
    assert_eq!(cluster.owner(1, "x").map(|entry| entry.holder_text().to_owned()), Some("a".into()));

    cluster.heal();
    cluster.run(3_000);
    cluster.holds();
    assert_eq!(cluster.owners("x"), [None, None, None]);
}

#[test]
fn a_fencing_token_that_was_never_issued_is_rejected() {
    let mut cluster = healthy_cluster(2);
    let entry = granted(cluster.register(1, "x", "a"));
    cluster.run(100);
    let Token::Ap(token) = entry.token else { panic!() };

    // These tokens have an unknown incarnation, an unknown node, an impossible number, a wrong
    // timestamp, and the wrong mode.
    for forged in [
        Token::Ap(ApToken { number: token.number + 1, run: 99, ..token }),
        Token::Ap(ApToken { node: 77, ..token }),
        Token::Ap(ApToken { number: 0, ..token }),
        Token::Ap(ApToken { hlc: 1, ..token }),
        Token::Cp(1),
    ] {
        let rejected = cluster.execute(2, unregister("x", Some(forged)));
        assert!(
            matches!(rejected, Outcome::Rejected(Rejection::TokenStale { current: Some(_) })),
            "{forged}: {rejected:?}"
        );
    }

    assert_eq!(cluster.owners("x"), all("a", 2));
}

/// Returns the token of the operation after the one that made this entry.
fn next_token(entry: &Entry) -> Token {
    let Token::Ap(token) = entry.token else { panic!("an ap token") };
    Token::Ap(ApToken { number: token.number + 1, ..token })
}

#[test]
fn t5_a_fencing_token_that_is_not_issued_yet_deletes_nothing() {
    let mut cluster = healthy_cluster(3);
    for (at, leased) in [false, true].into_iter().enumerate() {
        let entry = granted(cluster.register(1, &format!("x{at}"), "a"));
        cluster.run(100);
        cluster.execute(2, unregister("anything", Some(next_token(&entry))));
        cluster.run(100);

        // The forged token has node 1's next operation number.
        let lease = leased.then(|| cluster.lease(1, 60_000));
        let name = format!("unrelated-{at}");
        granted(match &lease {
            Some(lease) => cluster.register_with(1, &name, "s", lease),
            None => cluster.register(1, &name, "s"),
        });
        cluster.run(100);
        assert_eq!(cluster.owners(&name), all("s", 3));
    }
    cluster.holds();
}

#[test]
fn t5_a_forged_token_does_not_end_a_grant_in_flight_with_the_same_number() {
    let mut cluster = healthy_cluster(2);
    let entry = granted(cluster.register(1, "x", "a"));
    cluster.run(100);
    cluster.partition(&[&[1], &[2]]);
    let unrelated = granted(cluster.register(1, "unrelated", "s"));

    // Node 2 cannot check a token of an operation that it has not seen, so it accepts the removals.
    // Each has the number of the new grant, but a wrong name or timestamp.
    for (name, token) in
        [("x", next_token(&entry)), ("unrelated", next_token(&entry)), ("x", unrelated.token)]
    {
        assert_eq!(
            cluster.execute(2, unregister(name, Some(token))),
            Outcome::Ended(DeleteOutcome::Now)
        );
    }

    cluster.run(3_000);
    cluster.heal();
    cluster.run(3_000);
    cluster.holds();
    assert_eq!(
        cluster.owners("unrelated"),
        all("s", 2),
        "neither its stamp nor its name was right"
    );
    assert_eq!(cluster.owners("x"), all("a", 2));
}

#[test]
fn a_long_partitioned_node_does_not_revive_deleted_names() {
    // The log is short, so node 3 catches up by a state transfer, which has no removals in it.
    let mut cluster =
        TestCluster::new(5, 3, SimConfig { kept_operations: 4, ..SimConfig::default() });
    for at in 0..30 {
        granted(cluster.register(1, &format!("n{at}"), "a"));
    }
    cluster.run(500);

    // Node 3 keeps all 30 names while the others delete them. Each side also adds one name.
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.run(3_000);
    for at in 0..30 {
        cluster.execute(1, unregister(&format!("n{at}"), None));
    }
    granted(cluster.register(2, "fresh", "b"));
    cluster.run(10_000);
    granted(cluster.register(3, "lonely", "c"));

    cluster.heal();
    cluster.run(3_000);
    cluster.holds();
    assert_eq!(cluster.status(3).names, 2);
}

#[test]
fn a_clock_jump_neither_stalls_nor_reorders_operations() {
    let mut cluster = healthy_cluster(2);

    // Node 1's wall clock jumps an hour ahead, and then to an hour behind.
    cluster.skew(1, 3_600_000);
    granted(cluster.register(1, "x", "from-the-future"));
    cluster.run(100);
    cluster.skew(1, -3_600_000);
    let taken = granted(cluster.execute(1, register("x", "next", Condition::Takeover)));
    cluster.run(50);
    let again = granted(cluster.execute(2, register("x", "last", Condition::Takeover)));

    assert!(taken.token < again.token, "tokens rise wherever one has seen the other");
    cluster.run(1_000);
    cluster.holds();
}

#[test]
fn conditions_are_checked_in_the_contracts_order() {
    let mut cluster = healthy_cluster(1);

    let first = granted(cluster.execute(1, register("x", "a", Condition::Absent)));
    let exists = cluster.execute(1, register("x", "a", Condition::Absent));
    assert!(matches!(exists, Outcome::Rejected(Rejection::NameExists { .. })));
    assert_eq!(
        cluster.register(1, "x", "a"),
        Outcome::Held { entry: first.clone() },
        "the same owner, the same token"
    );

    // A hand-over needs the current fencing token, unless it is a retry.
    let handed = granted(cluster.execute(1, register("x", "b", Condition::Token(first.token))));
    let retried = cluster.execute(1, register("x", "b", Condition::Token(first.token)));
    assert_eq!(
        retried,
        Outcome::Held { entry: handed.clone() },
        "a retried hand-over finds its grant"
    );
    let stale = cluster.execute(1, register("x", "c", Condition::Token(first.token)));
    assert!(matches!(stale, Outcome::Rejected(Rejection::TokenStale { .. })));

    // A change of metadata keeps the fencing token, and makes the old revision stale.
    let changed = cluster.execute(
        1,
        Action::Register {
            name: "x".parse().unwrap(),
            owner: "b".parse().unwrap(),
            meta: "{\"k\":1}".parse().unwrap(),
            lease: None,
            condition: Condition::Unchanged(handed.revision.clone()),
        },
    );
    let Outcome::Held { entry } = changed else { panic!("{changed:?}") };
    assert_eq!((entry.token, entry.meta.as_str()), (handed.token, "{\"k\":1}"));
    assert_ne!(entry.revision, handed.revision);
    let stale = cluster.execute(1, register("x", "b", Condition::Unchanged(handed.revision)));
    assert!(matches!(stale, Outcome::Rejected(Rejection::RevisionStale { .. })));

    let taken = cluster.register(1, "x", "c");
    assert!(
        matches!(taken, Outcome::Rejected(Rejection::NameTaken { current }) if current == entry)
    );
    let absent = cluster.execute(1, register("y", "c", Condition::Present));
    assert_eq!(absent, Outcome::Rejected(Rejection::RevisionStale { current: None }));

    let leased = cluster.execute(
        1,
        Action::Join {
            group: "g".parse().unwrap(),
            member: "m".parse().unwrap(),
            meta: Meta::empty(),
            lease: Some("l1".parse().unwrap()),
        },
    );
    assert_eq!(leased, Outcome::Rejected(Rejection::LeaseUnknown));
    assert_eq!(cluster.execute(1, unregister("y", None)), Outcome::Rejected(Rejection::NotFound));
    assert!(OpId::parse("x").is_none());
}

#[test]
fn a_bridge_keeps_every_node_working() {
    let mut cluster = healthy_cluster(5);

    // When a bridge forms, no node is declared down. When a bridge joins separate sides, all nodes
    // find each other again.
    for split_first in [false, true] {
        if split_first {
            cluster.partition(&[&[1, 2], &[3], &[4, 5]]);
            cluster.run(8_000);
        }
        cluster.partition_with_bridge(3, &[&[1, 2], &[3], &[4, 5]]);
        cluster.run(8_000);

        let name = format!("x-{split_first}");
        granted(cluster.register(1, &name, "a"));
        cluster.run(8_000);
        assert_eq!(cluster.owners(&name), all("a", 5));
        for (at, peer) in [(1, 5), (5, 1), (2, 4), (1, 3)] {
            assert_eq!(cluster.liveness(at, peer), Liveness::Alive, "{at} counts {peer}");
        }

        cluster.heal();
        cluster.run(3_000);
        cluster.holds();
    }
}

#[test]
fn a1_after_a_clock_jump_a_busy_nodes_grant_does_not_look_newer() {
    let mut cluster = healthy_cluster(2);

    // Node 1's wall clock is a day ahead for a moment, which moves both logical clocks forward.
    cluster.skew(1, 86_400_000);
    granted(cluster.register(1, "future", "o"));
    cluster.run(100);
    cluster.skew(1, 0);
    cluster.partition(&[&[1], &[2]]);

    // The first owner's side has made many operations, the other side none.
    for at in 0..500 {
        granted(cluster.register(1, &format!("n{at}"), "o"));
    }
    granted(cluster.register(1, "x", "first"));

    // The logical clocks must keep running. If they only counted operations, this later grant would
    // get the earlier timestamp.
    cluster.run(2_000);
    granted(cluster.register(2, "x", "second"));
    cluster.heal();
    cluster.run(5_000);
    cluster.holds();
    assert_eq!(cluster.owners("x"), all("first", 2));
}

#[test]
fn t5_a_fencing_token_deletes_a_grant_from_an_unfinished_state_transfer() {
    let mut cluster = TestCluster::new(1, 2, SimConfig::default());

    // Node 2 removes a grant by its fencing token, without having seen the grant.
    cluster.partition(&[&[1], &[2]]);
    let token = granted(cluster.register(1, "x", "o")).token;
    cluster.execute(2, unregister("x", Some(token)));

    // A third map gets the grant in a page, and the removal before the merge is finished.
    let mut map = ReplicatedMap::default();
    map.merge_page(cluster.nodes[&1].map().snapshot());
    map.apply(
        cluster.made.values().find(|operation| operation.id().incarnation.node == 2).unwrap(),
    );
    map.finish_merge(cluster.nodes[&1].version());
    assert!(map.grants.names().is_empty());
}

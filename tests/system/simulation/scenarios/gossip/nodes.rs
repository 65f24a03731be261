//! Complete `ap` nodes: partitions, restarts, and reads from several nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBug;
use quorate_api::{
    Action, Consistency, DeleteOutcome, FailureReason, Holder, Outcome, Page, Query, QueryResult,
    Rejection, Revision,
};
use quorate_server::internals::clusters::gossip::{
    Cluster, granted, join, soon, unregister, whereis,
};
use quorate_server::internals::clusters::register;
use quorate_server::internals::net::{Direction, InjectedFault};
use quorate_server::internals::{CommandOptions, QueryFailure, QueryOptions, Registry};
use tokio::time::Instant;

use crate::scenarios::{env_of, simulated};

#[test]
fn a_name_registered_on_one_node_is_visible_on_all() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 3).await;
        let entry = granted(cluster.register(1, "billing", "b1").await);
        assert_eq!(entry.node, 1);
        cluster.wait("all see it", |cluster| cluster.all_say("billing", Some("b1"))).await;
        assert!(matches!(
            cluster.register(2, "billing", "b2").await,
            Outcome::Rejected(Rejection::NameTaken { .. })
        ));
        let reply = cluster.execute(3, unregister("billing", Some(entry.token)), 3).await;
        assert_eq!(reply.value, Outcome::Ended(DeleteOutcome::Now));
        assert_eq!(reply.provenance.acks, Some((3, 3)));
        assert!(cluster.all_say("billing", None).await, "three servers have it");
        let again = cluster.execute(2, unregister("billing", Some(entry.token)), 1).await;
        assert_eq!(again.value, Outcome::Ended(DeleteOutcome::Before));
    });
}

#[test]
fn a13_a_slow_dial_does_not_make_a_node_serve_without_state() {
    simulated(async |_, test| {
        let mut cluster = Cluster::start_in(env_of(&test), 2).await;
        granted(cluster.register(1, "x", "o").await);
        cluster.kill(2);
        cluster.restart_alone(2).await;
        // Longer than the first dial may take, but less than the two seconds that a node waits for
        // a state.
        tokio::time::sleep(Duration::from_millis(1_000)).await;
        assert_eq!(
            cluster.nodes[&2].gossip.registry.ready(soon()).await,
            Err(FailureReason::Starting)
        );
        cluster.heal();
        cluster
            .wait("server 2 has it", |cluster| async {
                cluster.nodes[&2].gossip.registry.ready(soon()).await.is_ok()
                    && cluster.owner(2, "x").await.is_some()
            })
            .await;
    });
}

#[test]
fn after_a_partition_every_name_has_one_owner_and_each_loser_one_record() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 3).await;
        granted(cluster.register(1, "old", "before").await);
        cluster.wait("all see it", |cluster| cluster.all_say("old", Some("before"))).await;
        cluster.partition(&[1]);
        for at in 0..20 {
            granted(cluster.register(1, &format!("contested-{at}"), "left").await);
            granted(cluster.register(3, &format!("contested-{at}"), "right").await);
        }
        granted(cluster.register(1, "only-left", "l").await);
        granted(cluster.register(2, "only-right", "r").await);
        let noticed = cluster.wait("the sides mark each other as down", |cluster| async {
            cluster.all_down(1, &[2, 3]) && cluster.all_down(2, &[1]) && cluster.all_down(3, &[1])
        });
        let noticed = noticed.await;
        assert_eq!(cluster.owner(1, "contested-0").await.as_deref(), Some("left"));
        assert_eq!(cluster.owner(2, "contested-0").await.as_deref(), Some("right"));
        let call = QueryOptions::new(soon(), Consistency::Quorum(2));
        let rejected = cluster.nodes[&1].gossip.registry.query(whereis("old"), &call).await;
        assert_eq!(rejected, Err(QueryFailure(FailureReason::NoQuorum)));
        assert!(cluster.nodes[&2].gossip.registry.query(whereis("old"), &call).await.is_ok());
        tokio::time::sleep(Duration::from_secs(1)).await;

        cluster.heal();
        let healed = cluster.wait("all agree", |cluster| async {
            cluster.agree()
                && cluster.nodes.values().all(|node| node.gossip.status().conflicts == 20)
        });
        let healed = healed.await;
        println!("marked as down after {noticed:?}, agreed {healed:?} after the heal");
        // Each name was registered on the left side first.
        for at in 0..20 {
            assert!(cluster.all_say(&format!("contested-{at}"), Some("left")).await);
        }
        assert!(
            cluster.all_say("only-left", Some("l")).await
                && cluster.all_say("only-right", Some("r")).await
        );
        let records = cluster.nodes[&2].gossip.conflicts(None, 100).unwrap();
        assert!(
            records
                .iter()
                .all(|record| record.loser.owner.as_str() == "right" && record.loser.node == 3)
        );
        assert_eq!(records, cluster.nodes[&1].gossip.conflicts(None, 100).unwrap());
        assert!(cluster.nodes[&1].gossip.acknowledge(&records[0].id).unwrap());
        cluster
            .wait("all know of the acknowledgement", |cluster| async {
                cluster.nodes.values().all(|node| {
                    node.gossip
                        .conflicts(None, 100)
                        .unwrap()
                        .iter()
                        .filter(|r| r.acknowledged)
                        .count()
                        == 1
                })
            })
            .await;
    });
}

#[test]
fn a_quorum_read_does_not_return_an_entry_that_one_node_has_removed() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 3).await;
        for name in ["a", "b", "c", "d"] {
            cluster.execute(1, register(name, "o"), 3).await;
        }
        // Node 3 lags briefly: its streams are delayed, and the others need not wait for it.
        let late = InjectedFault { delay: Duration::from_millis(300), ..InjectedFault::default() };
        for peer in [1, 2] {
            cluster.nodes[&peer].transport.faults().set([((3, Direction::Outgoing), late)]);
        }
        let reply = cluster.execute(1, unregister("b", None), 2).await;
        assert_eq!(cluster.owner(3, "b").await.as_deref(), Some("o"), "it has not heard of it");
        let all =
            cluster.query(&cluster.nodes[&3], whereis("b"), Consistency::Quorum(3)).await.unwrap();
        assert_eq!(all.value, QueryResult::Rejected(Rejection::NotFound));
        let page = Page { limit: 2, ..Page::default() };
        let listed = cluster
            .query(&cluster.nodes[&3], Query::Names { page }, Consistency::Quorum(2))
            .await
            .unwrap();
        let QueryResult::Entries { entries, next } = listed.value else { panic!("{listed:?}") };
        let keys = entries.iter().filter_map(|entry| match &entry.holder {
            Holder::Owner(name, _) => Some(name.to_string()),
            Holder::Member(..) => None,
        });
        assert!(!keys.clone().any(|key| key == "b"), "{:?}", keys.collect::<Vec<_>>());
        assert!(next.is_some(), "there are more");
        // A caller that has a revision can wait for it.
        let call = |deadline| QueryOptions {
            min_revision: Some(reply.revision.clone().into()),
            ..QueryOptions::new(deadline, Consistency::Local)
        };
        let registry = &cluster.nodes[&3].gossip.registry;
        let waited = registry.query(whereis("b"), &call(soon())).await.unwrap();
        assert_eq!(waited.value, QueryResult::Rejected(Rejection::NotFound));
        let never = Revision::Ap("1.2.3.4".into());
        let call = QueryOptions {
            min_revision: Some(never.into()),
            ..call(Instant::now() + Duration::from_millis(50))
        };
        assert!(matches!(
            registry.query(whereis("b"), &call).await,
            Err(QueryFailure(FailureReason::Behind { .. }))
        ));
    });
}

#[test]
fn a_node_that_stops_replicates_its_writes_first() {
    simulated(async |_, test| {
        let mut cluster = Cluster::start_in(env_of(&test), 3).await;
        // A node does not have to flush its writes to peers that it has not met, so wait for them.
        cluster
            .wait("all have met", |cluster| async {
                cluster.execute(1, register("first", "words"), 3).await.provenance.acks
                    == Some((3, 3))
            })
            .await;
        granted(cluster.register(1, "last", "words").await);
        cluster.nodes[&1].gossip.stop().await;
        let gone = cluster.nodes.remove(&1).unwrap();
        cluster
            .wait("the server is marked as down", |cluster| async {
                cluster.all_down(2, &[1]) && cluster.all_down(3, &[1])
            })
            .await;
        assert!(cluster.all_say("last", Some("words")).await);
        gone.transport.close();
    });
}

#[test]
fn a_restarted_node_fetches_the_state_before_it_serves() {
    simulated(async |_, test| {
        let mut cluster = Cluster::start_in(env_of(&test), 3).await;
        for at in 0..50 {
            cluster.execute(1, register(&format!("name-{at}"), "owner"), 3).await;
        }
        cluster.kill(1);
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.restart(1).await;
        cluster
            .wait("it serves", |cluster| async {
                cluster.nodes[&1].gossip.registry.ready(soon()).await.is_ok()
            })
            .await;
        assert_eq!(cluster.nodes[&1].gossip.status().names, 50);
        granted(cluster.register(1, "after", "owner").await);
        cluster
            .wait("all agree", |cluster| async {
                cluster.agree() && cluster.all_say("after", Some("owner")).await
            })
            .await;
    });
}

#[test]
fn time_spent_suspended_counts_towards_lease_expiry() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 1).await;
        cluster
            .execute(1, Action::CreateLease { lease: None, ttl_ms: 60_000, credential: None }, 1)
            .await;
        cluster.clock.suspended_ms.store(61_000, Ordering::Relaxed);
        cluster
            .wait("the lease ends", |cluster| async {
                cluster.nodes[&1].gossip.status().leases == 0
            })
            .await;
    });
}

#[test]
fn the_id_of_a_long_lease_is_freed_in_slices() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 3).await;
        let lease = Some("long".parse().unwrap());
        let create = Action::CreateLease { lease: lease.clone(), ttl_ms: 3_000, credential: None };
        cluster.execute(1, create.clone(), 2).await;
        // Garbage is not collected while a node that knows the lease is away.
        cluster.partition(&[1, 3]);
        let join = |at| join(&format!("m{at}"), lease.as_ref());
        let gossip = &cluster.nodes[&1].gossip;
        gossip
            .registry
            .batch((0..2_000).map(join).collect(), &CommandOptions::new(soon()))
            .await
            .unwrap();
        cluster.wait("the lease ends", |_| async { gossip.status().members == 0 }).await;
        let hurried =
            gossip.registry.execute(create.clone(), &CommandOptions::new(Instant::now())).await;
        assert!(
            matches!(hurried, Err(quorate_server::internals::CommandFailure::NotApplied(_))),
            "{hurried:?}"
        );
        assert!(matches!(cluster.execute(1, create, 1).await.value, Outcome::LeaseCreated { .. }));
        assert_eq!(gossip.status().members, 0, "no former entry comes back");
    });
}

#[test]
fn leases_expire_and_writes_continue_while_writing_the_clock_mark_hangs() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 1).await;
        let mark = || test.env().disk.read(&cluster.directory.path().join("1/ap/clock")).unwrap();
        let before = mark();
        let began = Instant::now();
        test.machine().change_disk(|disk| disk.hangs = true);
        // The clock mark is due to be rewritten, but the clock has not passed it yet.
        cluster.clock.ahead_ms.store(40_000, Ordering::Relaxed);
        cluster
            .execute(1, Action::CreateLease { lease: None, ttl_ms: 1_000, credential: None }, 1)
            .await;
        cluster
            .wait("the lease ends", |cluster| async {
                cluster.nodes[&1].gossip.status().leases == 0
            })
            .await;
        // Now the clock has passed the mark.
        cluster.clock.ahead_ms.store(100_000, Ordering::Relaxed);
        granted(cluster.register(1, "name", "o").await);
        assert!(
            began.elapsed() < Duration::from_secs(3) && mark() == before,
            "{:?}",
            began.elapsed()
        );

        test.machine().change_disk(|disk| disk.hangs = false);
        cluster.wait("the write that hung ends", |_| async { mark() != before }).await;
    });
}

#[test]
fn a_write_does_not_wait_for_the_clock_mark_beyond_its_deadline() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 1).await;
        test.machine().change_disk(|disk| disk.hangs = true);
        cluster.clock.ahead_ms.store(100_000, Ordering::Relaxed);

        let deadline = Instant::now() + Duration::from_millis(100);
        let create = Action::CreateLease { lease: None, ttl_ms: 1_000, credential: None };
        let registry = &cluster.nodes[&1].gossip.registry;
        registry.execute(create, &CommandOptions::new(deadline)).await.unwrap();
        assert!(Instant::now() <= deadline, "{:?} too late", deadline.elapsed());
    });
}

#[test]
fn injected_bugs_are_visible_after_a_partition_of_complete_nodes() {
    simulated(async |_, test| {
        let forgetful = Cluster::start_tuned(env_of(&test), 3, |config| {
            config.bugs = InjectedBug::ForgetContext.into();
        })
        .await;
        granted(forgetful.register(1, "gone", "o").await);
        forgetful.wait("all see it", |cluster| cluster.all_say("gone", Some("o"))).await;
        let stubborn = Cluster::start_tuned(env_of(&test), 3, |config| {
            config.bugs = InjectedBug::NeverResolve.into()
        })
        .await;
        for cluster in [&forgetful, &stubborn] {
            cluster.partition(&[1]);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        forgetful.execute(1, unregister("gone", None), 1).await;
        granted(stubborn.register(1, "x", "left").await);
        granted(stubborn.register(3, "x", "right").await);
        forgetful.wait("given up", |cluster| async { cluster.all_down(2, &[1]) }).await;
        forgetful.heal();
        stubborn.heal();
        granted(forgetful.register(1, "later", "o").await);
        forgetful.wait("all have caught up", |cluster| cluster.all_say("later", Some("o"))).await;
        assert_eq!(
            forgetful.owner(2, "gone").await.as_deref(),
            Some("o"),
            "the removal had no effect there"
        );
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(stubborn.owner(1, "x").await.as_deref(), Some("left"));
        assert_eq!(stubborn.owner(2, "x").await.as_deref(), Some("right"));
        assert_eq!(stubborn.nodes[&1].gossip.status().conflicts, 0);
    });
}

//! Requests that involve several nodes: batches, write quorums, and reads that wait.

use std::time::Duration;

use quorate_api::{
    Action, Condition, Consistency, DeleteOutcome, FailureReason, Filter, LeaseId, Meta, Outcome,
    Page, Query, QueryResult, Rejection, Reply, Revision, WatchEvent, WatchFrom, WatchRequest,
};
use quorate_server::Env;
use quorate_server::internals::clusters::gossip::{
    Cluster, create_lease, granted, join, soon, unregister, whereis,
};
use quorate_server::internals::clusters::register;
use quorate_server::internals::net::{Direction, InjectedFault};
use quorate_server::internals::{
    CommandFailure, CommandOptions, QueryFailure, QueryOptions, Registry,
};
use test_kit::{text, variants};
use tokio::time::Instant;

use crate::scenarios::{env_of, simulated};

async fn batch(
    cluster: &Cluster,
    node: u64,
    actions: Vec<Action>,
    acks: usize,
) -> Reply<Vec<Outcome>> {
    let call = CommandOptions { acks, ..CommandOptions::new(soon()) };
    cluster.nodes[&node].gossip.registry.batch(actions, &call).await.unwrap()
}

#[test]
fn a_batch_is_carried_out_in_order_and_counts_the_nodes_that_have_all_of_it() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 3).await;
        // This entry comes from a different incarnation than the batch. The acknowledgement count
        // must cover that incarnation too.
        granted(cluster.register(2, "held", "h").await);
        cluster
            .wait("node 1 sees it", |cluster| async { cluster.owner(1, "held").await.is_some() })
            .await;
        let takeover = Action::Register {
            name: "x".parse().unwrap(),
            owner: "second".parse().unwrap(),
            meta: "{}".parse().unwrap(),
            lease: None,
            condition: Condition::Takeover,
        };
        let actions = vec![
            register("x", "first"),
            register("x", "second"),
            takeover,
            unregister("nobody", None),
            unregister("x", None),
            register("y", "z"),
            register("held", "h"),
        ];
        let reply = batch(&cluster, 1, actions, 3).await;
        let [first, taken, second, absent, ended, last, held] = &reply.value[..] else {
            panic!("{reply:?}")
        };
        assert!(matches!(first, Outcome::Granted { .. }), "{first:?}");
        assert!(
            matches!(taken, Outcome::Rejected(Rejection::NameTaken { .. })),
            "a rejected command does not stop the batch: {taken:?}"
        );
        assert!(matches!(second, Outcome::Granted { .. }), "{second:?}");
        assert_eq!(*absent, Outcome::Rejected(Rejection::NotFound));
        assert_eq!(*ended, Outcome::Ended(DeleteOutcome::Now));
        assert!(matches!(last, Outcome::Granted { .. }), "{last:?}");
        assert!(matches!(held, Outcome::Held { .. }), "{held:?}");
        assert_eq!(reply.provenance.acks, Some((3, 3)));
        // Three acknowledgements mean that three nodes have the whole batch.
        assert!(cluster.all_say("y", Some("z")).await && cluster.all_say("x", None).await);

        let rejected = batch(&cluster, 1, vec![register("y", "other")], 3).await;
        assert_eq!(
            rejected.provenance.acks,
            Some((1, 3)),
            "nothing was done, so nothing was confirmed"
        );
        let alone = batch(&cluster, 1, Vec::new(), 1).await;
        assert_eq!((alone.value.len(), alone.provenance.acks), (0, None));
    });
}

#[test]
fn a8_a_write_with_too_few_acks_has_an_unknown_outcome() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 3).await;
        let token = granted(cluster.execute(1, register("old", "o"), 3).await.value).token;
        let create =
            Action::CreateLease { lease: Some(text("l")), ttl_ms: 600_000, credential: None };
        cluster.execute(1, create, 3).await;
        cluster.partition(&[1, 2]);
        cluster
            .wait("server 3 is marked as down", |cluster| async { cluster.all_down(1, &[3]) })
            .await;

        // A retry finds its write done, and must not take that for success.
        let registry = &cluster.nodes[&1].gossip.registry;
        let unknown = Some(CommandFailure::Unknown(FailureReason::NoQuorum));
        let revoke = Action::RevokeLease { lease: text("l"), by: None };
        let deletes = [unregister("old", Some(token)), unregister("x", None), revoke];
        for write in [register("x", "o"), join("m", None)].into_iter().chain(deletes) {
            let call = || CommandOptions { acks: 3, ..CommandOptions::new(soon()) };
            assert_eq!(registry.execute(write.clone(), &call()).await.err(), unknown);
            assert_eq!(registry.execute(write.clone(), &call()).await.err(), unknown);
            assert_eq!(registry.batch(vec![write.clone()], &call()).await.err(), unknown);
            assert_eq!(registry.batch(Vec::new(), &call()).await.err(), unknown);
            assert_eq!(cluster.execute(1, write, 2).await.provenance.acks, Some((2, 2)));
        }
    });
}

#[test]
fn a9_a_grant_from_another_node_is_updated_and_deleted_without_forwarding() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let theirs = granted(cluster.register(1, "x", "o").await);
        cluster
            .wait("node 2 sees it", |cluster| async { cluster.owner(2, "x").await.is_some() })
            .await;
        cluster.partition(&[1]);
        // This succeeds without forwarding, because the other node is unreachable.
        let changed = cluster.execute(
            2,
            Action::Register {
                name: "x".parse().unwrap(),
                owner: "o".parse().unwrap(),
                meta: "{\"at\":2}".parse().unwrap(),
                lease: None,
                condition: Condition::Token(theirs.token),
            },
            1,
        );
        let Outcome::Held { entry } = changed.await.value else {
            panic!("the same owner holds it")
        };
        assert_eq!(
            (entry.meta.as_str(), entry.token),
            ("{\"at\":2}", theirs.token),
            "a reply shows the caller's own write"
        );
        let ended = cluster.execute(2, unregister("x", Some(theirs.token)), 1).await;
        assert_eq!(ended.value, Outcome::Ended(DeleteOutcome::Now));
        assert_eq!(cluster.owner(2, "x").await, None);
        cluster.heal();
        cluster.wait("it has ended everywhere", |cluster| cluster.all_say("x", None)).await;
    });
}

/// Returns a cluster with a round trip of 70 ms, whose nodes have been in contact for a while.
async fn distant_cluster(env: Env) -> Cluster {
    let cluster = Cluster::start_in(env, 3).await;
    let delay = InjectedFault { delay: Duration::from_millis(35), ..InjectedFault::default() };
    for node in cluster.nodes.values() {
        node.transport.faults().set((1..=3).map(|peer| ((peer, Direction::Outgoing), delay)));
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster
}

#[test]
fn a8_each_kind_of_delete_waits_until_the_requested_nodes_have_it() {
    simulated(async |_, test| {
        let cluster = distant_cluster(env_of(&test)).await;
        let assert_deleted_everywhere = async |delete: Action| {
            let reply = cluster.execute(1, delete.clone(), 3).await;
            assert_eq!(reply.provenance.acks, Some((3, 3)), "{delete:?}");
            for node in cluster.nodes.values() {
                let status = node.gossip.status();
                assert_eq!((status.names, status.members), (0, 0), "{delete:?}");
            }
        };

        let lease: LeaseId = text("session");
        cluster.execute(2, create_lease(&lease, 60_000), 3).await;
        for (create, delete) in [
            (register("x", "o"), unregister("x", None)),
            (join("m", None), Action::Leave { group: text("g"), member: text("m"), token: None }),
            (join("m", Some(&lease)), Action::RevokeLease { lease: lease.clone(), by: None }),
        ] {
            cluster.execute(2, create, 3).await;
            assert_deleted_everywhere(delete).await;
        }

        // This grant has not reached node 1 yet.
        let token = granted(cluster.register(2, "y", "o").await).token;
        assert_deleted_everywhere(unregister("y", Some(token))).await;
    });
}

#[test]
fn a16_a_contested_name_is_granted_once_and_other_grants_admit_that_nobody_was_asked() {
    simulated(async |_, test| {
        let cluster = distant_cluster(env_of(&test)).await;
        for name in (0..12).map(|at| format!("job-{at}")) {
            let ask = |node| cluster.execute(node, register(&name, &format!("o{node}")), 1);
            let replies = <[_; 3]>::from(tokio::join!(ask(1), ask(2), ask(3)));
            let reserved = replies.iter().filter_map(|reply| reply.provenance.is_reserved);
            assert_eq!(reserved.collect::<Vec<_>>(), [true], "{replies:?}");
        }

        let began = Instant::now();
        let skipping = CommandOptions { reserves: false, ..CommandOptions::new(soon()) };
        let registry = &cluster.nodes[&1].gossip.registry;
        for at in 0..6 {
            let takeover = register(&format!("b{at}"), "o").with_condition(Condition::Takeover);
            let replies = [
                registry
                    .execute(register(&format!("a{at}"), "o"), &skipping)
                    .await
                    .unwrap()
                    .provenance,
                cluster.execute(1, takeover, 1).await.provenance,
                batch(&cluster, 1, vec![register(&format!("c{at}"), "o")], 1).await.provenance,
                cluster.execute(1, join(&format!("m{at}"), None), 1).await.provenance,
            ];
            let expected = [Some(false), Some(false), Some(false), None];
            assert_eq!(replies.map(|provenance| provenance.is_reserved), expected);
        }
        assert!(began.elapsed() < Duration::from_millis(35), "these commands stay local");
    });
}

#[test]
fn a17_a_delete_finds_an_entry_that_is_still_on_its_way() {
    simulated(async |_, test| {
        let cluster = distant_cluster(env_of(&test)).await;
        for in_batch in [false, true] {
            let lease: LeaseId = text("session");
            let leave = Action::Leave { group: text("g"), member: text("m"), token: None };
            let revoke = Action::RevokeLease { lease: lease.clone(), by: None };
            let mut pairs =
                vec![(join("m", None), leave), (register("x", "o"), unregister("x", None))];
            pairs.extend((!in_batch).then_some((create_lease(&lease, 60_000), revoke)));
            for (create, delete) in pairs {
                cluster.execute(1, create, 1).await;
                let outcome = match in_batch {
                    true => batch(&cluster, 2, vec![delete.clone()], 1).await.value.remove(0),
                    false => cluster.execute(2, delete.clone(), 1).await.value,
                };
                assert_eq!(outcome, Outcome::Ended(DeleteOutcome::Now), "{delete:?}");
                cluster.wait("the nodes agree", |cluster| async { cluster.agree() }).await;
            }
        }

        // A silent peer delays the response only by three round trips and 300 ms.
        cluster.partition(&[3]);
        let began = Instant::now();
        let outcome = cluster.execute(2, unregister("x", None), 1).await.value;
        assert_eq!(outcome, Outcome::Rejected(Rejection::NotFound));
        assert!(began.elapsed() < Duration::from_millis(550), "{:?}", began.elapsed());
    });
}

#[test]
fn a17_an_entry_that_is_created_again_outlives_the_delete_that_is_still_on_its_way() {
    simulated(async |_, test| {
        let cluster = distant_cluster(env_of(&test)).await;
        let write = |name: &str, meta| Action::register(text(name), text("o"), text(meta), None);

        // Unless node 2 has the first grant, it asks an arbiter, and the grant arrives meanwhile.
        for (acks, in_batch) in [(3, false), (3, true), (1, false)] {
            for name in (0..6).map(|at| format!("job-{acks}-{in_batch}-{at}")) {
                let registry = &cluster.nodes[&1].gossip.registry;
                let options =
                    CommandOptions { acks, reserves: false, ..CommandOptions::new(soon()) };
                let first = registry.execute(write(&name, "{}"), &options).await.unwrap();
                cluster.execute(1, unregister(&name, Some(granted(first.value).token)), 1).await;

                let again = write(&name, r#"{"at":2}"#);
                let outcome = match in_batch {
                    true => batch(&cluster, 2, vec![again], 1).await.value.remove(0),
                    false => cluster.execute(2, again, 1).await.value,
                };
                assert!(matches!(outcome, Outcome::Granted { .. }), "{name}: {outcome:?}");

                tokio::time::sleep(Duration::from_millis(500)).await;
                assert!(cluster.all_say(&name, Some("o")).await, "{name}");
            }
        }
    });
}

#[test]
fn a11_a_read_of_a_revision_that_has_not_arrived_fails_with_the_current_one() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        cluster.partition(&[1]);
        let ahead = cluster.execute(1, register("x", "o"), 1).await.revision;
        let call = |revision: Revision, timeout| QueryOptions {
            min_revision: Some(revision.into()),
            ..QueryOptions::new(Instant::now() + timeout, Consistency::Local)
        };
        let registry = &cluster.nodes[&2].gossip.registry;
        let behind =
            registry.query(whereis("x"), &call(ahead.clone(), Duration::from_millis(100))).await;
        let Err(QueryFailure(FailureReason::Behind { applied })) = behind else {
            panic!("{behind:?}")
        };
        assert_ne!(applied, ahead);
        let reached =
            registry.query(whereis("x"), &call(applied, Duration::from_secs(20))).await.unwrap();
        assert_eq!(
            reached.value,
            QueryResult::Rejected(Rejection::NotFound),
            "the node can serve the revision that it reported"
        );
        cluster.heal();
        let come =
            registry.query(whereis("x"), &call(ahead, Duration::from_secs(20))).await.unwrap();
        assert!(matches!(come.value, QueryResult::Entry(_)), "after the heal it comes: {come:?}");
    });
}

#[test]
fn a11_a_read_accepts_a_watch_position_only_at_the_process_that_issued_it() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let watch = WatchRequest { filter: Filter::default(), from: WatchFrom::Now, initial: true };
        cluster.execute(1, register("x", "o"), 2).await;
        let mut reader = cluster.nodes[&2].gossip.registry.watch(watch, soon()).await.unwrap();
        let position = loop {
            let message = reader.next().await.unwrap();
            if message.event == WatchEvent::Synced {
                break message.position.unwrap();
            }
        };
        let call = QueryOptions {
            min_revision: Some(position),
            ..QueryOptions::new(soon(), Consistency::Local)
        };
        let read =
            async |node| cluster.nodes[&node].gossip.registry.query(whereis("x"), &call).await;
        assert!(matches!(read(2).await.unwrap().value, QueryResult::Entry(_)));
        assert!(matches!(read(1).await, Err(QueryFailure(FailureReason::Behind { .. }))));
    });
}

/// Returns a query of each kind, about a name `x`, a member `m` of `g`, and a lease.
fn every_query(lease: &LeaseId) -> Vec<(&'static str, Query)> {
    let page = Page::default;
    variants!(Query {
        Whereis => whereis("x"),
        Names => Query::Names { page: page() },
        Membership => Query::Membership { group: text("g"), member: text("m"), token: None },
        Members => Query::Members { group: text("g"), page: page(), node: None },
        Groups => Query::Groups { page: page() },
        Lease => Query::Lease { lease: lease.clone(), page: page() },
        Leases => Query::Leases { page: page(), of: None },
    })
}

/// Writes and deletes at node 1, and checks that a read from all nodes at node 2 sees each change
/// immediately.
async fn reads_of_all_nodes_have_the_last_write(cluster: &Cluster) {
    let lease = text("l");
    let finds = async |query: &Query| {
        let all = Consistency::Quorum(cluster.nodes.len());
        match cluster.query(&cluster.nodes[&2], query.clone(), all).await.unwrap().value {
            QueryResult::Entry(_) | QueryResult::Lease(_) => true,
            QueryResult::Entries { entries, .. } => !entries.is_empty(),
            QueryResult::Groups { groups, .. } => !groups.is_empty(),
            QueryResult::Leases { leases, .. } => !leases.is_empty(),
            QueryResult::Rejected(_) => false,
        }
    };
    for (kind, query) in every_query(&lease) {
        let name = Action::register(text("x"), text("o"), Meta::empty(), Some(lease.clone()));
        let begin = vec![create_lease(&lease, 600_000), name, join("m", Some(&lease))];
        let end = vec![Action::RevokeLease { lease: lease.clone(), by: None }];
        for (actions, is_there) in [(begin, true), (end, false)] {
            // Only one push is in flight at a time, so the read's response overtakes the second
            // push.
            cluster.execute(1, register("first", "o"), 1).await;
            batch(cluster, 1, [vec![unregister("first", None)], actions].concat(), 1).await;
            assert_eq!(finds(&query).await, is_there, "{kind}");
        }
    }
}

#[test]
fn a8_a_quorum_read_of_any_kind_has_the_last_write() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let late = InjectedFault { delay: Duration::from_millis(50), ..InjectedFault::default() };
        cluster.nodes[&1].transport.faults().set([((2, Direction::Outgoing), late)]);
        reads_of_all_nodes_have_the_last_write(&cluster).await;
    });
}

/// The first read request is lost, because node 2 has not noticed the partition yet.
#[test]
fn a8_a_quorum_read_finds_its_way_across_a_bridge() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 3).await;
        cluster.block_link(1, 2);
        reads_of_all_nodes_have_the_last_write(&cluster).await;
    });
}

#[test]
fn a_revision_that_was_never_issued_differs_from_one_that_has_not_arrived() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let entry = granted(cluster.register(1, "x", "o").await);
        let issued = cluster.execute(1, register("y", "o"), 1).await.revision;
        let registry = &cluster.nodes[&2].gossip.registry;
        for revision in [entry.revision, issued, Revision::Ap("1.2.3.4".into())] {
            assert!(registry.may_have_issued(&revision), "{revision}");
        }
        // The last one belongs to the other mode.
        for text in ["abc", "a.b", "1109"] {
            assert!(!registry.may_have_issued(&Revision::Ap(text.into())), "{text}");
        }
    });
}

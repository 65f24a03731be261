//! Watches on complete nodes (protocol A10): starting, resuming, unsure events and overflow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{
    Action, Change, Condition, Consistency, EndReason, Entry, Filter, Holder, LeaseId, Outcome,
    Position, QueryResult, Rejection, Revision, WatchEvent, WatchFrom, WatchMessage, WatchRequest,
};
use quorate_server::internals::clusters::gossip::{
    Cluster, WATCH_HISTORY, create_lease, granted, join, names, soon, unregister,
};
use quorate_server::internals::clusters::register;
use quorate_server::internals::injected_bugs::BuggyRegistry;
use quorate_server::internals::{CommandOptions, Registry, WatchFailure, WatchStream};
use test_kit::text;
use test_kit::view::{View, kind};
use tokio::time::Instant;

use crate::machines::Process;
use crate::scenarios::{env_of, raft, simulated};

type Reader = Box<dyn WatchStream>;

async fn watch(cluster: &Cluster, node: u64, from: WatchFrom) -> Result<Reader, WatchFailure> {
    let watch = WatchRequest { filter: Filter::default(), from, initial: false };
    cluster.nodes[&node].gossip.registry.watch(watch, Instant::now() + Duration::from_secs(5)).await
}

async fn next(reader: &mut Reader) -> WatchMessage {
    let next = tokio::time::timeout(Duration::from_secs(20), reader.next());
    next.await.expect("a message arrives").expect("the watch stays open")
}

/// Reads up to the registration of this name. Returns the changes, and the last position.
async fn changes_until(reader: &mut Reader, last: &str) -> (Vec<Change>, Position) {
    let mut changes = Vec::new();
    loop {
        let message = next(reader).await;
        assert_ne!(message.event, WatchEvent::Resync);
        let WatchEvent::Change(event) = message.event else { continue };
        changes.extend(Arc::unwrap_or_clone(event).changes);
        if matches!(
            changes.last(),
            Some(Change::Registered { entry, .. }) if name_of(entry) == last
        ) {
            return (changes, message.position.unwrap());
        }
    }
}

fn name_of(entry: &Entry) -> &str {
    match &entry.holder {
        Holder::Owner(name, _) => name.as_str(),
        Holder::Member(..) => "",
    }
}

async fn position(reader: &mut Reader) -> Position {
    loop {
        if let Some(position) = next(reader).await.position {
            return position;
        }
    }
}

#[test]
fn a_watch_sends_the_current_state_and_then_the_changes() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        for at in 0..1_200 {
            granted(cluster.register(1, &format!("jobs/{at:04}"), "o").await);
        }
        granted(cluster.register(1, "other", "o").await);
        let filter = Filter { name_prefixes: vec!["jobs/".into()], ..Filter::default() };
        let watch = WatchRequest { filter, from: WatchFrom::Now, initial: true };
        let mut reader = cluster.nodes[&1].gossip.registry.watch(watch, soon()).await.unwrap();
        let mut names = BTreeSet::new();
        let synced = loop {
            let message = next(&mut reader).await;
            match message.event {
                WatchEvent::State(entries) => {
                    if names.is_empty() {
                        // A page is read only when the watcher takes it. It is not buffered.
                        cluster.execute(1, unregister("jobs/1199", None), 1).await;
                    }
                    names.extend(entries.iter().map(|entry| format!("{:?}", entry.holder)));
                }
                WatchEvent::Synced => break message.position,
                WatchEvent::Sure | WatchEvent::Unsure => {}
                other => panic!("{other:?}"),
            }
        };
        assert!(synced.is_some());
        assert_eq!(names.len(), 1_199, "only matching entries are sent");
        // Later changes are sent in order, and nothing else.
        granted(cluster.register(1, "another", "o").await);
        cluster.execute(1, unregister("jobs/0007", None), 1).await;
        granted(cluster.register(1, "jobs/new", "o").await);
        let (changes, _) = changes_until(&mut reader, "jobs/new").await;
        assert_eq!(changes.iter().map(kind).collect::<Vec<_>>(), ["ended given", "registered"]);
    });
}

/// Runs commands of every kind, and returns descriptions of their changes, one list per event.
async fn events_of_commands(registry: &dyn Registry) -> Vec<Vec<String>> {
    let request = WatchRequest { filter: Filter::default(), from: WatchFrom::Now, initial: false };
    let mut reader = registry.watch(request, soon()).await.unwrap();
    let [first, second, short]: [LeaseId; 3] = ["first", "second", "short"].map(text);
    let name = |owner, meta, lease: &LeaseId| {
        Action::register(text("x"), text(owner), text(meta), Some(lease.clone()))
    };
    let call = CommandOptions::new(soon());
    let execute = async |action| registry.execute(action, &call).await.unwrap().value;
    execute(create_lease(&first, 60_000)).await;
    execute(create_lease(&second, 60_000)).await;
    let token = granted(execute(name("a", "{}", &first)).await).token;
    let actions = [
        name("a", "{}", &first),
        name("a", r#"{"v":2}"#, &first),
        name("b", "{}", &second),
        name("a", "{}", &second).with_condition(Condition::Token(token)),
        name("b", "{}", &first).with_condition(Condition::Takeover),
        unregister("x", None),
        join("m", None),
        join("m", None),
        Action::Join { group: text("g"), member: text("m"), meta: text(r#"{"v":2}"#), lease: None },
        join("m", Some(&first)),
        Action::Leave { group: text("g"), member: text("m"), token: None },
        name("c", "{}", &second),
        join("m", Some(&second)),
        Action::RevokeLease { lease: second.clone(), by: None },
        create_lease(&short, 3_000),
        name("d", "{}", &short),
        join("m", Some(&short)),
    ];
    for action in actions {
        execute(action).await;
    }
    let mut view = View::default();
    let mut events = Vec::<Vec<String>>::new();
    while !events.last().is_some_and(|last| last.iter().any(|kind| kind == "left lease_expired")) {
        let WatchEvent::Change(event) = next(&mut reader).await.event else { continue };
        event.changes.iter().for_each(|change| view.apply(change).unwrap());
        events
            .extend((!event.changes.is_empty()).then(|| event.changes.iter().map(kind).collect()));
    }
    events
}

#[test]
fn a10_the_same_commands_make_the_same_events_in_both_modes() {
    simulated(async |_, test| {
        let ap = Cluster::start_in(env_of(&test), 1).await;
        let cp = raft::start(&test, 1).await;
        let leader = &cp.nodes[&cp.leader().await];
        let (of_ap, of_cp) = tokio::join!(
            events_of_commands(&*ap.nodes[&1].gossip.registry),
            events_of_commands(&*leader.registry)
        );
        assert_eq!(of_ap, of_cp);
        assert_eq!(of_ap.len(), 15, "{of_ap:?}");
    });
}

/// Returns the names that a watcher receives when it misses five, and resumes at the same process.
async fn resumed(
    test: &Process,
    bugs: InjectedBugs,
    from: fn(Position) -> WatchFrom,
) -> Vec<String> {
    let cluster = Cluster::start_in(env_of(test), 2).await;
    let mut reader = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
    granted(cluster.register(1, "first", "o").await);
    let (_, after_first) = changes_until(&mut reader, "first").await;
    drop(reader);
    for at in 0..5 {
        cluster.execute(1 + at % 2, register(&at.to_string(), "o"), 2).await;
    }
    let request =
        WatchRequest { filter: Filter::default(), from: from(after_first), initial: false };
    let registry = BuggyRegistry::ap(cluster.nodes[&1].gossip.registry.clone(), bugs);
    let mut reader = registry.watch(request, soon()).await.unwrap();
    granted(cluster.register(2, "last", "o").await);
    let (changes, _) = changes_until(&mut reader, "last").await;
    changes.iter().map(|change| name_of(change.entry().unwrap()).to_owned()).collect()
}

#[test]
fn a10_a_watch_resumes_at_its_process_with_exactly_what_it_has_missed() {
    simulated(async |_, test| {
        for from in [WatchFrom::Resume, WatchFrom::After] {
            assert_eq!(
                resumed(&test, InjectedBugs::default(), from).await,
                ["0", "1", "2", "3", "4", "last"]
            );
        }
    });
}

#[test]
fn a_watch_that_drops_events_on_resume_is_detected() {
    simulated(async |_, test| {
        assert_eq!(
            resumed(&test, InjectedBug::DropOnResume.into(), WatchFrom::Resume).await,
            ["last"]
        );
    });
}

/// Checks that `after=` is rejected, and that a resumed watch sends `resync` and then continues.
async fn cannot_resume(cluster: &Cluster, node: u64, from: &Position, name: &str) {
    let rejected = watch(cluster, node, WatchFrom::After(from.clone())).await;
    assert!(matches!(rejected, Err(WatchFailure::Compacted { .. })), "{name}");
    let mut reader = watch(cluster, node, WatchFrom::Resume(from.clone())).await.unwrap();
    let first = next(&mut reader).await;
    assert_eq!(first.event, WatchEvent::Resync, "{name}");
    assert!(
        matches!(next(&mut reader).await.event, WatchEvent::Sure | WatchEvent::Unsure),
        "{name}"
    );
    cluster.execute(node, register(name, "o"), 2).await;
    for mut reader in
        [reader, watch(cluster, node, WatchFrom::After(first.position.unwrap())).await.unwrap()]
    {
        assert_eq!(changes_until(&mut reader, name).await.0.len(), 1, "{name}");
    }
}

#[test]
fn a10_a_position_of_another_process_or_beyond_the_history_gets_a_resync() {
    simulated(async |_, test| {
        let mut cluster = Cluster::start_in(env_of(&test), 2).await;
        let of_one = position(&mut watch(&cluster, 1, WatchFrom::Now).await.unwrap()).await;
        let of_two = position(&mut watch(&cluster, 2, WatchFrom::Now).await.unwrap()).await;
        cannot_resume(&cluster, 2, &of_one, "another-node").await;
        let response = cluster.execute(1, register("x", "o"), 2).await.revision;
        cannot_resume(&cluster, 2, &response.into(), "an-answer-of-another-node").await;
        for nonsense in ["nonsense", "1.2.3.4", &format!("{of_one}ffff")] {
            cannot_resume(&cluster, 1, &Revision::Ap(nonsense.into()).into(), nonsense).await;
        }
        cluster.kill(2);
        cluster.restart(2).await;
        cluster.wait("it has caught up", |cluster| async { cluster.agree() }).await;
        cluster
            .wait("it serves", |cluster| async {
                cluster.nodes[&2].gossip.registry.ready(soon()).await.is_ok()
            })
            .await;
        cannot_resume(&cluster, 2, &of_two, "a-new-process").await;
        for at in 0..WATCH_HISTORY {
            granted(cluster.register(1, &format!("n{at}"), "o").await);
        }
        cannot_resume(&cluster, 1, &of_one, "too-old").await;
    });
}

#[test]
fn a10_a_watch_continues_from_the_revision_of_a_list_response() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let list = async || {
            let reply =
                cluster.query(&cluster.nodes[&1], names(), Consistency::Local).await.unwrap();
            let QueryResult::Entries { entries, next: None } = reply.value else {
                panic!("{reply:?}")
            };
            (View::from_iter(entries), WatchFrom::After(reply.revision.into()))
        };
        // A node records no events before its first watch, and must not silently skip that gap.
        let (_, unwatched) = list().await;
        cluster.execute(2, register("old", "o"), 2).await;
        assert!(matches!(watch(&cluster, 1, unwatched).await, Err(WatchFailure::Compacted { .. })));
        cluster.execute(2, register("listed", "o"), 2).await;
        let (mut view, from) = list().await;
        cluster.execute(2, unregister("old", None), 2).await;
        cluster.execute(1, register("between", "o"), 2).await;
        let mut reader = watch(&cluster, 1, from).await.unwrap();
        granted(cluster.register(2, "last", "o").await);
        changes_until(&mut reader, "last")
            .await
            .0
            .iter()
            .for_each(|change| view.apply(change).unwrap());
        assert_eq!(view, list().await.0);
    });
}

#[test]
fn a10_a_candidate_waits_for_a_name_by_the_revision_of_its_holder() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        cluster.execute(1, register("leader", "a"), 2).await;
        let Outcome::Rejected(Rejection::NameTaken { current }) =
            cluster.register(2, "leader", "b").await
        else {
            panic!()
        };
        let wait = async |node| {
            let filter = Filter { names: vec![text("leader")], ..Filter::default() };
            let from = WatchFrom::After(current.revision.clone().into());
            cluster.nodes[&node]
                .gossip
                .registry
                .watch(WatchRequest { filter, from, initial: false }, soon())
                .await
        };
        let readers = [wait(1).await.unwrap(), wait(2).await.unwrap()];
        cluster.execute(1, unregister("leader", None), 2).await;
        assert!(
            matches!(wait(2).await, Err(WatchFailure::Compacted { .. })),
            "it would wait for a name that is free"
        );
        cluster.execute(2, register("leader", "b"), 2).await;
        assert!(
            matches!(wait(2).await, Err(WatchFailure::Compacted { .. })),
            "it would miss the new holder"
        );
        for mut reader in readers {
            let (changes, _) = changes_until(&mut reader, "leader").await;
            assert_eq!(changes.iter().map(kind).collect::<Vec<_>>(), ["ended given", "registered"]);
        }
    });
}

/// Reads until a member leaves, and returns the last `Sure` or `Unsure` event before that.
async fn certainty_at_leave(reader: &mut Reader) -> Option<WatchEvent> {
    let mut certainty = None;
    loop {
        match next(reader).await.event {
            said @ (WatchEvent::Sure | WatchEvent::Unsure) => certainty = Some(said),
            WatchEvent::Change(event)
                if matches!(event.changes.last(), Some(Change::Left { .. })) =>
            {
                return certainty;
            }
            _ => {}
        }
    }
}

async fn until_sure(reader: &mut Reader) {
    let sure = async { while next(reader).await.event != WatchEvent::Sure {} };
    tokio::time::timeout(Duration::from_secs(30), sure).await.expect("the watcher is notified");
}

#[test]
fn a15_even_a_slow_watcher_gets_unsure_before_a_removal_caused_by_a_partition() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let mut quick = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
        assert_eq!(next(&mut quick).await.event, WatchEvent::Unsure, "the cluster is new");
        until_sure(&mut quick).await;
        let mut slow = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
        until_sure(&mut slow).await;
        let before = position(&mut slow).await;

        let lease = text("l");
        let call = CommandOptions { acks: 2, ..CommandOptions::new(soon()) };
        let actions = vec![create_lease(&lease, 3_000), join("m", Some(&lease))];
        cluster.nodes[&2].gossip.registry.batch(actions, &call).await.unwrap();
        cluster.partition(&[1]);
        assert_eq!(certainty_at_leave(&mut quick).await, Some(WatchEvent::Unsure));
        assert_eq!(cluster.nodes[&1].gossip.status().members, 0);

        cluster.heal();
        until_sure(&mut quick).await;
        for mut late in [slow, watch(&cluster, 1, WatchFrom::Resume(before)).await.unwrap()] {
            assert_eq!(certainty_at_leave(&mut late).await, Some(WatchEvent::Unsure));
            until_sure(&mut late).await;
        }
    });
}

#[test]
fn a_slow_reader_is_disconnected_and_blocks_nothing() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let mut slow = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
        let mut quick = watch(&cluster, 2, WatchFrom::Now).await.unwrap();
        let count = 3 * WATCH_HISTORY;
        for at in 0..count {
            granted(cluster.register(1, &format!("n{at}"), "o").await);
            if at % 50 == 49 {
                changes_until(&mut quick, &format!("n{at}")).await;
            }
        }
        let mut overflows = 0;
        while let Some(message) =
            tokio::time::timeout(Duration::from_secs(20), slow.next()).await.unwrap()
        {
            overflows += usize::from(matches!(message.event, WatchEvent::Overflow));
        }
        assert_eq!(overflows, 1, "it is reported once, and that is the end");
    });
}

#[test]
fn m4_a_watcher_gets_no_more_of_a_state_whose_changes_were_dropped() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 1).await;
        let request =
            WatchRequest { filter: Filter::default(), from: WatchFrom::Now, initial: true };
        let mut queued = cluster.nodes[&1].gossip.registry.watch(request, soon()).await.unwrap();
        assert!(matches!(next(&mut queued).await.event, WatchEvent::Sure | WatchEvent::Unsure));
        for at in 0..2 * WATCH_HISTORY {
            granted(cluster.register(1, &format!("n{at}"), "o").await);
        }
        assert!(next(&mut queued).await.event == WatchEvent::Overflow, "a page was wasted");
        assert!(queued.next().await.is_none());
    });
}

#[test]
fn m4_a_watcher_that_the_writer_outruns_gets_a_resync_and_then_the_new_changes() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let mut reader = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
        granted(cluster.register(1, "first", "o").await);
        changes_until(&mut reader, "first").await;
        for at in 0..2 * WATCH_HISTORY {
            granted(cluster.register(1, &format!("n{at}"), "o").await);
        }

        let resync = next(&mut reader).await;
        assert_eq!(resync.event, WatchEvent::Resync);
        granted(cluster.register(1, "last", "o").await);
        let resumed =
            watch(&cluster, 1, WatchFrom::Resume(resync.position.unwrap())).await.unwrap();
        for mut reader in [reader, resumed] {
            assert_eq!(changes_until(&mut reader, "last").await.0.len(), 1);
        }
    });
}

#[test]
fn a_stopped_node_ends_its_watches() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let mut reader = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
        position(&mut reader).await;
        // The watch sends another position even though nothing has changed.
        position(&mut reader).await;
        cluster.nodes[&1].gossip.stop().await;
        let rest = async { while reader.next().await.is_some() {} };
        tokio::time::timeout(Duration::from_secs(20), rest).await.unwrap();
    });
}

#[test]
fn a6_the_loser_of_a_conflict_is_reported_to_watchers() {
    simulated(async |_, test| {
        let cluster = Cluster::start_in(env_of(&test), 2).await;
        let mut reader = watch(&cluster, 2, WatchFrom::Now).await.unwrap();
        cluster.partition(&[1]);
        let winner = granted(cluster.register(1, "x", "first").await);
        tokio::time::sleep(Duration::from_millis(20)).await;
        let loser = granted(cluster.register(2, "x", "second").await);
        cluster
            .wait("given up", |cluster| async {
                cluster.all_down(1, &[2]) && cluster.all_down(2, &[1])
            })
            .await;
        cluster.heal();
        let mut changes = Vec::new();
        while changes.len() < 4 {
            let WatchEvent::Change(event) = next(&mut reader).await.event else { continue };
            changes.extend(Arc::unwrap_or_clone(event).changes);
        }
        let expected = [
            Change::Registered { entry: loser.clone(), previous: None },
            Change::Ended {
                entry: loser,
                reason: EndReason::Conflict { winner: winner.token },
                cause: None,
            },
            Change::Registered { entry: winner, previous: None },
            Change::Conflict {
                record: cluster.nodes[&2].gossip.conflicts(None, 10).unwrap().remove(0),
            },
        ];
        assert_eq!(changes, expected);
    });
}

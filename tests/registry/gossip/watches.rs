//! Watches of whole nodes over real links: starting, resuming at another node, and overflow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_api::{Change, EndReason, Filter, Position, Revision, WatchEvent, WatchFrom, WatchMessage, WatchRequest};
use quorate_server::internals::gossip::GossipFlaws;
use quorate_server::internals::{Registry, WatchFailure, WatchStream};

use super::nodes::{Cluster, WATCH_HISTORY, granted, register, soon, unregister};

type Reader = Box<dyn WatchStream>;

async fn watch(cluster: &Cluster, node: u64, from: WatchFrom) -> Result<Reader, WatchFailure> {
    let watch = WatchRequest { filter: Filter::default(), from, initial: false };
    cluster.nodes[&node].gossip.registry.watch(watch, Instant::now() + Duration::from_secs(5)).await
}

async fn next(reader: &mut Reader) -> WatchMessage {
    let next = tokio::time::timeout(Duration::from_secs(20), reader.next());
    next.await.expect("a message arrives").expect("the watch goes on")
}

/// Reads up to and including this owner. Returns the owners as `owner@name` in order of arrival,
/// and the last position.
async fn owners_until(reader: &mut Reader, last: &str) -> (Vec<String>, Option<Position>) {
    let (mut owners, mut position) = (Vec::new(), None);
    loop {
        let message = next(reader).await;
        position = message.position.or(position);
        let WatchEvent::Change(event) = message.event else { continue };
        for change in Arc::unwrap_or_clone(event).changes {
            if let Change::Registered { entry, .. } = change {
                owners.push(format!("{:?}", entry.holder));
            }
        }
        if owners.last().is_some_and(|owner| owner.contains(last)) {
            return (owners, position);
        }
    }
}

async fn position(reader: &mut Reader) -> Position {
    loop {
        if let Some(position) = next(reader).await.position {
            return position;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_sends_the_current_state_and_then_the_changes() {
    let cluster = Cluster::start(2, GossipFlaws::default()).await;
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
            other => panic!("{other:?}"),
        }
    };
    assert!(synced.is_some());
    assert_eq!(names.len(), 1_199, "what is not wanted is not sent");
    // Later changes are sent in order, and nothing else.
    granted(cluster.register(1, "another", "o").await);
    cluster.execute(1, unregister("jobs/0007", None), 1).await;
    granted(cluster.register(1, "jobs/new", "o").await);
    let mut kinds = Vec::new();
    while kinds.len() < 2 {
        if let WatchEvent::Change(event) = next(&mut reader).await.event {
            kinds.extend(Arc::unwrap_or_clone(event).changes.into_iter().map(|change| match change {
                Change::Ended { reason: EndReason::Given, current: None, .. } => "ended",
                Change::Registered { previous: None, current: Some(_), .. } => "registered",
                other => panic!("{other:?}"),
            }));
        }
    }
    assert_eq!(kinds, ["ended", "registered"]);
}

/// Returns how many of ten names, registered in between, a watcher receives after it resumes at
/// another node.
async fn resumed(flaws: GossipFlaws) -> usize {
    let cluster = Cluster::start(3, flaws).await;
    let mut reader = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
    let begun = position(&mut reader).await;
    granted(cluster.register(1, "first", "o").await);
    owners_until(&mut reader, "first").await;
    // A position follows the events without being requested.
    let after_first = position(&mut reader).await;
    assert_ne!(begun, after_first);
    drop(reader);
    for at in 0..10 {
        cluster.execute(1 + at % 3, register(&format!("missed-{at}"), "o"), 3).await;
    }
    let mut reader = watch(&cluster, 2, WatchFrom::Resume(after_first)).await.unwrap();
    granted(cluster.register(2, "last", "o").await);
    let (owners, _) = owners_until(&mut reader, "last").await;
    assert!(!owners.iter().any(|owner| owner.contains("first")), "that was sent before: {owners:?}");
    owners.iter().filter(|owner| owner.contains("missed")).collect::<BTreeSet<_>>().len()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_at_another_node_without_a_gap() {
    assert_eq!(resumed(GossipFlaws::default()).await, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_drops_on_resume_is_found_out() {
    assert!(resumed(GossipFlaws { drop_on_resume: true, ..GossipFlaws::default() }).await < 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_is_gone_is_refused_or_answered_by_a_resync() {
    let mut cluster = Cluster::start(2, GossipFlaws::default()).await;
    let mut reader = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
    let early = position(&mut reader).await;
    drop(reader);
    for at in 0..5 {
        cluster.execute(1, register(&format!("n{at}"), "o"), 2).await;
    }
    for nonsense in ["nonsense", "1.2.3.4", "local:1.2.3"] {
        let from = |revision: &str| Position::from(Revision::Ap(revision.into()));
        let refused = watch(&cluster, 1, WatchFrom::After(from(nonsense))).await;
        assert!(matches!(refused, Err(WatchFailure::Compacted { .. })), "{nonsense}");
        let mut reader = watch(&cluster, 1, WatchFrom::Resume(from(nonsense))).await.unwrap();
        let first = next(&mut reader).await;
        assert!(matches!(first, WatchMessage { event: WatchEvent::Resync, position: Some(_) }), "{first:?}");
    }
    // A process that has just started has its data from a peer's state. The operations were lost
    // with its previous run.
    cluster.kill(2);
    cluster.restart(2).await;
    cluster.wait("it serves", |cluster| async { cluster.nodes[&2].gossip.registry.ready(soon()).await.is_ok() }).await;
    let whole = watch(&cluster, 1, WatchFrom::After(early.clone())).await;
    assert!(whole.is_ok(), "node 1 has kept all of them");
    let mut reader = watch(&cluster, 2, WatchFrom::Resume(early)).await.unwrap();
    granted(cluster.register(2, "last", "o").await);
    loop {
        match next(&mut reader).await.event {
            // It got a state transfer, and reports that.
            WatchEvent::Resync => break,
            // Or it got the operations after all, and sends their events.
            WatchEvent::Change(event) if format!("{event:?}").contains("n4") => break,
            _ => {}
        }
    }
    owners_until(&mut reader, "last").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reports_a_position_that_it_can_never_reach() {
    let mut cluster = Cluster::start(2, GossipFlaws::default()).await;
    cluster.cut(&[&[1], &[2]]);
    let mut reader = watch(&cluster, 2, WatchFrom::Now).await.unwrap();
    granted(cluster.register(2, "lost", "with its node").await);
    owners_until(&mut reader, "lost").await;
    let ahead = position(&mut reader).await;
    cluster.kill(2);
    let soon = Instant::now() + Duration::from_millis(200);
    let after = WatchRequest { filter: Filter::default(), from: WatchFrom::After(ahead.clone()), initial: false };
    let refused = cluster.nodes[&1].gossip.registry.watch(after, soon).await;
    assert!(matches!(refused, Err(WatchFailure::Compacted { .. })));
    let mut reader = watch(&cluster, 1, WatchFrom::Resume(ahead)).await.unwrap();
    assert_eq!(next(&mut reader).await.event, WatchEvent::Resync, "and nothing before it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a10_a_watcher_whose_last_change_died_with_its_node_gets_a_resync() {
    let mut cluster = Cluster::start(2, GossipFlaws::default()).await;
    cluster.cut(&[&[1], &[2]]);
    let mut reader = watch(&cluster, 2, WatchFrom::Now).await.unwrap();
    granted(cluster.register(2, "lost", "with its node").await);
    let (_, last) = owners_until(&mut reader, "lost").await;
    cluster.kill(2);
    let mut reader = watch(&cluster, 1, WatchFrom::Resume(last.unwrap())).await.unwrap();
    assert_eq!(next(&mut reader).await.event, WatchEvent::Resync);
}

#[tokio::test(flavor = "multi_thread")]
async fn a10_a_watcher_whose_first_state_died_with_its_node_gets_a_resync() {
    let mut cluster = Cluster::start(2, GossipFlaws::default()).await;
    cluster.cut(&[&[1], &[2]]);
    let request = WatchRequest { filter: Filter::default(), from: WatchFrom::Now, initial: true };
    let mut reader = cluster.nodes[&2].gossip.registry.watch(request, soon()).await.unwrap();
    granted(cluster.register(2, "lost", "with its node").await);
    assert!(matches!(next(&mut reader).await.event, WatchEvent::State(entries) if entries.len() == 1));
    let synced = position(&mut reader).await;
    cluster.kill(2);
    let mut reader = watch(&cluster, 1, WatchFrom::Resume(synced)).await.unwrap();
    assert_eq!(next(&mut reader).await.event, WatchEvent::Resync);
}

#[tokio::test(flavor = "multi_thread")]
async fn a10_every_kind_of_position_is_accepted_as_after() {
    let cluster = Cluster::start(2, GossipFlaws::default()).await;
    let mut reader = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
    granted(cluster.register(1, "first", "o").await);
    granted(cluster.register(1, "second", "o").await);
    let between = owners_until(&mut reader, "first").await.1.unwrap();
    let registry = &cluster.nodes[&2].gossip.registry;
    assert!(
        registry.may_have_issued(&between.revision) && registry.may_have_issued(&Revision::Ap("local:1.2.3".into()))
    );
    owners_until(&mut watch(&cluster, 2, WatchFrom::After(between)).await.unwrap(), "second").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_is_disconnected_and_blocks_nothing() {
    let cluster = Cluster::start(2, GossipFlaws::default()).await;
    let mut slow = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
    let mut quick = watch(&cluster, 2, WatchFrom::Now).await.unwrap();
    let count = 3 * WATCH_HISTORY;
    for at in 0..count {
        granted(cluster.register(1, &format!("n{at}"), "o").await);
        if at % 50 == 49 {
            owners_until(&mut quick, &format!("\"n{at}\"")).await;
        }
    }
    let mut overflows = 0;
    while let Some(message) = tokio::time::timeout(Duration::from_secs(20), slow.next()).await.unwrap() {
        overflows += usize::from(matches!(message.event, WatchEvent::Overflow));
    }
    assert_eq!(overflows, 1, "it is reported once, and that is the end");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_node_ends_its_watches() {
    let cluster = Cluster::start(2, GossipFlaws::default()).await;
    let mut reader = watch(&cluster, 1, WatchFrom::Now).await.unwrap();
    position(&mut reader).await;
    let idle = next(&mut reader).await;
    assert_eq!(idle.event, WatchEvent::Progress { quorum: None }, "a position comes though nothing changes");
    cluster.nodes[&1].gossip.stop().await;
    let rest = async { while reader.next().await.is_some() {} };
    tokio::time::timeout(Duration::from_secs(20), rest).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a6_the_loser_of_a_conflict_is_reported_to_watchers() {
    let cluster = Cluster::start(2, GossipFlaws::default()).await;
    let mut reader = watch(&cluster, 2, WatchFrom::Now).await.unwrap();
    cluster.cut(&[&[1], &[2]]);
    let winner = granted(cluster.register(1, "x", "first").await);
    tokio::time::sleep(Duration::from_millis(20)).await;
    let loser = granted(cluster.register(2, "x", "second").await);
    cluster.wait("given up", |cluster| async { cluster.all_down(1, &[2]) && cluster.all_down(2, &[1]) }).await;
    cluster.heal();
    let (mut ended, mut records) = (false, Vec::new());
    while records.is_empty() || !ended {
        let WatchEvent::Change(event) = next(&mut reader).await.event else { continue };
        for change in Arc::unwrap_or_clone(event).changes {
            match change {
                Change::Ended { entry, reason, current } => {
                    assert_eq!(entry.token, loser.token);
                    assert_eq!(reason, EndReason::Conflict { winner: winner.token });
                    assert_eq!(current.map(|entry| entry.token), Some(winner.token));
                    ended = true;
                }
                Change::Conflict { record } => records.push(record),
                _ => {}
            }
        }
    }
    assert_eq!(records.len(), 1);
    assert_eq!((records[0].loser.token, records[0].winner.token), (loser.token, winner.token));
    assert_eq!(records, cluster.nodes[&2].gossip.conflicts(None, 10).unwrap());
}

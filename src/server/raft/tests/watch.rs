//! One watcher of `cp` with a history of its own: which messages it gets, in which order, and how
//! it learns that it has missed something.

use std::time::Duration;

use futures_util::FutureExt;
use quorate_api::{
    Change, ChangeSet, Entry, Filter, Holder, Meta, Position, Revision, Token, UnixMillis,
    WatchEvent, WatchMessage,
};
use quorate_table::Table;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::feed::Feed;
use crate::raft::election::status::LeaderStatus;
use crate::raft::requests::watch::{RaftWatch, WatchSource};
use crate::registry::{WatchFailure, WatchStream};

/// An arbitrary cluster id, which every position carries.
const CLUSTER: u32 = 7;
/// A period of progress messages that no test outlasts.
const LONG: Duration = Duration::from_secs(3600);

/// Returns the change set of a revision that registers this name.
fn event(revision: u64, name: &str) -> ChangeSet {
    let entry = Entry {
        holder: Holder::Owner(name.parse().unwrap(), "o".parse().unwrap()),
        meta: Meta::empty(),
        lease: None,
        token: Token::Cp(revision),
        revision: Revision::Cp(revision),
        node: 1,
        since: UnixMillis(0),
        hidden: false,
        lingering: false,
        counters: None,
    };
    let changes = vec![Change::Registered { entry, previous: None }];
    ChangeSet { revision: Revision::Cp(revision), changes }
}

/// Returns a watch source that keeps the last `kept` of these revisions, and the leader status.
/// Dropping the status simulates a stopped node.
fn node(revisions: u64, kept: usize) -> (WatchSource, watch::Sender<LeaderStatus>) {
    let feed = Feed::new(1, kept);
    let (leader_status, seen) =
        watch::channel(LeaderStatus { has_quorum: true, ..LeaderStatus::default() });
    let watches =
        WatchSource { cluster: CLUSTER, feed, leader_status: seen, progress_period: LONG };

    publish(&watches, 1..=revisions);
    (watches, leader_status)
}

/// Publishes these revisions. Every tenth one registers the name "ten", and the rest "other".
fn publish(watches: &WatchSource, revisions: std::ops::RangeInclusive<u64>) {
    watches.feed.append(
        revisions.map(|revision| event(revision, if revision % 10 == 0 { "ten" } else { "other" })),
    );
    watches.feed.publish();
}

/// Returns the position of a message at this revision.
fn at(revision: u64) -> Option<Position> {
    Some(Position { revision: Revision::Cp(revision), cluster: Some(CLUSTER) })
}

/// Returns a filter that matches every tenth revision of [`publish`].
fn tens() -> Filter {
    Filter { names: vec!["ten".parse().unwrap()], ..Filter::default() }
}

/// Starts a watch after this revision, and consumes its first message, which repeats the position.
async fn after(watches: &WatchSource, position: u64, filter: Filter) -> RaftWatch {
    let mut watch = watches.watch_after(position, filter).unwrap();
    let progress = WatchEvent::Progress { quorum: Some(true) };
    assert_eq!(watch.next().await, Some(WatchMessage { event: progress, position: at(position) }));
    watch
}

/// Returns whether the watch has no message ready. A ready message is consumed.
fn is_pending(watch: &mut RaftWatch) -> bool {
    watch.next().now_or_never().is_none()
}

/// Reads `count` messages, which must all be changes, and returns their revisions.
async fn revisions(watch: &mut RaftWatch, count: usize) -> Vec<u64> {
    let mut all = Vec::new();
    while all.len() < count {
        let message = watch.next().await.unwrap();
        let WatchEvent::Change(event) = message.event else { panic!("{message:?}") };
        let &Revision::Cp(revision) = &event.revision else { panic!("{event:?}") };
        assert_eq!(message.position, at(revision));
        all.push(revision);
    }
    all
}

#[tokio::test]
async fn every_revision_after_the_position_is_sent_once_and_in_order() {
    let (watches, _leader_status) = node(1000, 5000);
    let mut watch = after(&watches, 300, Filter::default()).await;

    assert_eq!(revisions(&mut watch, 700).await, (301..=1000).collect::<Vec<_>>());
    assert!(is_pending(&mut watch));

    publish(&watches, 1001..=1001);
    assert_eq!(revisions(&mut watch, 1).await, [1001]);
}

#[tokio::test]
async fn a_position_advances_without_matching_events() {
    let (watches, _leader_status) = node(1005, 5000);
    let watches = WatchSource { progress_period: Duration::from_millis(20), ..watches };
    let mut watch = watches.watch_after(1000, tens()).unwrap();

    // None of the revisions 1001 to 1005 matches, so only progress messages move the position.
    loop {
        let message = watch.next().await.unwrap();
        assert_eq!(message.event, WatchEvent::Progress { quorum: Some(true) });
        if message.position == at(1005) {
            break;
        }
    }

    // Of the next revisions, only 1010 matches.
    publish(&watches, 1006..=1012);
    loop {
        let message = watch.next().await.unwrap();
        if let WatchEvent::Change(event) = message.event {
            assert_eq!(event.revision, Revision::Cp(1010));
            break;
        }
    }
}

#[tokio::test]
async fn a_long_run_of_filtered_events_is_skipped_completely() {
    let (watches, _leader_status) = node(9_999, 20_000);
    let last = Filter { names: vec!["last".parse().unwrap()], ..Filter::default() };
    let mut watch = after(&watches, 0, last).await;

    // The only match comes after 9,999 revisions that the filter drops.
    watches.feed.append([event(10_000, "last")]);
    watches.feed.publish();
    assert_eq!(revisions(&mut watch, 1).await, [10_000]);
}

#[tokio::test]
async fn a_reader_that_falls_too_far_behind_gets_only_an_overflow() {
    let (watches, _leader_status) = node(100, 50);
    let mut watch = after(&watches, 60, Filter::default()).await;
    assert_eq!(revisions(&mut watch, 1).await, [61]);

    // The history keeps 50 revisions, so it now begins far beyond the watcher.
    publish(&watches, 101..=300);

    // The watcher had already fetched the events up to 100, and still sends them in order.
    let rest = 62..=100;
    assert_eq!(revisions(&mut watch, rest.clone().count()).await, rest.collect::<Vec<_>>());

    // Revision 101 is gone, so the watch ends.
    let message = watch.next().await.unwrap();
    assert_eq!(message, WatchMessage { event: WatchEvent::Overflow, position: None });
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn m4_a_watcher_that_is_seconds_behind_gets_every_change_and_reports_its_lag() {
    let (watches, _leader_status) = node(0, 1);
    let watches = WatchSource { feed: Feed::of_events(usize::MAX, usize::MAX), ..watches };
    let mut watch = after(&watches, 0, Filter::default()).await;
    assert!(is_pending(&mut watch));

    // Half of the changes have been waiting for two seconds.
    let earlier = Instant::now() - Duration::from_secs(2);
    watches.feed.append_at((1..=2_500).map(|revision| event(revision, "other")), earlier);
    publish(&watches, 2_501..=5_000);

    assert_eq!(revisions(&mut watch, 1).await, [1]);
    assert!(watch.lag()() >= Duration::from_secs(2));

    assert_eq!(revisions(&mut watch, 4_999).await, Vec::from_iter(2..=5_000));
    assert!(is_pending(&mut watch));
    assert_eq!(watch.lag()(), Duration::ZERO);
}

#[tokio::test]
async fn a_compacted_position_is_rejected_or_reported() {
    let (watches, _leader_status) = node(100, 50);

    // The history has the revisions 51 to 100, so a watch can begin after 50 at the earliest.
    assert_eq!(
        watches.watch_after(49, tens()).err(),
        Some(WatchFailure::Compacted { oldest: Revision::Cp(50) })
    );
    assert!(watches.watch_after(50, tens()).is_ok());

    // A resumed watch is not rejected. It reports the gap, and continues from the present.
    let mut watch = watches.watch_or_resync(10, Filter::default());
    let message = watch.next().await.unwrap();
    assert_eq!(message, WatchMessage { event: WatchEvent::Resync, position: at(100) });
    publish(&watches, 101..=101);
    assert_eq!(revisions(&mut watch, 1).await, [101]);
}

#[tokio::test]
async fn a_state_that_was_replaced_is_reported_and_followed() {
    let (watches, _leader_status) = node(100, 50);
    let mut behind = after(&watches, 80, Filter::default()).await;

    // The node installs a snapshot of revision 500.
    watches.feed.restart(501);
    let message = behind.next().await.unwrap();
    assert_eq!(message, WatchMessage { event: WatchEvent::Resync, position: at(500) });

    publish(&watches, 501..=502);
    assert_eq!(revisions(&mut behind, 2).await, [501, 502]);
}

#[tokio::test]
async fn unpublished_events_are_not_sent() {
    let (watches, _leader_status) = node(1, 50);
    let mut watch = after(&watches, 1, Filter::default()).await;

    watches.feed.append([event(2, "early")]);
    assert!(is_pending(&mut watch));

    watches.feed.publish();
    assert_eq!(revisions(&mut watch, 1).await, [2]);
}

#[tokio::test]
async fn a_stalled_node_says_so_and_a_stopped_one_ends_the_watch() {
    let (watches, leader_status) = node(1, 50);
    let mut watch = watches.watch_after_state(Table::default(), Filter::default(), false);
    let received = watch.next().await.unwrap().event;
    assert_eq!(received, WatchEvent::Progress { quorum: Some(true) });

    leader_status.send_replace(LeaderStatus { has_quorum: false, is_stalled: true, stalls: 1 });
    assert_eq!(watch.next().await.unwrap().event, WatchEvent::Stalled);

    // The node stops. Revision 1 is still sent before the watch ends.
    drop(leader_status);
    assert!(matches!(watch.next().await.unwrap().event, WatchEvent::Change(_)));
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn m4_a_watcher_gets_no_more_of_a_state_whose_changes_were_dropped() {
    let (watches, _leader_status) = node(0, 50);
    let mut watch = watches.watch_after_state(Table::default(), Filter::default(), true);

    // The history keeps 50 revisions, so the changes that follow the initial state are dropped
    // before the watcher has read that state.
    publish(&watches, 1..=100);
    assert_eq!(watch.next().await.unwrap().event, WatchEvent::Overflow);
}

/// Publishes a transaction whose revisions register the names that `publish` gives them.
fn publish_transaction(watches: &WatchSource, revisions: std::ops::RangeInclusive<u64>) {
    let name = |revision: u64| if revision.is_multiple_of(10) { "ten" } else { "other" };
    let sets = Vec::from_iter(revisions.map(|revision| event(revision, name(revision))));
    watches.feed.append_transaction(sets.into_iter());
    watches.feed.publish();
}

#[tokio::test]
async fn c25_a_transaction_is_one_event_from_any_position_and_no_progress_lies_inside_it() {
    // The transaction is longer than what a watch fetches at a time.
    let (watches, _leader_status) = node(5, 5000);
    publish_transaction(&watches, 6..=205);
    let watches = WatchSource { progress_period: Duration::from_micros(200), ..watches };
    let nothing = Filter { names: vec!["none".parse().unwrap()], ..Filter::default() };

    for (filter, step) in [(Filter::default(), 1), (tens(), 10), (nothing, 1000)] {
        for position in [5, 6, 100, 200, 204] {
            let mut watch = watches.watch_after(position, filter.clone()).unwrap();
            let mut events = Vec::new();
            loop {
                let message = watch.next().await.unwrap();
                assert!([at(5), at(205)].contains(&message.position), "{message:?}");
                if let WatchEvent::Change(set) = message.event {
                    let entries = set.changes.iter().filter_map(Change::entry);
                    events.push(Vec::from_iter(entries.map(|entry| entry.revision.clone())));
                }
                if message.position == at(205) {
                    break;
                }
            }

            let expected = (position + 1..=205).filter(|revision| revision % step == 0);
            let expected = Vec::from_iter(expected.map(Revision::Cp));
            assert_eq!(events.concat(), expected, "after {position}");
            assert!(events.len() <= 1, "after {position}");
        }
    }
}

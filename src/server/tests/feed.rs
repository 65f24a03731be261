//! The history of events: bounded by bytes, and readers wake only for events that they want.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quorate_api::{Change, ChangeSet, Entry, Filter, Holder, Meta, Revision, Token, UnixMillis};
use tokio::time::Instant;

use crate::feed::{Feed, FollowError, Gone, Reader};
use crate::registry::WatchItem;

/// Returns an event about one entry. A filter looks only at the entry's key.
fn about(holder: Holder, meta: Meta) -> ChangeSet {
    let entry = Entry {
        holder,
        meta,
        lease: None,
        token: Token::Cp(1),
        revision: Revision::Cp(1),
        node: 1,
        since: UnixMillis(0),
        hidden: false,
        lingering: false,
        counters: None,
    };
    ChangeSet { revision: Revision::Cp(1), changes: vec![Change::Joined { entry }] }
}

/// Returns an event about a name.
fn name(name: &str) -> ChangeSet {
    about(Holder::Owner(name.parse().unwrap(), "o".parse().unwrap()), Meta::empty())
}

/// Returns an event about a member of a group.
fn group(group: &str) -> ChangeSet {
    about(Holder::Member(group.parse().unwrap(), "m".parse().unwrap()), Meta::empty())
}

fn publish(feed: &Feed<ChangeSet>, event: ChangeSet) {
    feed.append([event]);
    feed.publish();
}

/// Returns whether the reader was woken, and resets that.
fn is_woken(reader: &mut Reader) -> bool {
    pin!(reader.changed()).poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(())
}

#[tokio::test]
async fn a_reader_is_woken_only_by_events_that_it_wants() {
    let feed = Feed::of_events(100, usize::MAX);
    let filters = [
        Filter { names: vec!["quiet".parse().unwrap()], ..Filter::default() },
        Filter { name_prefixes: vec!["qu".into(), "x".into()], ..Filter::default() },
        Filter { groups: vec!["quiet".parse().unwrap()], ..Filter::default() },
        Filter { group_prefixes: vec!["quiet".into()], ..Filter::default() },
        Filter::default(),
    ];
    let mut readers = filters.map(|filter| feed.reader(&filter));

    // `woken` publishes an event, and returns for each filter whether its reader was woken.
    let mut woken = async |event| {
        publish(&feed, event);
        let woken = readers.each_mut().map(is_woken);
        readers.iter_mut().for_each(|reader| drop(reader.read(10)));

        // A reader wakes at most once in 5 ms.
        tokio::time::sleep(Duration::from_millis(10)).await;
        woken
    };

    assert_eq!(woken(name("busy")).await, [false, false, false, false, true]);
    assert_eq!(woken(name("quiet")).await, [true, true, false, false, true]);
    assert_eq!(woken(name("quiet-2")).await, [false, true, false, false, true]);
    assert_eq!(woken(group("quiet")).await, [false, false, true, true, true]);
    assert_eq!(woken(group("quiet-2")).await, [false, false, false, true, true]);
    assert_eq!(woken(group("qu")).await, [false, false, false, false, true]);
}

#[tokio::test]
async fn dropping_unwanted_events_does_not_overflow_a_reader() {
    let feed = Feed::of_events(100, usize::MAX);
    let mut reader =
        feed.reader(&Filter { names: vec!["quiet".parse().unwrap()], ..Filter::default() });

    // These events overflow the history of 100 ten times.
    (0..1_000).for_each(|at| publish(&feed, name(&format!("busy-{at}"))));
    assert!(!is_woken(&mut reader));
    assert_eq!(reader.read(10), Ok(Vec::new()));
    assert_eq!(reader.next(), 1_001, "the reader has missed nothing");

    publish(&feed, name("quiet"));
    publish(&feed, name("busy"));
    assert_eq!(reader.read(10).unwrap().len(), 2);

    // A wanted event that is not read in time is gone.
    publish(&feed, name("quiet"));
    (0..1_000).for_each(|at| publish(&feed, name(&format!("busy-{at}"))));
    assert_eq!(reader.read(10), Err(Gone { first: 1_904, replaced: false }));
}

#[tokio::test]
async fn a_reader_notices_older_events_and_a_restart() {
    let feed = Feed::of_events(100, usize::MAX);
    (0..10).for_each(|at| publish(&feed, name(&format!("n{at}"))));
    let mut reader =
        feed.reader(&Filter { names: vec!["n4".parse().unwrap()], ..Filter::default() });

    reader.seek(3);
    assert_eq!(
        reader.read(100).unwrap().len(),
        8,
        "the filter was not checked against older events"
    );

    feed.append([name("n4")]);
    assert_eq!(reader.read(100), Ok(Vec::new()), "not published yet");
    feed.publish();
    assert_eq!(reader.read(100).unwrap().len(), 1);

    // A restart replaces the history, so even a reader with a filter must notice it.
    feed.restart(50);
    assert!(is_woken(&mut reader));
    assert_eq!(reader.read(100), Err(Gone { first: 50, replaced: true }));
}

#[test]
fn a_history_of_large_metadata_is_short() {
    let feed = Feed::of_events(usize::MAX, 30 << 20);
    let meta = |at: usize| format!("{{\"k\":\"{at:016000}\"}}").parse::<Meta>().unwrap();
    let holder = Holder::Owner("n".parse().unwrap(), "o".parse().unwrap());
    let large = about(holder, meta(1));

    // Without a limit, these events would take 640 MB.
    for _ in 0..40_000 {
        feed.append([large.clone()]);
    }

    let (first, next) = feed.bounds();
    assert!((next - first) * 16_000 < 30 << 20, "{} events of 16 KB", next - first);
}

/// Returns the bytes of all unread events.
fn encode_all(reader: &mut Reader) -> Vec<bytes::Bytes> {
    let mut all = Vec::new();
    while let Some(event) = reader.follow(1).unwrap().pop() {
        let item = reader.select(&event, || Revision::Cp(event.number).into());
        let Some(WatchItem::Shared(shared)) = item else { panic!("{item:?}") };
        all.push(shared.bytes.clone());
    }
    all
}

/// A history whose clock only the test advances.
struct TimedFeed {
    feed: Feed<ChangeSet>,
    now: Instant,
}

impl TimedFeed {
    fn new(bytes_max: usize) -> Self {
        Self { feed: Feed::of_events(usize::MAX, bytes_max), now: Instant::now() }
    }

    /// Returns an unlimited history, and a reader that has caught up with it.
    fn followed(filter: &Filter) -> (Self, Reader) {
        let timed = Self::new(usize::MAX);
        let mut reader = timed.feed.reader(filter);
        assert_eq!(reader.follow(1), Ok(Vec::new()));
        (timed, reader)
    }

    fn publish(&self, event: ChangeSet, copies: usize) {
        self.feed.append_at(vec![event; copies], self.now);
        self.feed.publish();
    }
}

#[test]
fn m4_an_event_is_encoded_once_however_far_apart_its_readers_are() {
    let (timed, mut first) = TimedFeed::followed(&Filter::default());
    let mut second =
        timed.feed.reader(&Filter { name_prefixes: vec!["b".into()], ..Filter::default() });
    timed.publish(name("busy"), 2_000);
    let unencoded_weight = timed.feed.weight();

    let sent = encode_all(&mut first);
    assert!(sent[1_999].starts_with(b"event: change\nid: 2000\n"));
    let encoded_weight = timed.feed.weight();
    assert!(encoded_weight >= unencoded_weight + sent.concat().len());

    // The second reader gets the very same buffers, and the history does not grow.
    assert!(
        encode_all(&mut second)
            .iter()
            .map(|bytes| bytes.as_ptr())
            .eq(sent.iter().map(|bytes| bytes.as_ptr()))
    );
    assert_eq!(timed.feed.weight(), encoded_weight);
}

#[test]
fn m1_encoded_events_stay_within_the_share_of_the_history() {
    let timed = TimedFeed::new(100_000);
    timed.publish(name("busy"), 1_000);
    let (oldest, end) = timed.feed.bounds();
    let mut reader = timed.feed.reader(&Filter::default());
    reader.seek(oldest);

    // Encoding makes the events heavier, so the history drops its oldest ones.
    assert_eq!(encode_all(&mut reader).len() as u64, end - oldest);
    assert!(timed.feed.weight() <= 100_000 && timed.feed.bounds().0 > oldest);
}

#[test]
fn m4_a_reader_resyncs_when_the_history_has_dropped_its_next_event() {
    let timed = TimedFeed::new(100_000);
    let mut reader = timed.feed.reader(&Filter::default());
    assert_eq!(reader.follow(1), Ok(Vec::new()));
    timed.publish(name("busy"), 1_000);
    assert_eq!(reader.follow(1), Err(FollowError::Resync));
}

#[test]
fn m4_a_resumed_reader_lags_until_it_has_sent_what_it_missed() {
    let age = Duration::from_secs(10);
    let mut timed = TimedFeed::new(usize::MAX);
    timed.now -= age;
    timed.publish(name("busy"), 2);

    let mut reader = timed.feed.reader(&Filter::default());
    let lag = reader.lag();
    reader.seek(1);
    assert!(lag() >= age);

    // The events count as sent only when the reader comes back for more.
    assert_eq!(reader.follow(2).unwrap().len(), 2);
    assert!(lag() >= age);
    assert_eq!(reader.follow(2), Ok(Vec::new()));
    assert_eq!(lag(), Duration::ZERO);
}

#[tokio::test]
async fn a_reader_that_skips_while_the_first_event_is_renumbered_misses_nothing() {
    let feed = Feed::new(1, 10);
    let mut reader =
        feed.reader(&Filter { names: [test_kit::text("x")].into(), ..Filter::default() });
    feed.begin_at(100);
    reader.skip();
    assert_eq!(reader.next(), 100);

    feed.append([about(Holder::Owner(test_kit::text("x"), test_kit::text("o")), Meta::empty())]);
    feed.publish();
    assert_eq!(reader.read(10).unwrap().len(), 1);
}

/// Seed 813400 of the simulation gave different runs without this.
#[tokio::test]
async fn a_restart_wakes_the_readers_in_the_order_of_their_keys() {
    let feed = Feed::of_events(1, usize::MAX);
    let mut tasks = tokio::task::JoinSet::new();
    for key in 10..30 {
        let names = vec![key.to_string().parse().unwrap()];
        let mut reader = feed.reader(&Filter { names, ..Filter::default() });
        is_woken(&mut reader);
        tasks.spawn(async move {
            reader.changed().await;
            key
        });
    }
    tokio::task::yield_now().await;

    feed.restart(5);
    assert_eq!(tasks.join_all().await, Vec::from_iter(10..30));
}

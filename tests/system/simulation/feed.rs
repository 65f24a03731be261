//! The pauses between the wakeups of a history's reader (protocol M4).
//!
//! This test pauses tokio's clock, which only the build of the system suites can do. The other
//! tests of the history are in `src/server/tests/feed.rs`.

use futures_util::FutureExt;
use quorate_api::{Change, ChangeSet, Entry, Filter, Holder, Meta, Revision, Token, UnixMillis};
use quorate_server::internals::Feed;
use test_kit::text;
use tokio::time::Instant;

fn publish(feed: &Feed<ChangeSet>, name: &str) {
    let entry = Entry {
        holder: Holder::Owner(text(name), text("o")),
        meta: Meta::empty(),
        lease: None,
        token: Token::Cp(1),
        revision: Revision::Cp(1),
        node: 1,
        since: UnixMillis(0),
        hidden: false,
    };
    let changes = vec![Change::Registered { entry, previous: None }];
    feed.append([ChangeSet { revision: Revision::Cp(1), changes }]);
    feed.publish();
}

#[tokio::test(start_paused = true)]
async fn m4_many_readers_get_a_single_event_immediately_and_further_events_in_batches() {
    let feed = Feed::of_events(100, usize::MAX);
    let watch = |name: &str| feed.reader(&Filter { names: vec![text(name)], ..Filter::default() });
    let mut crowd = (0..1_000).map(|_| watch("popular")).collect::<Vec<_>>();
    let mut hundred = (0..100).map(|_| watch("known")).collect::<Vec<_>>();
    let mut alone = watch("other");
    for (reader, key, pause_ms) in
        [(&mut crowd[0], "popular", 50), (&mut hundred[0], "known", 15), (&mut alone, "other", 5)]
    {
        publish(&feed, key);
        assert!(reader.changed().now_or_never().is_some());
        assert_eq!(reader.read(100).unwrap().len(), 1);

        let began = Instant::now();
        (0..3).for_each(|_| publish(&feed, key));
        reader.changed().await;
        assert_eq!((began.elapsed().as_millis(), reader.read(100).unwrap().len()), (pause_ms, 3));
    }
}

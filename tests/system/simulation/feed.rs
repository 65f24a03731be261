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
        lingering: false,
        counters: None,
    };
    let changes = vec![Change::Registered { entry, previous: None }];
    feed.append([ChangeSet { revision: Revision::Cp(1), changes }]);
    feed.publish();
}

#[tokio::test(start_paused = true)]
async fn m4_many_readers_get_a_single_event_immediately_and_further_events_in_batches() {
    let feed = Feed::of_events(100, usize::MAX);
    let watch = |name: &str| feed.reader(&Filter { names: vec![text(name)], ..Filter::default() });

    for (key, readers, [after_one_ms, after_few_ms, after_many_ms]) in
        [("popular", 1_000, [5, 50, 50]), ("known", 100, [5, 15, 15]), ("rare", 1, [0, 0, 5])]
    {
        let mut readers = (0..readers).map(|_| watch(key)).collect::<Vec<_>>();
        let reader = &mut readers[0];
        publish(&feed, key);
        assert!(reader.changed().now_or_never().is_some());
        assert_eq!(reader.read(100).unwrap().len(), 1);

        // The pause is short after a lone event, and depends on the readers after several events.
        for (pause_ms, events) in
            [(after_one_ms, 3), (after_few_ms, 8), (after_many_ms, 1), (after_one_ms, 1)]
        {
            let began = Instant::now();
            (0..events).for_each(|_| publish(&feed, key));
            reader.changed().await;
            assert_eq!(began.elapsed().as_millis(), pause_ms, "{key}");
            assert_eq!(reader.read(100).unwrap().len(), events);
        }
    }
}

//! Messages of the Rust client, between real nodes.

use std::time::Duration;

use quorate_api::Mode;
use quorate_client::{Error, InboxUpdate};
use test_support::inbox::{SOON, client, next, next_received, text};
use test_support::nodes::Nodes;

#[tokio::test(flavor = "multi_thread")]
async fn messages_cross_nodes_and_an_inbox_outlives_its_node() {
    let mut nodes = Nodes::start(3, &[]);
    let urls =
        nodes.ports.iter().map(|(http, _)| format!("http://127.0.0.1:{http}")).collect::<Vec<_>>();
    let all = client(urls.iter().map(String::as_str));
    let last = client([urls[2].as_str()]);
    for mode in Mode::ALL {
        let all = all.with_mode(mode);
        let last = last.with_mode(mode);
        let mut inbox = all.inbox("a").unwrap();
        inbox.opened().await.unwrap();
        all.register("n", "a").send().await.unwrap();
        all.join("g", "a").send().await.unwrap();
        until_received(async || last.send("n", &1).await).await;
        assert_eq!(text(next(&mut inbox).await), "1");
        until_received(async || last.publish("g", &2).await).await;
        assert_eq!(text(next(&mut inbox).await), "2");
        if mode == Mode::Ap {
            break;
        }
        nodes.kill(0);
        assert_eq!(next_received(&mut inbox).await, InboxUpdate::Gap { lost: None });
        until_received(async || last.send("n", &3).await).await;
        assert_eq!(text(next(&mut inbox).await), "3");
        nodes.restart(0);
        nodes.wait_ready(0);
    }
}

/// Sends until an inbox has the message. A node may need a moment to learn of the name or of a
/// peer.
async fn until_received(send: impl AsyncFn() -> Result<u64, Error>) {
    let begun = std::time::Instant::now();
    loop {
        match send().await {
            Ok(1..) => return,
            other => assert!(begun.elapsed() < SOON, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

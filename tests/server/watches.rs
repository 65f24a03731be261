//! Watches on real processes. In `cp` a reader whose node is killed resumes at another node, and
//! misses nothing. In `ap` it has to read the state again.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use quorate_client::{Client, Filter, WatchUpdate};
use tokio::time::timeout;

use super::http::stream::Stream;
use super::nodes::{Nodes, http};

async fn open(nodes: &Nodes, at: usize, path: &str, headers: &[(&str, &str)]) -> Stream {
    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, nodes.http_port(at)));
    let stream = Stream::open(addr, path, headers).await;
    assert_eq!(stream.status(), 200, "{}", stream.head);
    stream
}

/// Registers a name at one node, however long that takes.
fn register(nodes: &Nodes, at: usize, name: &str) {
    let begun = Instant::now();
    loop {
        let path = format!("/v1/cp/names/{name}?timeout_ms=2000");
        let answer = http(nodes.http_port(at), "PUT", &path, "{\"owner\":\"a\"}").unwrap();
        match answer.status {
            200 | 201 => return,
            503 | 504 => assert!(begun.elapsed() < Duration::from_secs(20), "{answer:?}"),
            _ => panic!("{answer:?}"),
        }
    }
}

/// A reader's state across connections.
#[derive(Default)]
struct Reader {
    revisions: Vec<u64>,
    names: Vec<String>,
    last_id: Option<String>,
}

impl Reader {
    /// Reads until this many changes have arrived.
    async fn read(&mut self, stream: &mut Stream, count: usize) {
        while self.revisions.len() < count {
            let event = stream.next().await.expect("the stream goes on");
            self.last_id = event.id.or(self.last_id.take());
            match event.event.as_str() {
                "change" => {
                    let data: serde_json::Value = serde_json::from_str(&event.data).unwrap();
                    self.revisions.push(data["revision"].as_str().unwrap().parse().unwrap());
                    self.names.push(data["changes"][0]["entry"]["name"].as_str().unwrap().to_owned());
                }
                "progress" | "stalled" => {}
                other => panic!("{other}: {}", event.data),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_resumes_at_another_node_after_kill_9_of_its_server() {
    let mut nodes = Nodes::start(3, &[]);
    let mut reader = Reader::default();
    let mut stream = open(&nodes, 0, "/v1/cp/watch", &[]).await;
    // The start position is sent before any change, as soon as there is a leader.
    let mut first = stream.next().await.unwrap();
    while first.event == "stalled" {
        first = stream.next().await.unwrap();
    }
    assert_eq!(first.event, "progress", "{}", first.data);
    let names = (0..40).map(|at| format!("n{at:02}")).collect::<Vec<_>>();
    for name in &names[..20] {
        register(&nodes, 1, name);
    }
    reader.read(&mut stream, 7).await;
    nodes.kill(0);
    for name in &names[20..] {
        register(&nodes, 1, name);
    }
    drop(stream);
    for (at, until) in [(1, 30), (2, 40)] {
        let id = reader.last_id.clone().unwrap();
        let mut stream = open(&nodes, at, "/v1/cp/watch", &[("Last-Event-ID", &id)]).await;
        reader.read(&mut stream, until).await;
    }
    assert_eq!(reader.names, names);
    assert_eq!(reader.revisions, (1..=40).collect::<Vec<_>>());

    // A node that was killed replays the events in its log.
    nodes.restart(0);
    nodes.wait_ready(0);
    let mut again = Reader::default();
    again.read(&mut open(&nodes, 0, "/v1/cp/watch?after=0", &[]).await, 40).await;
    assert_eq!(again.names, names);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_history_is_distinguished_from_a_long_one() {
    let nodes = Nodes::start(1, &["--watch-history", "10"]);
    for at in 0..30 {
        register(&nodes, 0, &format!("n{at:02}"));
    }
    let gone = http(nodes.http_port(0), "GET", "/v1/cp/watch?after=5", "").unwrap();
    assert_eq!((gone.status, gone.json()["code"].as_str()), (410, Some("revision_compacted")), "{gone:?}");
    let mut stream = open(&nodes, 0, "/v1/cp/watch", &[("Last-Event-ID", "5")]).await;
    let event = stream.next().await.unwrap();
    assert_eq!((event.event.as_str(), event.data.as_str()), ("resync", r#"{"revision":"30"}"#));
    let mut reader = Reader::default();
    reader.read(&mut open(&nodes, 0, "/v1/cp/watch?after=20", &[]).await, 10).await;
    assert_eq!(reader.revisions, (21..=30).collect::<Vec<_>>());
}

/// Returns the id of the first event of a watch.
async fn present_position(nodes: &Nodes, mode: &str) -> String {
    let mut stream = open(nodes, 0, &format!("/v1/{mode}/watch"), &[]).await;
    loop {
        if let Some(id) = stream.next().await.unwrap().id {
            return id;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c10_a_position_of_another_cluster_is_answered_with_resync() {
    let (old, new) = (Nodes::start(1, &[]), Nodes::start(1, &[]));
    (0..5).for_each(|at| register(&old, 0, &format!("old{at}")));
    assert_eq!(http(old.http_port(0), "PUT", "/v1/ap/names/old", r#"{"owner":"a"}"#).unwrap().status, 201);
    let (position, ap_position) = (present_position(&old, "cp").await, present_position(&old, "ap").await);
    let mut ap = open(&new, 0, "/v1/ap/watch", &[("Last-Event-ID", &ap_position)]).await;
    let status = |nodes: &Nodes, path: String| http(nodes.http_port(0), "GET", &path, "").unwrap().status;
    // The new cluster is behind the position, and then ahead of it.
    for (count, positions) in [(2, vec![position.as_str(), "5"]), (9, vec![position.as_str()])] {
        (0..count).for_each(|at| register(&new, 0, &format!("new{at}")));
        for position in positions {
            let mut stream = open(&new, 0, "/v1/cp/watch", &[("Last-Event-ID", position)]).await;
            assert_eq!(stream.next().await.unwrap().event, "resync", "{position} at {count}");
            assert_eq!(status(&new, format!("/v1/cp/watch?after={position}")), 410);
        }
        assert_eq!(status(&new, format!("/v1/cp/names?min_revision={position}")), 503);
    }
    assert_eq!(status(&old, format!("/v1/cp/names?min_revision={position}")), 200);
    assert_eq!(ap.next().await.unwrap().event, "resync");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a10_a_watch_of_ap_resumes_only_at_the_process_where_it_began() {
    let mut nodes = Nodes::start(2, &[]);
    let position = present_position(&nodes, "ap").await;
    assert_eq!(http(nodes.http_port(0), "PUT", "/v1/ap/names/x?w=2", r#"{"owner":"a"}"#).unwrap().status, 201);
    let first_events = async |nodes: &Nodes, at| {
        let mut stream = open(nodes, at, "/v1/ap/watch", &[("Last-Event-ID", &position)]).await;
        let events = [stream.next().await.unwrap().event, stream.next().await.unwrap().event];
        // The cluster may or may not be 10 s old.
        events.map(|event| event.replace("unsure", "sure"))
    };
    assert_eq!(first_events(&nodes, 0).await, ["sure", "change"]);
    assert_eq!(first_events(&nodes, 1).await, ["resync", "sure"]);
    assert_eq!(http(nodes.http_port(1), "GET", &format!("/v1/ap/watch?after={position}"), "").unwrap().status, 410);
    nodes.kill(0);
    nodes.restart(0);
    nodes.wait_ready(0);
    assert_eq!(first_events(&nodes, 0).await, ["resync", "sure"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_watches_from_a_list_notices_a_cluster_that_was_built_anew() {
    let (mut old, new) = (Nodes::start(1, &[]), Nodes::start(1, &[]));
    register(&old, 0, "old");
    (0..3).for_each(|at| register(&new, 0, &format!("new{at}")));
    let urls = [&old, &new].map(|nodes| format!("http://127.0.0.1:{}", nodes.http_port(0)));
    let client = Client::builder().endpoints(&urls).build().unwrap();
    let mut watch = client.watch(Filter::default()).after(quorate_api::Revision::Cp(1));
    let mut next = async || timeout(Duration::from_secs(20), watch.next()).await.unwrap().unwrap();
    while !matches!(next().await, WatchUpdate::Progress { .. }) {}
    old.kill(0);
    loop {
        match next().await {
            WatchUpdate::Resync => break,
            update => assert!(!matches!(update, WatchUpdate::Change(_)), "{update:?}"),
        }
    }
}

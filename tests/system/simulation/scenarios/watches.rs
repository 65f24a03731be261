//! Watches over HTTP. In `cp` a reader whose node is killed resumes at another node, and misses
//! nothing. In `ap` it has to read the state again.

use std::time::Duration;

use quorate_api::{Mode, NodeId, Revision};
use quorate_client::{Filter, WatchUpdate};
use tokio::time::{Instant, timeout};

use super::nodes::{EventStream, Nodes};
use super::simulated;

async fn open(nodes: &Nodes, id: NodeId, path: &str, headers: &[(&str, &str)]) -> EventStream {
    let stream = nodes.open(id, path, headers).await;
    assert_eq!(stream.status(), 200, "{}", stream.head);
    stream
}

/// Registers a name at one node, however long that takes.
async fn register(nodes: &Nodes, id: NodeId, name: &str) {
    let response = nodes
        .retry_until_known(
            id,
            "PUT",
            &format!("/v1/cp/names/{name}?timeout_ms=2000"),
            r#"{"owner":"a"}"#,
        )
        .await;
    assert!(matches!(response.status, 200 | 201), "{response:?}");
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
    async fn read(&mut self, stream: &mut EventStream, count: usize) {
        while self.revisions.len() < count {
            let event = stream.next().await.expect("the stream stays open");
            self.last_id = event.id.or(self.last_id.take());
            match event.event.as_str() {
                "change" => {
                    let data: serde_json::Value = serde_json::from_str(&event.data).unwrap();
                    self.revisions.push(data["revision"].as_str().unwrap().parse().unwrap());
                    self.names
                        .push(data["changes"][0]["entry"]["name"].as_str().unwrap().to_owned());
                }
                "progress" | "stalled" => {}
                other => panic!("{other}: {}", event.data),
            }
        }
    }
}

#[test]
fn a_stream_resumes_at_another_node_after_kill_9_of_its_server() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let mut reader = Reader::default();
        let mut stream = open(&nodes, 1, "/v1/cp/watch", &[]).await;
        // The start position is sent before any change, as soon as there is a leader.
        let mut first = stream.next().await.unwrap();
        while first.event == "stalled" {
            first = stream.next().await.unwrap();
        }
        assert_eq!(first.event, "progress", "{}", first.data);
        let names = (0..40).map(|at| format!("n{at:02}")).collect::<Vec<_>>();
        for name in &names[..20] {
            register(&nodes, 2, name).await;
        }
        reader.read(&mut stream, 7).await;
        nodes.kill(1);
        for name in &names[20..] {
            register(&nodes, 2, name).await;
        }
        drop(stream);
        for (at, until) in [(2, 30), (3, 40)] {
            let id = reader.last_id.clone().unwrap();
            let mut stream = open(&nodes, at, "/v1/cp/watch", &[("Last-Event-ID", &id)]).await;
            reader.read(&mut stream, until).await;
        }
        assert_eq!(reader.names, names);
        assert_eq!(reader.revisions, (1..=40).collect::<Vec<_>>());

        // A node that was killed replays the events in its log.
        nodes.start(1);
        nodes.wait_ready(1).await;
        let mut again = Reader::default();
        again.read(&mut open(&nodes, 1, "/v1/cp/watch?after=0", &[]).await, 40).await;
        assert_eq!(again.names, names);
    });
}

#[test]
fn a_short_history_is_distinguished_from_a_long_one() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 1, |config| config.watch_history = 10);
        nodes.start_and_wait().await;
        for at in 0..30 {
            register(&nodes, 1, &format!("n{at:02}")).await;
        }
        let gone = nodes.call(1, "GET", "/v1/cp/watch?after=5", "").await;
        assert_eq!(
            (gone.status, gone.json()["code"].as_str()),
            (410, Some("revision_compacted")),
            "{gone:?}"
        );
        let mut stream = open(&nodes, 1, "/v1/cp/watch", &[("Last-Event-ID", "5")]).await;
        let event = stream.next().await.unwrap();
        assert_eq!((event.event.as_str(), event.data.as_str()), ("resync", r#"{"revision":"30"}"#));
        let mut reader = Reader::default();
        reader.read(&mut open(&nodes, 1, "/v1/cp/watch?after=20", &[]).await, 10).await;
        assert_eq!(reader.revisions, (21..=30).collect::<Vec<_>>());
    });
}

/// Returns the id of the first event of a watch.
async fn current_position(nodes: &Nodes, mode: &str) -> String {
    let mut stream = open(nodes, 1, &format!("/v1/{mode}/watch"), &[]).await;
    loop {
        if let Some(id) = stream.next().await.unwrap().id {
            return id;
        }
    }
}

#[test]
fn c10_a_position_from_another_cluster_gets_a_resync() {
    simulated(async |simulation, test| {
        let old = Nodes::new(&simulation, &test, 1).await;
        let new = Nodes::new(&simulation, &test, 1).await;
        for at in 0..5 {
            register(&old, 1, &format!("old{at}")).await;
        }
        assert_eq!(old.call(1, "PUT", "/v1/ap/names/old", r#"{"owner":"a"}"#).await.status, 201);
        let position = current_position(&old, "cp").await;
        let ap_position = current_position(&old, "ap").await;
        let mut ap = open(&new, 1, "/v1/ap/watch", &[("Last-Event-ID", &ap_position)]).await;
        let status =
            async |nodes: &Nodes, path: String| nodes.call(1, "GET", &path, "").await.status;
        // The new cluster is behind the position, and then ahead of it.
        for (count, positions) in [(2, vec![position.as_str(), "5"]), (9, vec![position.as_str()])]
        {
            for at in 0..count {
                register(&new, 1, &format!("new{at}")).await;
            }
            for position in positions {
                let mut stream =
                    open(&new, 1, "/v1/cp/watch", &[("Last-Event-ID", position)]).await;
                assert_eq!(stream.next().await.unwrap().event, "resync", "{position} at {count}");
                assert_eq!(status(&new, format!("/v1/cp/watch?after={position}")).await, 410);
            }
            assert_eq!(status(&new, format!("/v1/cp/names?min_revision={position}")).await, 503);
        }
        assert_eq!(status(&old, format!("/v1/cp/names?min_revision={position}")).await, 200);
        assert_eq!(ap.next().await.unwrap().event, "resync");
    });
}

#[test]
fn a10_a_watch_of_ap_resumes_only_at_the_process_where_it_began() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 2).await;
        let position = current_position(&nodes, "ap").await;
        assert_eq!(
            nodes.call(1, "PUT", "/v1/ap/names/x?w=2", r#"{"owner":"a"}"#).await.status,
            201
        );
        let first_events = async |nodes: &Nodes, at| {
            let mut stream = open(nodes, at, "/v1/ap/watch", &[("Last-Event-ID", &position)]).await;
            let events = [stream.next().await.unwrap().event, stream.next().await.unwrap().event];
            // The cluster may or may not be 10 s old.
            events.map(|event| event.replace("unsure", "sure"))
        };
        assert_eq!(first_events(&nodes, 1).await, ["sure", "change"]);
        assert_eq!(first_events(&nodes, 2).await, ["resync", "sure"]);
        assert_eq!(
            nodes.call(2, "GET", &format!("/v1/ap/watch?after={position}"), "").await.status,
            410
        );
        nodes.kill(1);
        nodes.start(1);
        nodes.wait_ready(1).await;
        assert_eq!(first_events(&nodes, 1).await, ["resync", "sure"]);
    });
}

#[test]
fn a_client_that_watches_from_a_list_notices_a_recreated_cluster() {
    simulated(async |simulation, test| {
        let old = Nodes::new(&simulation, &test, 1).await;
        let new = Nodes::new(&simulation, &test, 1).await;
        register(&old, 1, "old").await;
        for at in 0..3 {
            register(&new, 1, &format!("new{at}")).await;
        }
        let client = old.client_of(&[old.url(1), new.url(1)], Mode::Cp);
        let mut watch = client.watch(Filter::default()).after(Revision::Cp(1));
        let mut next =
            async || timeout(Duration::from_secs(20), watch.next()).await.unwrap().unwrap();
        while !matches!(next().await, WatchUpdate::Progress { .. }) {}
        old.kill(1);
        loop {
            match next().await {
                WatchUpdate::Resync => break,
                update => assert!(!matches!(update, WatchUpdate::Change(_)), "{update:?}"),
            }
        }
    });
}

#[test]
fn m4_a_stream_has_a_heartbeat_with_the_servers_clock_every_2_s() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let mut stream = open(&nodes, 1, "/v1/cp/watch", &[("Quorate-Heartbeats", "true")]).await;
        let began = Instant::now();
        for expected_ms in [0, 2_000, 4_000] {
            let heartbeat = loop {
                let event = stream.next().await.unwrap();
                assert!(began.elapsed().as_millis() < u128::from(expected_ms + 20), "{event:?}");
                if event.event == "heartbeat" {
                    break serde_json::from_str::<serde_json::Value>(&event.data).unwrap();
                }
            };
            let elapsed_ms = heartbeat["elapsed_ms"].as_u64().unwrap();
            assert!(elapsed_ms.abs_diff(expected_ms) < 20, "{heartbeat}");
        }
    });
}

//! Shared streams: whose events they carry, who may change them, and what they release.

use std::sync::Arc;

use axum::body::Body;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use quorate_api::{Mode, Revision, WatchEvent, WatchMessage};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::unconstrained;

use super::support::{Scripted, state};
use super::tenants::TwoTenants;
use crate::http::HttpConfig;
use crate::registry::WatchFailure;

struct Fixture {
    tenants: TwoTenants,
    registry: Arc<Scripted>,
    stream: Body,
}

impl Fixture {
    async fn open(max_streams: usize) -> Self {
        let registry = Scripted::new(Mode::Cp);
        let state = HttpConfig { max_streams, ..state(registry.clone(), Scripted::new(Mode::Ap)) };
        let tenants = TwoTenants::new(state);
        let response = tenants.api.respond(tenants.request("greedy", "GET /v1/cp/streams/s", ""));
        Self { stream: response.await.into_body(), tenants, registry }
    }

    /// Returns the source of the next watch's messages.
    fn script(&self) -> mpsc::Sender<WatchMessage> {
        let (sender, receiver) = mpsc::channel(8);
        self.registry.watches.lock().unwrap().push_back(Ok(receiver));
        sender
    }

    async fn change(&self, tenant: &str, added: &[u64], removed: &[u64]) -> u16 {
        let watch = |number| json!({"watch": number, "after": "1", "names": ["a"]});
        let body = json!({"add": Value::from_iter(added.iter().map(watch)), "remove": removed});
        let request = self.tenants.request(tenant, "POST /v1/cp/streams/s", &body.to_string());
        self.tenants.api.respond(request).await.status().as_u16()
    }

    /// Returns the events that the stream has to send now, except for heartbeats.
    fn sent(&mut self) -> String {
        let frames = std::iter::from_fn(|| unconstrained(self.stream.frame()).now_or_never()?);
        let bytes = Vec::from_iter(frames.flat_map(|frame| frame.unwrap().into_data().unwrap()));
        let mut events = Vec::new();
        for event in str::from_utf8(&bytes).unwrap().split_inclusive("\n\n") {
            if event.starts_with("event: heartbeat") {
                events.pop();
            } else {
                events.push(event);
            }
        }
        events.concat()
    }

    fn streams(&self) -> u64 {
        self.tenants.api.insight().streams
    }
}

#[tokio::test]
async fn m4_an_event_of_several_watches_is_sent_once_and_each_end_is_reported() {
    let mut fixture = Fixture::open(10).await;
    let mut sources = vec![fixture.script(), fixture.script(), fixture.script()];
    assert_eq!(fixture.change("greedy", &[1, 2, 3], &[]).await, 204);
    assert_eq!(fixture.sent(), "retry: 1000\n\n");

    let position = Some(Revision::Cp(2).into());
    for source in &sources[..2] {
        let event = WatchEvent::Progress { quorum: None };
        source.try_send(WatchMessage { event, position: position.clone() }).unwrap();
    }
    let sent = fixture.sent();
    assert!(sent.starts_with("event: watches\ndata: {\"watches\":[1,2]}\n\nevent: progress"));
    assert_eq!(sent.matches("event: ").count(), 2, "{sent}");

    // The client removes one watch, and the registry ends another.
    assert_eq!(fixture.change("greedy", &[], &[1, 99]).await, 204);
    sources.pop();
    assert_eq!(fixture.sent(), "event: ended\ndata: {\"watches\":[1,3]}\n\n");
    assert_eq!(fixture.streams(), 2);

    fixture.stream = Body::empty();
    assert_eq!(fixture.streams(), 0);
    assert_eq!(fixture.change("greedy", &[], &[2]).await, 404);
}

#[tokio::test]
async fn m4_a_change_of_a_shared_stream_that_fails_changes_nothing() {
    let mut fixture = Fixture::open(4).await;
    let _sources = Vec::from_iter((0..9).map(|_| fixture.script()));
    assert_eq!(fixture.change("greedy", &[1], &[]).await, 204);
    fixture.sent();

    for (tenant, added, status) in [
        ("honest", &[][..], 404),
        ("greedy", &[1], 400),
        ("greedy", &[2, 2], 400),
        ("greedy", &[2, 3, 4], 429),
        ("greedy", &[2; 65], 400),
    ] {
        assert_eq!(fixture.change(tenant, added, &[1]).await, status, "{added:?}");
    }
    let compacted = WatchFailure::Compacted { oldest: Revision::Cp(5) };
    fixture.registry.watches.lock().unwrap().push_front(Err(compacted));
    assert_eq!(fixture.change("greedy", &[2], &[1]).await, 410);
    assert_eq!((fixture.sent().as_str(), fixture.streams()), ("", 2));
}

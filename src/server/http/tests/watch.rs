//! Watches: the events of a stream, how it begins, and how it ends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use http_body_util::BodyExt;
use quorate_api::event::read_message;
use quorate_api::{
    Change, ChangeSet, EndReason, Entry, FailureReason, Filter, Holder, Meta, Mode, Revision,
    Token, UnixMillis, WatchEvent, WatchFrom, WatchMessage, WatchRequest,
};
use test_support::raw;
use test_support::stream::Stream;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::support::{Asked, Scripted, Server, Silent, state};
use crate::http::{HttpConfig, ServeOptions, router, serve_with};
use crate::registry::WatchFailure;

/// Returns an entry with line breaks in its owner and metadata, which must not split an event.
fn entry(name: &str, revision: u64) -> Entry {
    Entry {
        holder: Holder::Owner(name.parse().unwrap(), "o\u{2028}x".parse().unwrap()),
        meta: r#"{"line\n":"a\r\nb"}"#.parse::<Meta>().unwrap(),
        lease: None,
        token: Token::Cp(revision),
        revision: Revision::Cp(revision),
        node: 1,
        since: UnixMillis(1_600_000_000_000),
        hidden: false,
        lingering: false,
        counters: None,
    }
}

fn registered(name: &str, revision: u64) -> WatchMessage {
    let change = Change::Registered { entry: entry(name, revision), previous: None };
    let event = ChangeSet { revision: Revision::Cp(revision), changes: vec![change] };
    WatchMessage {
        event: WatchEvent::Change(Arc::new(event)),
        position: Some(Revision::Cp(revision).into()),
    }
}

fn message(event: WatchEvent, position: Option<u64>) -> WatchMessage {
    WatchMessage { event, position: position.map(|revision| Revision::Cp(revision).into()) }
}

/// Starts a server whose next watches of `cp` send what comes through these channels.
async fn scripted(watches: usize) -> (Server, Arc<Scripted>, Vec<mpsc::Sender<WatchMessage>>) {
    let cp = Scripted::new(Mode::Cp);
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..watches).map(|_| mpsc::channel(64)).unzip();
    cp.watches.lock().unwrap().extend(receivers.into_iter().map(Ok));
    let server = Server::start(state(cp.clone(), Scripted::new(Mode::Ap))).await;
    (server, cp, senders)
}

#[tokio::test]
async fn a_stream_has_the_events_of_the_registry() {
    let (server, _, senders) = scripted(1).await;

    let conflict = EndReason::Conflict { winner: Token::Cp(9) };
    let messages = [
        message(WatchEvent::State(vec![entry("a", 1), entry("b", 2)]), None),
        message(WatchEvent::Synced, Some(2)),
        registered("c", 3),
        message(
            WatchEvent::Change(Arc::new(ChangeSet {
                revision: Revision::Cp(4),
                changes: vec![
                    Change::LeaseExpired { lease: "l".parse().unwrap() },
                    Change::Ended {
                        entry: entry("c", 3),
                        reason: EndReason::LeaseExpired,
                        cause: None,
                    },
                    Change::Ended { entry: entry("d", 3), reason: conflict, cause: None },
                ],
            })),
            Some(4),
        ),
        message(WatchEvent::Progress { quorum: Some(true) }, Some(4)),
        message(WatchEvent::Stalled, None),
        message(WatchEvent::Unsure, None),
        message(WatchEvent::Sure, None),
        message(WatchEvent::Resync, Some(7)),
        message(WatchEvent::Overflow, None),
    ];

    let mut stream = Stream::open(server.addr, "/v1/cp/watch?initial=true", &[]).await;
    assert_eq!(stream.status(), 200);
    for header in [
        "content-type: text/event-stream",
        "cache-control: no-store",
        "quorate-mode: cp",
        "quorate-node: 1",
    ] {
        assert!(stream.head.contains(header), "{}", stream.head);
    }

    // Each message comes back unchanged from the client's parser.
    for message in &messages {
        senders[0].send(message.clone()).await.unwrap();
        let event = stream.next().await.unwrap();
        assert!(!event.data.contains('\n'));
        let id = if event.has_id { event.id.as_deref() } else { None };
        let read = read_message(Mode::Cp, &event.event, id, &event.data).unwrap();
        assert_eq!(read.as_ref(), Some(message), "{event:?}");
    }

    // Nothing follows an overflow, even if the registry sends more.
    let _ = senders[0].send(registered("e", 9)).await;
    assert_eq!(stream.next().await, None);

    // The raw text has the format of server-sent events.
    assert!(stream.text.starts_with("retry: 1000\n\n"), "{}", stream.text);
    assert!(stream.text.contains(
        "event: change\nid: 3\ndata: {\"revision\":\"3\",\"changes\":[{\"kind\":\"registered\","
    ));
    assert!(
        stream
            .text
            .contains("event: progress\nid: 4\ndata: {\"revision\":\"4\",\"quorum\":true}\n\n")
    );
    assert!(stream.text.ends_with("event: overflow\ndata: {}\n\n"));
}

#[tokio::test]
async fn m4_a_stream_begins_with_a_heartbeat_on_request() {
    let (server, _, _senders) = scripted(1).await;
    let headers = [("Quorate-Heartbeats", "true")];
    let mut stream = Stream::open(server.addr, "/v1/cp/watch", &headers).await;

    let first = stream.next().await.unwrap();
    assert_eq!((first.event.as_str(), first.has_id), ("heartbeat", false));
    assert!(first.data.ends_with(r#","lag_ms":0}"#), "{}", first.data);
}

#[tokio::test]
async fn m4_events_that_have_accumulated_are_sent_in_one_write() {
    let cp = Scripted::new(Mode::Cp);

    // Three events are waiting before the stream is first polled.
    let (sender, messages) = mpsc::channel(3);
    (1..=3).for_each(|revision| sender.try_send(registered("a", revision)).unwrap());
    cp.watches.lock().unwrap().push_back(Ok(messages));
    let api = router(state(cp, Scripted::new(Mode::Ap)));

    let request = Request::get("/v1/cp/watch").body(Body::empty()).unwrap();
    let mut body = api.respond(request).await.into_body();
    let _preamble = body.frame().await;
    let chunk = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(String::from_utf8_lossy(&chunk).matches("event: change").count(), 3);
}

#[tokio::test]
async fn an_empty_state_is_still_sent() {
    let (server, _, senders) = scripted(1).await;
    let mut stream = Stream::open(server.addr, "/v1/cp/watch?name=free&initial=true", &[]).await;

    // The registry sends no `State` event, so the server adds an empty one before `Synced`.
    senders[0].send(message(WatchEvent::Synced, Some(7))).await.unwrap();
    let state = stream.next().await.unwrap();
    assert_eq!((state.event.as_str(), state.data.as_str()), ("state", "{\"entries\":[]}"));
    assert_eq!(stream.next().await.unwrap().event, "synced");

    senders[0].send(message(WatchEvent::Synced, Some(8))).await.unwrap();
    assert_eq!(stream.next().await.unwrap().event, "synced", "one state is enough");
}

#[tokio::test]
async fn an_idle_stream_sends_heartbeats() {
    let (server, _, senders) = scripted(1).await;
    let mut stream = Stream::open(server.addr, "/v1/cp/watch", &[]).await;

    // A heartbeat is an empty comment, which is a line with only a colon.
    while !stream.text.contains("\n:\n\n") {
        assert!(stream.more().await);
    }

    // The stream ends when the registry ends the watch.
    drop(senders);
    assert_eq!(stream.next().await, None);
}

#[tokio::test]
async fn watch_parameters_reach_the_registry_unchanged() {
    let (server, cp, _senders) = scripted(6).await;

    let filter =
        |names: &[&str], name_prefixes: &[&str], groups: &[&str], group_prefixes: &[&str]| Filter {
            names: names.iter().map(|text| text.parse().unwrap()).collect(),
            name_prefixes: name_prefixes.iter().map(|text| (*text).to_owned()).collect(),
            groups: groups.iter().map(|text| text.parse().unwrap()).collect(),
            group_prefixes: group_prefixes.iter().map(|text| (*text).to_owned()).collect(),
        };
    let everything = Filter::default();
    let resume = WatchFrom::Resume(Revision::Cp(7).into());
    let last: &[(&str, &str)] = &[("Last-Event-ID", "7")];
    type Headers<'a> = &'a [(&'a str, &'a str)];
    let cases: [(&str, Headers, Filter, WatchFrom, bool); 6] = [
        ("", &[], everything.clone(), WatchFrom::Now, false),
        (
            "?name=a&name=b%2Fc&name_prefix=x/&group=g&group_prefix=&group_prefix=h",
            &[],
            filter(&["a", "b/c"], &["x/"], &["g"], &["", "h"]),
            WatchFrom::Now,
            false,
        ),
        ("?after=5", &[], everything.clone(), WatchFrom::After(Revision::Cp(5).into()), false),
        ("?initial=true&timeout_ms=500", &[], everything.clone(), WatchFrom::Now, true),
        // A browser reconnects with the same URL, so `Last-Event-ID` overrides the parameters.
        ("?initial=true", last, everything.clone(), resume.clone(), false),
        ("?after=5", last, everything, resume, false),
    ];

    for (query, headers, filter, from, initial) in cases {
        let stream = Stream::open(server.addr, &format!("/v1/cp/watch{query}"), headers).await;
        assert_eq!(stream.status(), 200, "{query}");
        let asked = cp.asked.lock().unwrap().take();
        assert_eq!(asked, Some(Asked::Watch(WatchRequest { filter, from, initial })), "{query}");
    }
}

#[tokio::test]
async fn a_watch_that_cannot_begin_is_rejected_before_the_stream() {
    let (server, cp, _) = scripted(0).await;

    // A filter has at most 256 items.
    let many = (0..257).map(|n| format!("name=n{n}")).collect::<Vec<_>>().join("&");
    let many = format!("?{many}");
    let bad: [(&str, &[(&str, &str)]); 10] = [
        ("?after=5&initial=true", &[]),
        ("?after=x", &[]),
        ("?after=5&after=5", &[]),
        ("?initial=yes", &[]),
        ("?name=", &[]),
        ("?group=..", &[]),
        ("?names=a", &[]),
        ("?timeout_ms=0", &[]),
        (&many, &[]),
        ("", &[("Last-Event-ID", "7b")]),
    ];
    for (query, headers) in bad {
        let response =
            raw::send(server.addr, "GET", &format!("/v1/cp/watch{query}"), headers, b"").await;
        assert_eq!((response.status, response.code().as_str()), (400, "malformed"), "{query}");
    }

    assert_eq!(cp.asked.lock().unwrap().take(), None);

    // A failure of the registry is an ordinary error response too. A watch changes nothing, so the
    // error has no outcome.
    let failures = [
        (WatchFailure::Compacted { oldest: Revision::Cp(40) }, 410, "revision_compacted", false),
        (WatchFailure::Failed(FailureReason::NoLeader), 503, "no_leader", true),
        (WatchFailure::Failed(FailureReason::Overloaded), 429, "overloaded", true),
    ];
    for (failure, status, code, retryable) in failures {
        cp.watches.lock().unwrap().push_back(Err(failure));
        let response = raw::send(server.addr, "GET", "/v1/cp/watch?after=1", &[], b"").await;
        assert_eq!((response.status, response.code().as_str()), (status, code));
        assert_eq!(response.json()["retryable"], retryable);
        assert_eq!(response.json().get("outcome"), None);
        assert_eq!(response.json().get("oldest").is_some(), code == "revision_compacted");
    }

    let response = raw::send(server.addr, "POST", "/v1/cp/watch", &[], b"").await;
    assert_eq!((response.status, response.header("allow")), (405, Some("GET,HEAD")));
}

#[tokio::test]
async fn the_deadline_applies_to_opening_a_watch_but_not_to_its_stream() {
    let silent = Server::start(state(Arc::new(Silent(Mode::Cp)), Arc::new(Silent(Mode::Ap)))).await;
    let response = raw::send(silent.addr, "GET", "/v1/ap/watch?timeout_ms=100", &[], b"").await;
    assert_eq!((response.status, response.code().as_str()), (504, "timeout"));

    // The stream still delivers events long after its deadline.
    let (server, _, senders) = scripted(1).await;
    let mut stream = Stream::open(server.addr, "/v1/cp/watch?timeout_ms=1", &[]).await;
    tokio::time::sleep(Duration::from_millis(400)).await;
    senders[0].send(registered("a", 1)).await.unwrap();
    assert_eq!(stream.next().await.unwrap().event, "change");
}

#[tokio::test]
async fn streams_have_permits_of_their_own() {
    let cp = Scripted::new(Mode::Cp);
    let ap = Scripted::new(Mode::Ap);
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..4).map(|_| mpsc::channel(64)).unzip();
    cp.watches.lock().unwrap().extend(receivers.into_iter().map(Ok));
    let server =
        Server::start(HttpConfig { max_streams: 2, max_in_flight: 1, ..state(cp, ap) }).await;

    let _first = Stream::open(server.addr, "/v1/cp/watch", &[]).await;
    let second = Stream::open(server.addr, "/v1/cp/watch", &[]).await;
    assert_eq!(second.status(), 200);

    let response = raw::send(server.addr, "GET", "/v1/cp/watch", &[], b"").await;
    assert_eq!((response.status, response.code().as_str()), (429, "overloaded"));
    assert_eq!(response.header("retry-after"), Some("1"));

    // Streams do not use the permits of requests.
    assert_eq!(raw::send(server.addr, "GET", "/v1/cluster", &[], b"").await.status, 200);

    // A closed stream returns its permit. `HEAD` asks whether a watch could begin, and holds
    // nothing.
    drop(second);
    let began = Instant::now();
    loop {
        let response = raw::send(server.addr, "HEAD", "/v1/cp/watch", &[], b"").await;
        if response.status == 200 {
            assert_eq!(
                (response.header("content-type"), response.body.as_str()),
                (Some("text/event-stream"), "")
            );
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(20), "a permit was not given back");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    drop(senders);
}

#[tokio::test]
async fn a_reader_that_stops_reading_blocks_nobody() {
    let (server, _, senders) = scripted(2).await;
    let lazy = Stream::open(server.addr, "/v1/cp/watch", &[]).await;
    let mut eager = Stream::open(server.addr, "/v1/cp/watch", &[]).await;

    // Like a real feed, the loop does not wait for the slow reader. It counts the events that do
    // not fit into that reader's channel.
    let mut rejected = 0;
    let long = |revision| {
        let meta = format!(r#"{{"long":"{}"}}"#, "x".repeat(8_000)).parse().unwrap();
        message(WatchEvent::State(vec![Entry { meta, ..entry("n", revision) }]), None)
    };

    for revision in 1..=3_000 {
        rejected += usize::from(senders[0].try_send(long(revision)).is_err());
        senders[1].send(registered("n", revision)).await.unwrap();
        if revision % 10 == 0 {
            for _ in 0..10 {
                assert_eq!(eager.next().await.unwrap().event, "change");
            }
        }
    }

    // The server takes only what fits in its own and the sockets' buffers: a few of these 24 MiB.
    assert!(rejected > 500, "only {rejected} were not taken");
    drop(lazy);
}

#[tokio::test]
async fn a_stopping_server_ends_its_streams_immediately() {
    let cp = Scripted::new(Mode::Cp);
    let (_sender, receiver) = mpsc::channel(4);
    cp.watches.lock().unwrap().push_back(Ok(receiver));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let serving = tokio::spawn(serve_with(
        ServeOptions::default(),
        listener,
        router(state(cp, Scripted::new(Mode::Ap))),
        async {
            let _ = stopped.await;
        },
    ));

    let mut stream = Stream::open(addr, "/v1/cp/watch", &[]).await;

    let began = Instant::now();
    drop(stop);
    assert_eq!(stream.next().await, None);
    serving.await.unwrap().unwrap();

    // The server has not waited for the 5 seconds that it grants to requests in progress.
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
}

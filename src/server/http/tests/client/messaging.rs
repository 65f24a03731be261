//! Messages of the Rust client: sent at most once, and read by inboxes that change servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_api::{Code, FailureReason, Recipient, Rejection};
use quorate_client::{Cause, Error, InboxUpdate};
use serde_json::json;
use test_support::inbox::{SOON, client, next, next_received, text};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::http::tests::support::{
    MemoryMessaging, Server, reference, reference_backends, state_of,
};
use crate::service::Backends;

/// The response to `/livez`.
const LIVEZ_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

/// Starts a server that passes `/livez`, and sends this response to all other requests. Returns its
/// address and a request counter.
async fn start_canned_server(response: &'static str) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let asked = Arc::new(AtomicUsize::new(0));
    let count = asked.clone();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4_096];
            let _ = stream.read(&mut request).await;
            if request.starts_with(b"GET /livez") {
                let _ = stream.write_all(LIVEZ_RESPONSE).await;
                continue;
            }

            count.fetch_add(1, Ordering::Relaxed);
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });

    (addr, asked)
}

#[tokio::test]
async fn a_message_arrives_in_every_inbox_and_failures_are_distinguished() {
    let server = Server::start(reference()).await;
    let client = client([server.url().as_str()]);

    // A message without an open inbox is not an error, and is not stored for later.
    assert_eq!(client.send("n", "to nobody").await, Ok(0));
    let mut inboxes = [client.inbox("n").unwrap(), client.inbox("n").unwrap()];
    for inbox in &mut inboxes {
        inbox.opened().await.unwrap();
    }

    assert_eq!(client.send("n", &json!({ "a": [1.5, null] })).await, Ok(2));
    assert_eq!(client.publish("n", "x").await, Ok(2));

    for inbox in &mut inboxes {
        let InboxUpdate::Message(message) = next(inbox).await else { panic!() };
        assert_eq!(message.to, Recipient::Name("n".parse().unwrap()));
        assert_eq!(
            (message.token.to_string().as_str(), &*message.text),
            ("7", r#"{"a":[1.5,null]}"#)
        );

        let InboxUpdate::Message(message) = next(inbox).await else { panic!() };
        assert_eq!((message.to, &*message.text), (Recipient::Group("n".parse().unwrap()), "\"x\""));
    }

    // `MemoryMessaging` treats `nobody` as a free name, and `cut` as a lack of quorum.
    assert_eq!(
        client.send("nobody", "x").await,
        Err(Error::Rejected(Box::new(Rejection::NotFound)))
    );
    let sent = client.with_timeout(Duration::from_millis(300)).send("cut", "x").await;
    assert_eq!(sent.unwrap_err().cause(), Some(&Cause::Server(FailureReason::NoQuorum)));

    // The message is too long once it is quoted, and `..` is not a valid name.
    assert!(matches!(client.send("n", &"x".repeat(65_535)).await, Err(Error::Invalid(_))));
    assert!(matches!(client.send("..", "x").await, Err(Error::Invalid(_))));
}

#[tokio::test]
async fn a_message_is_sent_again_only_if_it_was_certainly_not_sent() {
    let state = reference();
    let server = Server::start(state).await;
    let url = server.url();
    let mut inbox = client([url.as_str()]).inbox("n").unwrap();
    inbox.opened().await.unwrap();

    let send_through = |first: SocketAddr| {
        let first = format!("http://{first}");
        let client = client([first.as_str(), url.as_str()]);
        async move { client.send("n", "x").await }
    };

    // The first server has read the message, and may have delivered it.
    for lost in [
        "",
        "HTTP/1.1 200 OK\r\nContent-Length: 20\r\n\r\n{\"rec",
        "HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n",
    ] {
        let (first, asked) = start_canned_server(lost).await;
        let sent = send_through(first).await;
        assert!(matches!(sent, Err(Error::Unknown(_))), "{lost:?}: {sent:?}");
        assert_eq!(asked.load(Ordering::Relaxed), 1);
    }

    // Here the message was certainly not sent, so the next server gets it.
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    assert_eq!(send_through(closed).await, Ok(1));

    // The same holds if the first server responds with the outcome `not_applied`.
    let rejected = concat!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\n\
         Quorate-Revision: 1\r\n",
        "Content-Length: 100\r\n\r\n",
        r#"{"title":"x","status":503,"code":"no_leader","outcome":"not_applied","#,
        r#""retryable":true, "detail":"x"}"#
    );
    let (first, _) = start_canned_server(rejected).await;
    assert_eq!(send_through(first).await, Ok(1));

    // No message arrived twice.
    assert_eq!(client([url.as_str()]).send("n", "last").await, Ok(1));
    let came = [next(&mut inbox).await, next(&mut inbox).await, next(&mut inbox).await].map(text);
    assert_eq!(came, ["\"x\"", "\"x\"", "\"last\""]);
}

#[tokio::test]
async fn an_inbox_continues_at_another_server_after_a_gap() {
    // Both servers share their inboxes, like the servers of one cluster.
    let messaging = Arc::new(MemoryMessaging::default());
    let start = || {
        Server::start(state_of(Backends { messages: messaging.clone(), ..reference_backends() }))
    };
    let servers = [start().await, start().await];
    let urls = servers.each_ref().map(Server::url);
    let mut inbox = client(urls.each_ref().map(String::as_str)).inbox("n").unwrap();
    inbox.opened().await.unwrap();

    let sender = client([urls[1].as_str()]);
    assert_eq!(sender.send("n", &1).await, Ok(1));
    assert_eq!(text(next(&mut inbox).await), "1");

    // The inbox's server stops. The client cannot know how many messages it has missed.
    let [first, _second] = servers;
    drop(first);
    assert_eq!(next_received(&mut inbox).await, InboxUpdate::Gap { lost: None });

    // The old inbox may still count as a receiver.
    let sent = sender.send("n", &2).await;
    assert!(matches!(sent, Ok(1..)), "{sent:?}");
    assert_eq!(text(next(&mut inbox).await), "2");
}

#[tokio::test]
async fn gaps_are_reported_and_events_of_later_versions_are_ignored() {
    // The field `more` and the event `weather` stand for additions of a later version.
    let stream = concat!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n\
         retry: 1000\n\n",
        "event: message\ndata: {\"group\":\"g\",\"token\":\"7\",\"message\":1,\"more\":2}\n\n",
        "event: weather\ndata: {\"fine\":true}\n\n:\n\n",
        "event: gap\ndata: {\"lost\":3}\n\n",
        "event: message\ndata: {\"token\":\"7\",\"message\":1}\n\n",
    );
    let (addr, asked) = start_canned_server(stream).await;
    let mut inbox = client([format!("http://{addr}").as_str()]).inbox("o").unwrap();

    assert_eq!(text(next(&mut inbox).await), "1");
    assert_eq!(next(&mut inbox).await, InboxUpdate::Gap { lost: Some(3) });

    // A message without a recipient cannot be read, so the stream is opened again.
    assert!(matches!(next(&mut inbox).await, InboxUpdate::Interrupted(Cause::InvalidResponse(_))));
    assert_eq!(next(&mut inbox).await, InboxUpdate::Gap { lost: None });
    assert_eq!(asked.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_rejected_inbox_is_an_error() {
    let rejected = concat!(
        "HTTP/1.1 401 Unauthorized\r\nContent-Type: application/problem+json\r\n\
         Content-Length: 82\r\n\r\n",
        r#"{"title":"x","status":401,"code":"unauthorized","detail":"show","retryable":false}"#
    );
    let (addr, _) = start_canned_server(rejected).await;
    let mut inbox = client([format!("http://{addr}").as_str()]).inbox("o").unwrap();

    let opened = timeout(SOON, inbox.opened()).await.unwrap();
    let rejected = opened.unwrap_err();
    assert!(
        matches!(rejected.cause(), Some(Cause::Rejected { code: Code::Unauthorized, .. })),
        "{rejected}"
    );
}

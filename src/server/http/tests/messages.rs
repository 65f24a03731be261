//! Messages over HTTP: what is sent, who reads it, and what is rejected.

use std::sync::Arc;

use quorate_api::{Action, ApToken, Condition, Mode, Outcome, Token};
use test_kit::text;
use test_support::raw;
use test_support::stream::Stream;

use super::subjects::{Direct, Subject, TestCluster};
use super::support::{Server, reference, reference_backends, state_of};
use crate::http::HttpConfig;
use crate::tests::clusters::register;

async fn send(server: &Server, path: &str, body: &str) -> raw::HttpResponse {
    raw::send(server.addr, "POST", path, &[], body.as_bytes()).await
}

#[tokio::test]
async fn a_message_goes_from_its_sender_to_every_inbox() {
    let server = Server::start(reference()).await;

    // Without an open inbox, a message has no receivers.
    assert_eq!(
        send(&server, "/v1/cp/names/n/messages", r#"{"message": {"a": 1}}"#).await.body,
        r#"{"receivers":0}"#
    );

    let mut one = Stream::open(server.addr, "/v1/cp/inbox/n", &[]).await;
    let mut two = Stream::open(server.addr, "/v1/cp/inbox/n", &[]).await;
    for header in ["content-type: text/event-stream", "cache-control: no-store", "quorate-mode: cp"]
    {
        assert!(one.head.contains(header), "{}", one.head);
    }

    let text = "{\"message\": [1.50, \"a\\nb\",\n null] }";
    let response = send(&server, "/v1/cp/names/n/messages", text).await;
    assert_eq!((response.status, response.body.as_str()), (200, r#"{"receivers":2}"#));
    for inbox in [&mut one, &mut two] {
        let event = inbox.next().await.unwrap();

        // The message arrives exactly as it was sent, except for white space.
        let data = r#"{"name":"n","token":"7","message":[1.50,"a\nb",null]}"#;
        assert_eq!((event.event.as_str(), event.data.as_str(), event.id), ("message", data, None));
    }

    // A message to a group names the group, and carries a fencing token of its mode.
    let response = send(&server, "/v1/ap/groups/n/messages", r#"{"message":"x"}"#).await;
    assert_eq!((response.status, response.body.as_str()), (200, r#"{"receivers":2}"#));
    assert_eq!(one.next().await.unwrap().data, r#"{"group":"n","token":"7.1.2.3","message":"x"}"#);
}

#[tokio::test]
async fn a_message_without_a_recipient_or_with_a_malformed_body_is_rejected() {
    let server = Server::start(reference()).await;

    // `MemoryMessaging` treats `nobody` as a free name, and `cut` as a lack of quorum.
    let long = format!(r#"{{"message":"{}"}}"#, "x".repeat(64 * 1024));
    let cases = [
        ("/v1/cp/names/nobody/messages", r#"{"message":1}"#, 404, "not_found"),
        ("/v1/cp/names/cut/messages", r#"{"message":1}"#, 503, "no_quorum"),
        ("/v1/cp/names/n/messages", "", 400, "malformed"),
        ("/v1/cp/names/n/messages", "{", 400, "malformed"),
        ("/v1/cp/names/n/messages", "{}", 422, "wrong_shape"),
        ("/v1/cp/names/n/messages", r#"{"message":1,"to":2}"#, 422, "wrong_shape"),
        ("/v1/cp/names/n/messages", &long, 413, "too_large"),
        ("/v1/cp/names/n/messages?w=2", r#"{"message":1}"#, 400, "malformed"),
        ("/v1/ap/groups/../messages", r#"{"message":1}"#, 400, "malformed"),
    ];

    for (path, body, status, code) in cases {
        let response = send(&server, path, body).await;
        assert_eq!(response.status, status, "{path} {body:.40}: {}", response.body);
        let problem = response.json();
        assert_eq!(problem["code"], code);

        // None of these messages was sent, so a retry cannot deliver one twice.
        assert_eq!(problem["outcome"], "not_applied", "{problem}");
    }

    // An inbox needs a valid owner, and has no position to resume from.
    for path in ["/v1/cp/inbox/", "/v1/cp/inbox/a%00b", "/v1/cp/inbox/n?after=1"] {
        let response = raw::send(server.addr, "GET", path, &[], b"").await;
        assert!(matches!(response.status, 400 | 404), "{path}: {}", response.status);
    }

    let response = raw::send(server.addr, "GET", "/v1/cp/names/n/messages", &[], b"").await;
    assert_eq!(response.status, 405);
}

#[tokio::test]
async fn an_inbox_counts_against_the_stream_limit() {
    let backends = reference_backends();
    let messages = Arc::clone(&backends.messages);
    let server = Server::start(HttpConfig { max_streams: 1, ..state_of(backends) }).await;

    let first = Stream::open(server.addr, "/v1/cp/inbox/a", &[]).await;
    assert_eq!(first.status(), 200);

    let rejected = raw::send(server.addr, "GET", "/v1/cp/inbox/b", &[], b"").await;
    assert_eq!((rejected.status, rejected.json()["code"].as_str()), (429, Some("overloaded")));

    // A reader that does not read blocks nobody, and is notified of the gap.
    for _ in 0..2_000 {
        let text = format!("\"{}\"", "x".repeat(60_000)).into();
        let to = quorate_api::Recipient::Name("a".parse().unwrap());
        let mode = quorate_api::Mode::Cp;
        messages.send(mode, to, text, None, tokio::time::Instant::now()).await.unwrap();
    }

    let mut first = first;
    loop {
        let event = first.next().await.expect("a gap before the end");
        if event.event == "gap" {
            assert!(event.data.starts_with(r#"{"lost":"#), "{}", event.data);
            break;
        }
    }
}

#[tokio::test]
async fn metadata_and_messages_that_would_break_a_reader_are_rejected() {
    let server = Server::start(reference()).await;

    // The limits are 100 characters for a number, 30 for a number with an exponent, and 32 levels
    // of nesting. The object around each value below is one of these levels.
    let nested = |levels: usize| format!("{}1{}", "[".repeat(levels), "]".repeat(levels));
    let good = [
        "5e-324",
        "-1.7976931348623157e308",
        &"9".repeat(100),
        r#""\ud83d\ude00 \" \\""#,
        &nested(31),
    ]
    .map(str::to_owned);

    // These values exceed a limit, overflow an `f64`, contain half of a surrogate pair, or use a
    // key that is special to serde_json.
    let bad = [
        format!("1{}e-20", "0".repeat(320)),
        format!("0e{}", "9".repeat(40)),
        "9".repeat(101),
        "1e999".to_owned(),
        "1.7976931348623159e308".to_owned(),
        r#""\ud800""#.to_owned(),
        r#"{"\udc00":1}"#.to_owned(),
        r#"{"$serde_json::private::RawValue":"x"}"#.to_owned(),
        nested(32),
    ];

    // The content of a string counts neither as a number nor as nesting.
    let text = format!("\"{} 1e999\"", "[".repeat(200));

    let cases = good
        .iter()
        .chain([&text])
        .map(|value| (value, 200))
        .chain(bad.iter().map(|value| (value, 422)));

    // The member exists beforehand, so that every accepted `PUT` gets 200, and none gets 201.
    raw::send(server.addr, "PUT", "/v1/cp/groups/g/members/m", &[], b"").await;
    for (value, status) in cases {
        for (method, path, key) in [("PUT", "members/m", "meta"), ("POST", "messages", "message")] {
            let body = format!(r#"{{"{key}":{{"a":{value}}}}}"#);
            let response = raw::send(
                server.addr,
                method,
                &format!("/v1/cp/groups/g/{path}"),
                &[],
                body.as_bytes(),
            )
            .await;
            assert_eq!(response.status, status, "{key} {value}: {}", response.body);
        }
    }
}

/// A node drops a message exactly if its registry says that the grant has ended.
#[tokio::test]
async fn a12_a_grant_has_ended_once_it_is_replaced_or_deleted_but_not_while_it_is_on_its_way() {
    let cluster = TestCluster::start().await;
    for mode in Mode::ALL {
        let registry = cluster.registry(mode);
        let subject = Direct(registry.clone());
        let take_over = async |owner: &str| {
            let action = register("n", owner).with_condition(Condition::Takeover);
            let Outcome::Granted { entry, .. } = subject.execute(action).await else {
                panic!("{mode} has not granted the name");
            };
            entry
        };

        // The same owner gets the name again, so only the fencing token tells the grants apart.
        let first = take_over("a").await;
        assert!(!registry.has_ended(&first.holder, first.token), "{mode}");
        take_over("b").await;
        let last = take_over("a").await;
        assert!(registry.has_ended(&first.holder, first.token), "{mode}");
        assert!(!registry.has_ended(&last.holder, last.token), "{mode}");

        subject.execute(Action::Unregister { name: text("n"), token: None }).await;
        assert!(registry.has_ended(&last.holder, last.token), "{mode}");

        // The sender's node can be ahead of the recipient's.
        let future = match last.token {
            Token::Cp(revision) => Token::Cp(revision + 2),
            Token::Ap(token) => Token::Ap(ApToken { number: token.number + 100, ..token }),
        };
        assert!(!registry.has_ended(&last.holder, future), "{mode}");
    }
}

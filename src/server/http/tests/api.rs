//! API tests that do not fit a script: sizes, odd bytes, the OpenAPI description, the guide's
//! table.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::path::quote;
use quorate_api::{
    Action, Code, Condition, FailureReason, Meta, Mode, Name, Outcome, Owner, Query, QueryResult,
    Rejection, format_code_table,
};
use quorate_client::{Call, CallOptions, Cause, CommandError, ServerClient};
use test_kit::root;
use test_support::raw;

use super::support::{
    FixedCluster, Scripted, Server, reference, reference_backends, state, state_of,
};
use crate::registry::CommandFailure;
use crate::service::Backends;

fn register(name: &Name, owner: &str) -> Action {
    Action::Register {
        name: name.clone(),
        owner: owner.parse().unwrap(),
        meta: Meta::empty(),
        lease: None,
        condition: Condition::Free,
    }
}

#[tokio::test]
async fn any_name_round_trips_through_a_path() {
    let server = Server::start(reference()).await;
    let caller = ServerClient::new(&server.url()).unwrap();
    let options = CallOptions::default();

    // Each of these characters takes 4 bytes, and a name has at most 512.
    let longest = "\u{1F600}".repeat(128);
    for name in [
        "a/b",
        "100%",
        "%2F",
        "a+b",
        "a b",
        "?x=1&y",
        "#",
        "日本",
        "~.-_",
        "...",
        longest.as_str(),
        "\\\"<>",
    ] {
        let name: Name = name.parse().unwrap();
        let reply =
            caller.call(Call::execute(Mode::Cp, &register(&name, "x")), &options).await.unwrap();
        let Outcome::Granted { entry, .. } = reply.value else { panic!("{reply:?}") };

        let query = Query::Whereis { name: name.clone(), token: Some(entry.token) };
        assert_eq!(
            caller.call(Call::query(Mode::Cp, &query), &options).await.unwrap().value,
            QueryResult::Entry(entry)
        );
    }

    // As some users would type it: non-Latin letters and a plus, not escaped.
    let result = raw::send(server.addr, "GET", "/v1/cp/names/日本", &[], b"").await;
    assert_eq!(result.json()["name"], "日本");
    let result = raw::send(server.addr, "GET", "/v1/names/a+b", &[], b"").await;
    assert_eq!(result.json()["name"], "a+b");
}

#[tokio::test]
async fn oversized_input_is_rejected() {
    let server = Server::start(reference()).await;

    // A name and an owner have at most 512 bytes.
    let too_long = "\u{1F600}".repeat(128) + "x";
    let path = format!("/v1/cp/names/{}", quote(&too_long));
    let response = raw::send(server.addr, "PUT", &path, &[], br#"{"owner":"x"}"#).await;
    assert_eq!((response.status, response.code().as_str()), (400, "malformed"));
    let body = format!(r#"{{"owner":"{too_long}"}}"#);
    let response = raw::send(server.addr, "PUT", "/v1/cp/names/a", &[], body.as_bytes()).await;
    assert_eq!((response.status, response.code().as_str()), (400, "malformed"));

    let body = format!(r#"{{"owner":"x","meta":{{"m":"{}"}}}}"#, "m".repeat(16 * 1024));
    let response = raw::send(server.addr, "PUT", "/v1/cp/names/a", &[], body.as_bytes()).await;
    assert_eq!((response.status, response.code().as_str()), (413, "too_large"));

    // The limit of metadata includes its keys and punctuation, but not its white space.
    // The `ap` registry of this server fails every command that reaches it.
    for (path, owner, kib, accepted) in [
        ("/v1/cp/names/large", r#""owner":"x","#, 700, 201),
        ("/v1/ap/names/large", r#""owner":"x","#, 16, 503),
        ("/v1/cp/groups/g/members/large", "", 16, 201),
    ] {
        for (excess, status) in [(1, 413), (0, accepted)] {
            let text = "m".repeat(kib * 1024 - r#"{"m":""}"#.len() + excess);
            let body = format!(r#"{{{owner}"meta":{{ "m": "{text}" }}}}"#);
            let headers = [("Quorate-Large-Meta", "true")];
            let response = raw::send(server.addr, "PUT", path, &headers, body.as_bytes()).await;
            assert_eq!(response.status, status, "{path}");
        }
    }

    // A body has at most 1 MiB, even if it is mostly white space.
    let body = format!(r#"{{"owner":"x"{}}}"#, " ".repeat(1 << 20));
    let response = raw::send(server.addr, "PUT", "/v1/cp/names/a", &[], body.as_bytes()).await;
    assert_eq!((response.status, response.code().as_str()), (413, "too_large"));
    assert_eq!(response.header("connection"), Some("close"));

    // A client that writes the whole body before it reads gets a response, not a connection reset.
    let body = vec![b' '; 4 << 20];
    for _ in 0..10 {
        let response = raw::send(server.addr, "PUT", "/v1/cp/names/a", &[], &body).await;
        assert_eq!((response.status, response.code().as_str()), (413, "too_large"));
    }

    // The limit also applies to a chunked body, whose length is not announced.
    let chunk = format!("{:x}\r\n{}\r\n", 1 << 19, " ".repeat(1 << 19));
    let request = format!(
        "PUT /v1/cp/names/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n\
         {chunk}{chunk}{chunk}0\r\n\r\n"
    );
    let response = raw::exchange(server.addr, request.as_bytes()).await;
    assert_eq!((response.status, response.code().as_str()), (413, "too_large"));
}

#[tokio::test]
async fn invalid_utf8_is_rejected() {
    let server = Server::start(reference()).await;

    let response =
        raw::send(server.addr, "PUT", "/v1/cp/names/a", &[], b"{\"owner\":\"\xff\"}").await;
    assert_eq!((response.status, response.code().as_str()), (400, "malformed"));

    // Half of a surrogate pair has no encoding in UTF-8.
    let response = raw::send(
        server.addr,
        "PUT",
        "/v1/cp/names/a",
        &[],
        br#"{"owner":"x","meta":{"a":"\ud800"}}"#,
    )
    .await;
    assert_eq!(response.status, 422, "{}", response.code());

    // A recursive parser would overflow its stack on this nesting.
    let deep =
        format!(r#"{{"owner":"x","meta":{{"a":{}{}}}}}"#, "[".repeat(5_000), "]".repeat(5_000));
    let response = raw::send(server.addr, "PUT", "/v1/cp/names/a", &[], deep.as_bytes()).await;
    assert_eq!(response.status, 422, "{}", response.code());
}

#[tokio::test]
async fn curls_default_headers_are_accepted() {
    let server = Server::start(reference()).await;

    // `curl -d` labels its body as a form, even if the body is JSON.
    let request = "PUT /v1/cp/names/a HTTP/1.1\r\nHost: localhost\r\nUser-Agent: curl/8\r\n\
        Accept: */*\r\nContent-Length: 13\r\nContent-Type: application/x-www-form-urlencoded\r\n\
        Connection: close\r\n\r\n{\"owner\":\"x\"}";
    assert_eq!(raw::exchange(server.addr, request.as_bytes()).await.status, 201);
}

#[tokio::test]
async fn fault_routes_do_not_exist_unless_faults_are_enabled() {
    let cluster = Arc::new(FixedCluster::new(false));
    let server = Server::start(state_of(Backends { cluster, ..reference_backends() })).await;

    for (method, path) in [
        ("GET", "/v1/faults"),
        ("PUT", "/v1/faults"),
        ("DELETE", "/v1/faults"),
        ("GET", "/v1/faults/probe"),
    ] {
        let response = raw::send(server.addr, method, path, &[], b"").await;
        assert_eq!(
            (response.status, response.code().as_str()),
            (404, "no_such_route"),
            "{method} {path}"
        );
    }
}

#[tokio::test]
async fn a_client_that_disables_forwarding_is_redirected_to_the_leader() {
    let cp = Scripted::new(Mode::Cp);
    let server = Server::start(state(cp.clone(), Scripted::new(Mode::Ap))).await;
    let caller = ServerClient::new(&server.url()).unwrap();
    let options = CallOptions { forward: false, ..CallOptions::default() };
    let action = register(&"a b".parse().unwrap(), "x");

    for (leader, location) in [
        (Some(2), Some("http://127.0.0.1:7402/v1/cp/names/a%20b?forward=redirect")),
        // This node's client address is unknown.
        (Some(3), None),
        (None, None),
    ] {
        *cp.outcome.lock().unwrap() =
            Err(CommandFailure::NotApplied(FailureReason::NotLeader { leader }));
        let result = caller.call(Call::execute(Mode::Cp, &action), &options).await;
        assert_eq!(
            result,
            Err(CommandError::NotApplied(Cause::Server(FailureReason::NotLeader { leader })))
        );

        let path = "/v1/cp/names/a%20b?forward=redirect";
        let response = raw::send(server.addr, "PUT", path, &[], br#"{"owner":"x"}"#).await;
        assert_eq!(response.header("location"), location);
        assert_eq!(response.status, if location.is_some() { 307 } else { 503 });
    }
}

#[tokio::test]
async fn two_writers_cannot_silently_overwrite_each_others_metadata() {
    let server = Server::start(reference()).await;
    let caller = ServerClient::new(&server.url()).unwrap();
    let options = CallOptions::default();
    let name: Name = "a".parse().unwrap();

    let first =
        caller.call(Call::execute(Mode::Cp, &register(&name, "x")), &options).await.unwrap();
    let Outcome::Granted { entry, .. } = first.value else { panic!("{first:?}") };

    // Both writers have read the same revision.
    let update = |meta: &str| Action::Register {
        name: name.clone(),
        owner: "x".parse::<Owner>().unwrap(),
        meta: meta.parse().unwrap(),
        lease: None,
        condition: Condition::Unchanged(entry.revision.clone()),
    };

    let one = caller.call(Call::execute(Mode::Cp, &update(r#"{"by":1}"#)), &options).await.unwrap();
    assert!(matches!(one.value, Outcome::Held { .. }));

    let two = caller.call(Call::execute(Mode::Cp, &update(r#"{"by":2}"#)), &options).await.unwrap();
    let Outcome::Rejected(Rejection::RevisionStale { current: Some(current) }) = two.value else {
        panic!("{two:?}")
    };
    assert_eq!(current.meta.as_str(), r#"{"by":1}"#);
}

#[tokio::test]
async fn the_plain_requests_work() {
    let server = Server::start(reference()).await;
    let caller = ServerClient::new(&server.url()).unwrap();
    let timeout = Duration::from_secs(2);
    let options = CallOptions::with_timeout(timeout);

    assert_eq!(caller.call(Call::cluster(), &options).await.unwrap().leader, Some(2));

    // The cluster has the conflicts `c1` and `c2`, so there are two pages of one record.
    let page = caller.call(Call::conflicts(None, 1), &options).await.unwrap();
    assert_eq!((page.conflicts.len(), page.next.as_deref()), (1, Some("c1")));
    assert_eq!(caller.call(Call::conflicts(Some("c1"), 1), &options).await.unwrap().next, None);

    caller.call(Call::acknowledge_conflict("c2"), &options).await.unwrap();
    let none = caller.call(Call::acknowledge_conflict("c3"), &options).await;
    let Err(CommandError::NotApplied(cause)) = none else { panic!("{none:?}") };
    assert!(matches!(cause, Cause::Rejected { code: Code::NotFound, .. }), "{cause:?}");

    let mut faults = caller.call(Call::faults(), &options).await.unwrap();
    faults.peers.entry(2).or_default().incoming.drop = true;
    assert_eq!(caller.call(Call::set_faults(&faults), &options).await.unwrap(), faults);
    assert!(caller.call(Call::probe(timeout), &options).await.unwrap()[&2]);

    // `cp` is ready, and `ap` is still starting.
    assert!(caller.call(Call::ready(Some(Mode::Cp)), &options).await.unwrap().ready);
    assert_eq!(
        caller.call(Call::ready(Some(Mode::Ap)), &options).await,
        Err(Cause::Server(FailureReason::Starting))
    );
}

#[tokio::test]
async fn every_route_is_described_with_the_parameters_that_it_takes() {
    let server = Server::start(reference()).await;
    let described = raw::send(server.addr, "GET", "/openapi.json", &[], b"").await.json();

    for (path, item) in described["paths"].as_object().unwrap() {
        for (method, operation) in
            item.as_object().unwrap().iter().filter(|(key, _)| *key != "parameters")
        {
            // These routes accept any parameters.
            if path == "/livez" || path == "/metrics" {
                continue;
            }

            // Without its braces, the name of a path parameter serves as its value.
            let at = path.replace("{mode}", "cp").replace(['{', '}'], "");
            let method = method.to_uppercase();
            let unknown =
                raw::send(server.addr, &method, &format!("{at}?undescribed=1"), &[], b"").await;
            assert_eq!(unknown.code(), "malformed", "{method} {at}");

            // A described parameter may be rejected for its value, but never for its name.
            let parameters = operation["parameters"].as_array().unwrap();
            for parameter in parameters.iter().filter(|parameter| parameter["in"] == "query") {
                let name = parameter["name"].as_str().unwrap();

                // Make sure that the request is rejected, because a stream would never end.
                let late = if name == "timeout_ms" { "" } else { "&timeout_ms=0" };
                let response =
                    raw::send(server.addr, &method, &format!("{at}?{name}=%00{late}"), &[], b"")
                        .await;
                assert!(
                    !response.body.contains("unknown parameter"),
                    "{method} {at}: {}",
                    response.body
                );
            }
        }
    }
}

#[tokio::test]
async fn every_response_is_described_by_its_own_status() {
    let server = Server::start(reference()).await;
    let described = raw::send(server.addr, "GET", "/openapi.json", &[], b"").await;
    assert_eq!(described.header("content-type"), Some("application/json"));
    let document = described.json();
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1."));

    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in
            item.as_object().unwrap().iter().filter(|(key, _)| *key != "parameters")
        {
            // Any route can fail with these statuses, so each must list them.
            let responses = operation["responses"].as_object().unwrap();
            assert!(!responses.contains_key("default"), "{method} {path}");
            for status in ["400", "401", "403", "429", "500"] {
                assert!(responses.contains_key(status), "{method} {path} {status}");
            }

            let has_body = operation.get("requestBody").is_some();
            assert!(!has_body || responses.contains_key("422"), "{method} {path}");

            // Every response that is not a success is a problem document.
            for (status, response) in
                responses.iter().filter(|(status, _)| status.as_str() >= "300")
            {
                let content = response["content"].as_object().unwrap();
                assert!(
                    content.contains_key("application/problem+json"),
                    "{method} {path} {status}"
                );
            }
        }
    }

    same_as_golden("openapi.json", &format!("{}\n", described.body));
}

#[test]
fn the_guides_status_table_matches_the_code() {
    let printed = format_code_table();
    same_as_golden("status.txt", &printed);

    let guide = std::fs::read_to_string(root().join("docs/reference/http-api.md")).unwrap();
    assert!(
        guide.contains(&printed),
        "docs/reference/http-api.md has an outdated table of statuses"
    );
}

/// Asserts that a text equals its golden file. `UPDATE_GOLDENFILES=1` rewrites the file first.
fn same_as_golden(file: &str, printed: &str) {
    let path = root().join("tests/data/golden").join(file);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|set| set == "1") {
        std::fs::write(&path, printed).unwrap();
    }

    let golden = std::fs::read_to_string(&path).unwrap();
    assert!(golden == printed, "{file} has changed; UPDATE_GOLDENFILES=1 regenerates it");
}

//! Limits on the resources that clients hold: slow request bodies and unread responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use quorate_api::{
    Entry, Holder, Mode, Outcome, Permissions, Provenance, QueryResult, Rejection, Reply, Revision,
    Token, UnixMillis,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use test_support::raw;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use super::support::{Scripted, Server, reference, state, with_credentials};
use crate::http::{HttpConfig, ServeOptions, router};
use crate::limits::ConnectionLimits;
use crate::service::Credentials;
use crate::trust::Trusted;
use crate::{Rights, create_credential};

/// The time limit for something that must happen. It is generous, because the machine may be busy.
const SOON: Duration = Duration::from_secs(20);

/// The body of a minimal registration.
const OWNER: &[u8] = br#"{"owner":"o"}"#;

/// The total size of the metadata in [`long_list`].
pub const LONG: usize = 900 * 16_000;

/// Returns an entry with exactly 16,000 bytes of metadata.
fn entry(at: usize) -> Entry {
    Entry {
        holder: Holder::Owner(format!("n{at}").parse().unwrap(), "o".parse().unwrap()),
        meta: format!("{{\"m\":\"{}\"}}", "x".repeat(16_000 - 8)).parse().unwrap(),
        lease: None,
        token: Token::Cp(1),
        revision: Revision::Cp(1),
        node: 1,
        since: UnixMillis(0),
        hidden: false,
        lingering: false,
        counters: None,
    }
}

fn reply<T>(value: T) -> Reply<T> {
    Reply { value, revision: Revision::Cp(1), provenance: Provenance::default() }
}

/// Returns a registry whose response is too long for the socket buffers of a client that does not
/// read.
pub fn long_list() -> Arc<Scripted> {
    let cp = Scripted::new(Mode::Cp);
    let entries = (0..900).map(entry).collect();
    *cp.result.lock().unwrap() = Ok(reply(QueryResult::Entries { entries, next: None }));
    cp
}

/// Asks for names, and reads one byte of the response.
pub async fn unread(addr: SocketAddr) -> TcpStream {
    // A small receive buffer keeps most of the response at the server.
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(8 * 1024).unwrap();
    let mut stream = socket.connect(addr).await.unwrap();

    stream
        .write_all(b"GET /v1/cp/names HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();

    assert_eq!(timeout(SOON, stream.read_u8()).await.unwrap().unwrap(), b'H');
    stream
}

/// Starts a registration, sends this part of the body, and stops.
async fn begin_registration(addr: SocketAddr, headers: &str, part: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let head =
        format!("PUT /v1/cp/names/a?timeout_ms=30000 HTTP/1.1\r\nHost: x\r\n{headers}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(part).await.unwrap();
    stream
}

/// Repeats a request until its response has the wanted status.
async fn wait_for_status(mut status: impl AsyncFnMut() -> u16, wanted: u16) {
    let begun = Instant::now();
    while status().await != wanted {
        assert!(begun.elapsed() < SOON, "{wanted} does not come");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn long_requests_beyond_the_memory_of_connections_get_429_and_evict_nothing() {
    let limits = ConnectionLimits { bytes: 8 << 20, ..ConnectionLimits::default() };
    let options = ServeOptions { limits, ..ServeOptions::default() };
    let server = Server::start_with(options, router(reference())).await;

    // The padding makes a request long without changing its meaning.
    let padding = [b' '; 10_000];
    let body = [&padding, OWNER].concat();
    let length = format!("Content-Length: {}", body.len());
    let put = async |body| raw::send(server.addr, "PUT", "/v1/cp/names/a", &[], body).await;
    assert_eq!(put(OWNER).await.status, 201);

    // Unfinished long requests pile up until a complete one no longer fits.
    let mut unfinished = Vec::new();
    let rejected = loop {
        let response = put(&body).await;
        if response.status != 200 {
            break response;
        }
        assert!(unfinished.len() < 100, "so many requests cannot fit");
        unfinished.push(begin_registration(server.addr, &length, &padding).await);
    };

    assert_eq!(rejected.status, 429);
    assert_eq!(rejected.json()["outcome"], "not_applied");
    assert_eq!(put(OWNER).await.status, 200, "short requests still fit");

    // No unfinished request was evicted, so each can still be completed. The last one is left out,
    // because it may have arrived after the room ran out.
    unfinished.pop();
    for stream in &mut unfinished {
        stream.write_all(OWNER).await.unwrap();
        let mut status = [0; 12];
        timeout(SOON, stream.read_exact(&mut status)).await.unwrap().unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }

    assert_eq!(put(&body).await.status, 200, "idle connections leave room");
}

#[tokio::test]
async fn only_received_body_bytes_count_against_the_limit() {
    // This process has both ends of 300 connections, and a terminal on macOS allows 256 files.
    let files = getrlimit(Resource::Nofile);
    let current = files.current.map(|current| current.max(1_024));
    setrlimit(Resource::Nofile, Rlimit { current, ..files }).unwrap();

    let server = Server::start_with(
        ServeOptions::default(),
        router(HttpConfig { max_body_bytes: 1 << 20, ..reference() }),
    )
    .await;
    let put = async || raw::send(server.addr, "PUT", "/v1/cp/names/b", &[], OWNER).await;

    // These requests could send 300 times the limit, but send nothing, and so take no room.
    let mut silent = Vec::new();
    for at in 0..300 {
        let length =
            if at % 2 == 0 { "Transfer-Encoding: chunked" } else { "Content-Length: 1048576" };
        silent.push(begin_registration(server.addr, length, b"").await);
    }
    assert_eq!(put().await.status, 201);

    // One request sends all but the last byte of its body, and fills the limit.
    let slow =
        begin_registration(server.addr, "Content-Length: 1048576", &vec![b' '; (1 << 20) - 1])
            .await;
    wait_for_status(async || put().await.status, 429).await;

    let rejected = put().await;
    assert_eq!(
        (rejected.code().as_str(), rejected.json()["outcome"].as_str()),
        ("overloaded", Some("not_applied"))
    );

    // Requests without a body pass.
    assert_eq!(raw::send(server.addr, "GET", "/v1/cluster", &[], b"").await.status, 200);

    // Closing the connection frees the room.
    drop(slow);
    wait_for_status(async || put().await.status, 200).await;
}

#[tokio::test]
async fn one_credential_gets_half_of_the_requests_and_bytes() {
    let created = ["team", "other"].map(|name| {
        let name = name.parse().unwrap();
        create_credential(&Rights::new(
            name,
            Permissions { write: vec![String::new()], ..Permissions::default() },
        ))
    });
    let lines = created.each_ref().map(|created| created.line.as_str()).join("\n");
    let credentials = Trusted::new(Credentials::parse(&lines).unwrap());
    let [team, other] = created.map(|created| format!("Bearer {}", created.token));

    let mut state = reference();
    state.max_in_flight = 8;
    state.max_body_bytes = 2 << 20;
    let api = router(with_credentials(state, credentials));
    let server = Server::start_with(ServeOptions::default(), api).await;

    let put = async |bearer: &str| {
        raw::send(server.addr, "PUT", "/v1/cp/names/b", &[("Authorization", bearer)], OWNER)
            .await
            .status
    };
    let head = format!("Authorization: {team}\r\nContent-Length: 1048576");
    assert_eq!(put(&other).await, 201);

    // One body of almost 1 MiB fills the team's half of the bytes.
    let full = begin_registration(server.addr, &head, &vec![b' '; (1 << 20) - 1]).await;
    wait_for_status(async || put(&team).await, 429).await;
    assert_eq!(put(&other).await, 200);
    drop(full);
    wait_for_status(async || put(&team).await, 200).await;

    // Four requests without any body bytes fill the team's half of the requests.
    let mut silent = Vec::new();
    for _ in 0..4 {
        silent.push(begin_registration(server.addr, &head, b"").await);
    }
    wait_for_status(async || put(&team).await, 429).await;
    assert_eq!(put(&other).await, 200);
}

#[tokio::test]
async fn a_forbidden_write_is_rejected_before_its_body_arrives() {
    let created = create_credential(&Rights::new(
        "team".parse().unwrap(),
        Permissions { write: vec!["team/".into()], ..Permissions::default() },
    ));
    let credentials = Trusted::new(Credentials::parse(&created.line).unwrap());
    let server = Server::start_with(
        ServeOptions::default(),
        router(with_credentials(reference(), credentials)),
    )
    .await;

    for path in
        ["v1/names/x", "v1/cp/names/x", "v1/cp/groups/x/members/m", "v1/ap/names/names/messages"]
    {
        let method = if path.ends_with("messages") { "POST" } else { "PUT" };
        let head = format!(
            "{method} /{path}?timeout_ms=30000 HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {}",
            created.token
        );

        // The announced body never arrives, so a server that waited for it would time out.
        let silent = format!("{head}\r\nContent-Length: 10\r\n\r\n");

        let response =
            timeout(SOON, raw::exchange(server.addr, silent.as_bytes())).await.expect(path);
        assert_eq!((response.status, response.code().as_str()), (403, "forbidden"), "{path}");
    }
}

#[tokio::test]
async fn queries_are_rejected_while_unread_responses_fill_the_limit() {
    let cp = long_list();

    // The limit has room for one long response, but not for two.
    let max_body_bytes = LONG + LONG / 20;
    let api = router(HttpConfig { max_body_bytes, ..state(cp.clone(), Scripted::new(Mode::Ap)) });
    let server = Server::start_with(ServeOptions::default(), api).await;

    let list = async || raw::send(server.addr, "GET", "/v1/cp/names", &[], b"").await;

    let held = unread(server.addr).await;
    let rejected = list().await;
    assert_eq!((rejected.status, rejected.code().as_str()), (429, "overloaded"));

    // A batch's response may be long, so room for it is reserved before anything is applied.
    let batch = async |len: usize| {
        let body = format!(
            r#"{{"commands":[{}]}}"#,
            vec![r#"{"unregister":{"name":"a"}}"#; len].join(",")
        );
        raw::send(server.addr, "POST", "/v1/cp/batch", &[], body.as_bytes()).await
    };
    cp.asked.lock().unwrap().take();
    let rejected = batch(1_000).await;
    assert_eq!(
        (rejected.code().as_str(), rejected.json()["outcome"].as_str()),
        ("overloaded", Some("not_applied"))
    );
    assert_eq!(cp.asked.lock().unwrap().take(), None);

    // A short batch still fits and reaches the registry, which has no result scripted for it.
    assert_eq!(batch(1).await.code(), "starting");

    // Closing the connection frees the room.
    drop(held);
    wait_for_status(async || list().await.status, 200).await;
}

#[tokio::test]
async fn a_command_gets_its_response_even_over_the_response_limit() {
    let cp = long_list();
    *cp.outcome.lock().unwrap() = Ok(reply(Outcome::Held { entry: entry(0) }));
    let state = HttpConfig { max_body_bytes: 10_000, ..state(cp, Scripted::new(Mode::Ap)) };
    let server = Server::start(state).await;

    // A query can be rejected after it has run, because it has changed nothing.
    assert_eq!(raw::send(server.addr, "GET", "/v1/cp/names", &[], b"").await.status, 429);

    // A command has already been applied, so its client must learn the outcome.
    let response = raw::send(server.addr, "PUT", "/v1/cp/names/n0", &[], OWNER).await;
    assert_eq!((response.status, response.body.len() > 16_000), (200, true));
}

#[tokio::test]
async fn the_list_of_credentials_is_sent_alone_if_it_exceeds_the_response_limit() {
    let api = router(HttpConfig { max_body_bytes: 5_000, ..reference() });
    let list = || api.respond(Request::get("/v1/credentials").body(Body::empty()).unwrap());
    let unsent = list().await;
    assert_eq!([unsent.status(), list().await.status()], [200, 429]);
}

#[tokio::test]
async fn the_rejections_of_a_batch_contain_at_most_a_mebibyte_of_metadata() {
    let cp = Scripted::new(Mode::Cp);
    *cp.batched.lock().unwrap() = Ok(reply(
        (0..100).map(|at| Outcome::Rejected(Rejection::NameTaken { current: entry(at) })).collect(),
    ));
    let server = Server::start(state(cp, Scripted::new(Mode::Ap))).await;

    let body = format!(
        r#"{{"commands":[{}]}}"#,
        vec![r#"{"register":{"name":"a","owner":"o"}}"#; 100].join(",")
    );
    let response = raw::send(server.addr, "POST", "/v1/cp/batch", &[], body.as_bytes()).await;

    // 65 times 16,000 bytes fit into 1 MiB. The later rejections lose only their metadata.
    let body = response.json();
    let metas = body["results"].as_array().unwrap().iter().map(|result| &result["current"]["meta"]);
    assert_eq!(
        metas.map(|meta| meta["m"].is_string()).collect::<Vec<_>>(),
        [[true; 65].as_slice(), &[false; 35]].concat()
    );
    assert_eq!(body["results"][99]["current"]["owner"], "o");
}

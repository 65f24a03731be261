//! A client cannot starve others of connections or streams, or exhaust the memory (protocol M5).

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use test_support::nodes::{Nodes, http};
use test_support::{temporary, until};

use super::memory::mebibytes;
use super::security::new_credential;

/// Starts a node with the smallest budget.
fn small_node(flags: &[&str]) -> Nodes {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    Nodes::start(1, &[&["--memory", "192MiB"], flags].concat())
}

/// Starts a node with credentials of these names, and runs a test with their access tokens.
fn with_tenants<const N: usize>(
    names: [&str; N],
    flags: &[&str],
    test: impl FnOnce(&Nodes, [String; N]),
) {
    let created = names.map(|name| new_credential(&[name, "--write", name]));
    let dir = temporary();
    let file = dir.path().join("credentials");
    fs::write(&file, created.each_ref().map(|(_, line)| line.as_str()).join("\n")).unwrap();
    let nodes = small_node(&[&["--credentials", file.to_str().unwrap()], flags].concat());
    test(&nodes, created.map(|(token, _)| token));
}

fn send(port: u16, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    // The connection may have been evicted already.
    let _ = stream.write_all(text.as_bytes());
    stream
}

/// Reads the status of a response, and nothing more. Returns 0 if the connection was closed.
fn status(mut stream: &TcpStream) -> u16 {
    let mut start = [0; 12];
    stream
        .read_exact(&mut start)
        .map_or(0, |()| String::from_utf8_lossy(&start[9..]).parse().unwrap())
}

fn open(nodes: &Nodes, token: &str, path: &str) -> (u16, TcpStream) {
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n");
    let stream = send(nodes.http_port(0), &request);
    (status(&stream), stream)
}

fn is_closed(mut stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    !stream
        .read_to_end(&mut Vec::new())
        .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

fn metric(nodes: &Nodes, name: &str) -> usize {
    let page = http(nodes.http_port(0), "GET", "/metrics", "").unwrap().body;
    page.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<f64>().ok())
        .expect(name) as usize
}

/// Writes or overwrites 4 MB of names.
fn write_names(nodes: &Nodes, mode: &str, version: usize) {
    let meta = json!({"x": format!("{version:016000}")});
    for batch in 0..5 {
        let register =
            |at| json!({"register": {"name": format!("{batch}/{at}"), "owner": "o", "meta": meta}});
        let body = json!({"commands": Vec::from_iter((0..50).map(register))}).to_string();
        let path = format!("/v1/{mode}/batch?timeout_ms=20000");
        assert_eq!(http(nodes.http_port(0), "POST", &path, &body).unwrap().status, 200);
    }
}

#[test]
fn m5_one_credential_may_use_all_streams_or_connections_until_another_needs_its_share() {
    for (kind, path) in [("streams", "/v1/cp/watch"), ("connections", "/v1/cp/names")] {
        with_tenants(
            ["greedy", "honest"],
            &[&format!("--max-{kind}"), "4"],
            |nodes, [greedy, honest]| {
                let first = [(); 5].map(|()| open(nodes, &greedy, path));
                assert_eq!(first.each_ref().map(|(status, _)| *status), [200, 200, 200, 200, 429]);
                until("the log names it", || {
                    nodes.log(0).contains(&format!("credential greedy holds 4 of 4 {kind}"))
                });

                let second = [(); 3].map(|()| open(nodes, &honest, path));
                assert_eq!(second.each_ref().map(|(status, _)| *status), [200, 200, 429]);
                until("the oldest two are evicted", || {
                    first[..2].iter().all(|(_, stream)| is_closed(stream))
                });
                assert_eq!(open(nodes, &greedy, path).0, 429);
                assert!(
                    first[2..4].iter().chain(&second[..2]).all(|(_, stream)| !is_closed(stream))
                );
            },
        );
    }
}

#[test]
fn m5_the_only_credential_gets_all_requests() {
    with_tenants(["only"], &["--max-in-flight", "4"], |nodes, [token]| {
        let head = format!(
            "PUT /v1/cp/names/only?timeout_ms=30000 HTTP/1.1\r\nHost: x\r\n\
             Authorization: Bearer {token}\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n"
        );
        let begun = [(); 5].map(|()| {
            let stream = send(nodes.http_port(0), &head);
            (status(&stream), stream)
        });
        assert_eq!(begun.each_ref().map(|(status, _)| *status), [100, 100, 100, 100, 429]);
    });
}

#[test]
fn m5_unfinished_requests_are_evicted_and_do_not_block_clients_at_the_same_address() {
    with_tenants(["honest"], &[], |nodes, [token]| {
        let (_, watch) = open(nodes, &token, "/v1/cp/watch");
        let before = mebibytes(nodes.pid(0), "VmHWM:");
        let head = format!("GET /livez HTTP/1.1\r\nLong: {}", "x".repeat(32_000));
        let _held = Vec::from_iter((0..2_000).map(|_| send(nodes.http_port(0), &head)));
        assert_eq!(open(nodes, &token, "/v1/cp/names").0, 200);
        let (status, probe) = open(nodes, "", "/livez");
        assert_eq!(status, 200);
        let taken = mebibytes(nodes.pid(0), "VmHWM:") - before;
        assert!(taken < 48, "{taken} MiB");
        until("a connection without an access token ends after its response", || is_closed(&probe));
        assert!(!is_closed(&watch));
    });
}

#[test]
fn m5_silent_connections_do_not_close_the_peer_port() {
    let nodes = small_node(&[]);
    let port = nodes.ports[0].1;
    let _held = Vec::from_iter((0..600).map(|_| send(port, "")));
    assert_eq!(status(&send(port, "GET / HTTP/1.1\r\n\r\n")), 400, "the newcomer is read");
}

#[test]
fn m5_unread_watches_stay_within_the_budget() {
    for mode in ["cp", "ap"] {
        let nodes = small_node(&[]);
        let watch = |query| open(&nodes, "", &format!("/v1/{mode}/watch{query}"));
        let before = mebibytes(nodes.pid(0), "VmHWM:");
        let of_changes = Vec::from_iter((0..300).map(|_| watch("")));
        assert!(of_changes.iter().all(|(status, _)| *status == 200));
        write_names(&nodes, mode, 0);
        drop(of_changes);
        let of_state = Vec::from_iter((0..1_500).map(|_| watch("?initial=true")));
        for (_, stream) in of_state.iter().filter(|(status, _)| *status == 200) {
            // The node has now encoded the first page, or has evicted the watch.
            let _ = stream.take(1_000).read_to_end(&mut Vec::new());
        }
        let taken = mebibytes(nodes.pid(0), "VmHWM:") - before;
        assert!(taken < 128, "{mode}: {taken} MiB");
    }
}

#[test]
fn m5_a_pinned_table_and_queued_messages_are_charged_to_their_stream() {
    let nodes = small_node(&[]);
    let charged = || metric(&nodes, "quorate_http_connection_bytes");
    write_names(&nodes, "cp", 0);
    let watch = open(&nodes, "", "/v1/cp/watch?initial=true");
    write_names(&nodes, "cp", 1);
    until("the old table counts", || charged() > 4_000_000);
    drop(watch);
    until("it is released", || charged() < 200_000);

    let _inbox = open(&nodes, "", "/v1/cp/inbox/o");
    let message = json!({"message": "x".repeat(60_000)}).to_string();
    let deliver =
        || http(nodes.http_port(0), "POST", "/v1/cp/names/0%2F0/messages", &message).unwrap();
    until("the inbox is full", || deliver().json()["receivers"] == 0);
    until("the messages count", || charged() > 1_200_000);
}

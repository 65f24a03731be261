//! One client cannot use up what it shares with others: a credential (protocol M5), or the relay
//! between two servers (protocol T14).

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use quorate_api::path::quote;
use tempfile::TempDir;
use test_support::nodes::{Nodes, http, quorate};
use test_support::{temporary, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::security::new_credential;

/// A read that waits for a revision that never comes.
const WAITING_READ: &str = "/v1/ap/groups?min_revision=1.1.1.1&timeout_ms=30000";
const WATCH: &str = "/v1/ap/watch";

/// Servers with two credentials.
struct SecuredNodes {
    nodes: Nodes,
    dir: TempDir,
    /// The access token that may only read.
    reader: String,
    writer: String,
}

impl SecuredNodes {
    fn start(count: usize, flags: &[&str]) -> Self {
        let (reader, reader_line) = new_credential(&["reader", "--read", ""]);
        let (writer, writer_line) = new_credential(&["writer", "--write", ""]);
        let dir = temporary();
        let file = dir.path().join("credentials");
        fs::write(&file, format!("{reader_line}\n{writer_line}")).unwrap();
        let flags = [&["--credentials", file.to_str().unwrap()], flags].concat();
        Self { nodes: Nodes::start(count, &flags), dir, reader, writer }
    }

    /// Sends a `GET` to the first server from the address `127.0.0.HOST`.
    async fn send(&self, host: u8, token: &str, path: &str) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, host], 0))).unwrap();
        let server = SocketAddr::from(([127, 0, 0, 1], self.nodes.http_port(0)));
        let mut stream = socket.connect(server).await.unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    /// Returns the status of a `GET`, and its connection.
    async fn open(&self, host: u8, token: &str, path: &str) -> (u16, TcpStream) {
        let mut stream = self.send(host, token, path).await;
        (status(&mut stream).await, stream)
    }
}

async fn status(stream: &mut TcpStream) -> u16 {
    let mut start = [0; 12];
    stream.read_exact(&mut start).await.unwrap();
    str::from_utf8(&start[9..]).unwrap().parse().unwrap()
}

async fn closes_within(stream: &mut TcpStream, time: Duration) -> bool {
    timeout(time, stream.read_to_end(&mut Vec::new())).await.is_ok()
}

#[tokio::test]
async fn m5_one_machine_cannot_take_the_streams_or_connections_of_its_credential() {
    let [running, greedy, new] = [2, 3, 4];
    for limit in ["--max-streams=6", "--max-connections=6"] {
        let cluster = SecuredNodes::start(1, &[limit]);
        let SecuredNodes { reader, writer, .. } = &cluster;
        let path = if limit.contains("streams") { WATCH } else { "/v1/ap/names" };

        let (_, mut oldest) = cluster.open(running, reader, path).await;
        let mut held = Vec::new();
        for expected in [200, 200, 200, 200, 200, 429] {
            held.push(cluster.open(greedy, reader, path).await);
            assert_eq!(held.last().unwrap().0, expected, "{limit}");
        }

        // Both another machine and another tenant evict from the greedy machine.
        for token in [reader, writer] {
            held.push(cluster.open(new, token, path).await);
            assert_eq!(held.last().unwrap().0, 200, "{limit}");
        }
        assert_eq!(cluster.open(greedy, reader, path).await.0, 429, "{limit}");
        assert!(!closes_within(&mut oldest, Duration::from_millis(200)).await, "{limit}");
    }
}

#[tokio::test]
async fn m5_one_machine_cannot_take_all_requests_of_its_credential() {
    let [greedy, new] = [2, 3];
    let cluster = SecuredNodes::start(1, &["--max-in-flight=32"]);
    let mut waiting = Vec::new();
    for _ in 0..17 {
        waiting.push(cluster.send(greedy, &cluster.reader, WAITING_READ).await);
    }
    let responses = FuturesUnordered::from_iter(waiting.iter_mut().map(status));
    assert_eq!(responses.take(3).collect::<Vec<_>>().await, [429; 3]);

    assert_eq!(cluster.open(new, &cluster.reader, WATCH).await.0, 200);
}

#[tokio::test]
async fn t14_a_reader_cannot_make_can_stop_say_no_by_relayed_reads() {
    let cluster = SecuredNodes::start(3, &["--max-in-flight=128"]);
    let token_file = cluster.dir.path().join("token");
    fs::write(&token_file, &cluster.writer).unwrap();
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", cluster.nodes.http_port(0));
    let credential = format!("--credential-file={}", token_file.display());
    let can_stop = || quorate(&["cluster", "can-stop", &endpoint, &credential]);
    until("any server may stop", || can_stop().status.success());

    // The reader abandons its requests, so that its own limits at the first server do not apply.
    let read = quote(WAITING_READ);
    for node in 1..=3 {
        let path = format!("/v1/cluster/nodes/{node}/relay?timeout_ms=5&path={read}");
        for _ in 0..80 {
            cluster.open(1, &cluster.reader, &path).await;
        }
    }
    let verdict = can_stop();
    assert!(verdict.status.success(), "{verdict:?}");
}

#[test]
fn a_request_cannot_be_relayed_to_an_unknown_server() {
    let nodes = Nodes::start(1, &[]);
    let response = http(nodes.http_port(0), "GET", "/v1/cluster/nodes/9/relay", "").unwrap();
    assert_eq!((response.status, &response.json()["code"]), (404, &"node_unknown".into()));
}

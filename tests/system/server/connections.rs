//! Raw HTTP clients: every complete request gets a response, regardless of host name and load.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use test_support::nodes::{Nodes, free_port, http, quorate, stderr};
use test_support::until;

use crate::agent::support::{index, node_and_agent};

const SOON: Duration = Duration::from_secs(20);

/// Sends all bytes before reading, and then half-closes the connection, like `nc -N`.
fn send(port: u16, request: &str) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    socket.write_all(request.as_bytes()).unwrap_or_else(|error| panic!("{request:.60}: {error}"));
    socket.shutdown(Shutdown::Write).unwrap();
    socket
}

fn exchange(port: u16, request: &str) -> String {
    let mut responses = String::new();
    send(port, request)
        .read_to_string(&mut responses)
        .unwrap_or_else(|error| panic!("{request:.60}: {error}"));
    responses
}

fn statuses(responses: &str) -> Vec<&str> {
    responses.lines().filter(|line| line.starts_with("HTTP/1.")).map(|line| &line[9..12]).collect()
}

fn request(call: &str, body: &str) -> String {
    format!("{call} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn every_complete_request_gets_a_response() {
    let nodes = Nodes::start(1, &[]);
    let register = request("PUT /v1/cp/names/a", r#"{"owner":"o"}"#);
    let long = "x".repeat(12 << 20);
    let cases: [(String, &[&str]); 14] = [
        (register.clone(), &["201"]),
        (register.repeat(3), &["200"; 3]),
        (request("PUT /nowhere", "{}") + &register, &["404", "200"]),
        ("GET /readyz HTTP/1.0\r\n\r\n".to_owned(), &["200"]),
        (request("GET http://x/v1/cp/names/a", ""), &["200"]),
        (request("OPTIONS *", ""), &["404"]),
        (request("CONNECT x:1", ""), &["404"]),
        (
            "GET /livez HTTP/1.1\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n".to_owned(),
            &["200"],
        ),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_owned(), &["505"]),
        (format!("GET /livez HTTP/1.1\r\nLong: {long}\r\n\r\n"), &["431"]),
        (format!("GET /livez HTTP/1.1\r\nLong: {}\r\n\r\n", &long[..40_000]), &["431"]),
        (request("PUT /v1/cp/names/a", &long), &["413"]),
        (request("PUT /nowhere", &long), &["404"]),
        (request("GET /livez", &long), &["200"]),
    ];
    for (sent, expected) in cases {
        assert_eq!(statuses(&exchange(nodes.http_port(0), &sent)), expected, "{sent:.60}");
    }
    // A pool must not reuse a connection on which the server did not read the request body.
    assert!(
        exchange(nodes.http_port(0), &request("PUT /nowhere", &long)).contains("connection: close")
    );
}

#[test]
fn the_agent_responds_after_a_half_close_and_ends_a_blocking_query_early() {
    let (_nodes, agent) = node_and_agent(&[]);
    let unchanged = index(&agent.get("/v1/catalog/services"));
    let requests = [
        request("PUT /v1/kv/a", "?note=<a>"),
        request("GET /v1/kv/a?raw", ""),
        request(&format!("GET /v1/catalog/services?index={unchanged}"), ""),
    ];
    let responses = exchange(agent.consul.port(), &requests.concat());
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 3, "{responses}");
    assert!(responses.contains("?note=<a>"), "{responses}");
}

#[test]
fn a_stream_survives_a_half_close_and_ends_when_the_client_disconnects() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let mut lines =
        BufReader::new(send(port, &request("GET /v1/cp/watch", ""))).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "HTTP/1.1 200 OK");
    http(port, "PUT", "/v1/cp/names/a", r#"{"owner":"o"}"#).unwrap();
    assert!(lines.any(|line| line == "event: change"));
    drop(lines);
    until("the watch has ended", || {
        http(port, "GET", "/metrics", "")
            .unwrap()
            .body
            .contains("quorate_http_streams{kind=\"watch\"} 0")
    });
}

#[test]
fn probes_accept_any_host_name_and_other_requests_only_allowed_ones() {
    let nodes = Nodes::start(1, &["--allow-host", "registry.example,*.svc.cluster.local"]);
    let get = |host: &str, path| {
        exchange(nodes.http_port(0), &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"))
    };
    for path in ["/livez", "/readyz?mode=cp", "/metrics"] {
        assert_eq!(statuses(&get("evil.example", path)), ["200"], "{path}");
    }
    for host in
        ["registry.example", "Registry.Example.:7401", "q-0.q.default.svc.cluster.local:7401"]
    {
        assert_eq!(statuses(&get(host, "/v1/cp/names")), ["200"], "{host}");
    }
    for host in ["a.registry.example", "evilsvc.cluster.local", "q.svc.cluster.local.evil.example"]
    {
        for path in ["/", "/v1/cp/names", "/v1/faults"] {
            let response = get(host, path);
            assert!(
                response.contains("unknown_host")
                    && response.contains(&format!("--allow-host {host}")),
                "{response}"
            );
        }
    }
    // Allowing a host does not allow it as an origin.
    let page = "GET /v1/cp/names HTTP/1.1\r\nHost: x\r\nOrigin: http://registry.example\r\n\r\n";
    assert!(exchange(nodes.http_port(0), page).contains("foreign_origin"));
    assert!(
        stderr(&quorate(&["serve", "--allow-host", "http://a.example"]))
            .contains("without scheme or port")
    );
}

#[test]
fn a_node_with_1024_descriptors_accepts_writes_despite_1100_idle_connections() {
    let mut own = getrlimit(Resource::Nofile);
    own.current = own.maximum;
    let _ = setrlimit(Resource::Nofile, own);
    let nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    let port = nodes.http_port(0);
    let serve = nodes.command(0);
    let mut limited = std::process::Command::new("sh");
    limited
        .args(["-c", "ulimit -n 1024 && exec \"$@\"", "sh"])
        .arg(serve.get_program())
        .args(serve.get_args());
    let piped = std::process::Stdio::piped;
    // The node exits when its standard input closes, even if this test fails.
    let mut node = limited.stdin(piped()).stdout(piped()).stderr(piped()).spawn().unwrap();
    nodes.wait_ready(0);
    let mut early = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let mut early_lines = BufReader::new(early.try_clone().unwrap()).lines().map(Result::unwrap);
    early.write_all(request("HEAD /livez", "").as_bytes()).unwrap();
    assert!(early_lines.any(|line| line.is_empty()));
    let ports = [port, nodes.ports[0].1].repeat(1_100);
    let idle = ports
        .iter()
        .map(|port| TcpStream::connect(("127.0.0.1", *port)).unwrap())
        .collect::<Vec<_>>();
    assert_eq!(http(port, "GET", "/livez", "").unwrap().status, 200);
    assert_eq!(http(port, "GET", "/v1/cp/names", "").unwrap().status, 200);
    let metrics = http(port, "GET", "/metrics", "").unwrap().body;
    for line in
        ["quorate_http_connections_limit 512", "process_max_fds 1024", "\nprocess_open_fds "]
    {
        assert!(metrics.contains(line), "{line}");
    }
    early.write_all(request("PUT /v1/cp/names/a", r#"{"owner":"o"}"#).as_bytes()).unwrap();
    assert_eq!(early_lines.next().unwrap(), "HTTP/1.1 201 Created");
    drop((idle, node.stdin.take()));
    let log = stderr(&node.wait_with_output().unwrap());
    assert!(
        log.contains("leaves room for 512 client connections")
            && !log.contains("Too many open files"),
        "{log}"
    );
}

#[test]
fn a_draining_leader_hands_over_immediately_and_closes_connections_after_responding() {
    let nodes = Nodes::start(3, &["--drain-ms", "600000"]);
    let leader_at =
        |at| http(nodes.http_port(at), "GET", "/v1/cluster", "").unwrap().json()["leader"].as_u64();
    until("a node leads", || leader_at(0).is_some());
    let leader = leader_at(0).unwrap();
    let at = leader as usize - 1;
    let closes = || {
        exchange(nodes.http_port(at), &request("GET /v1/ap/names", ""))
            .contains("connection: close")
    };
    assert!(!closes());
    let pid = rustix::process::Pid::from_raw(nodes.pid(at) as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    until("responses close their connection", closes);
    until("another node leads", || leader_at(at).is_some_and(|next| next != leader));
    assert_eq!(
        http(nodes.http_port(at), "PUT", "/v1/cp/names/a?timeout_ms=9000", r#"{"owner":"o"}"#)
            .unwrap()
            .status,
        201
    );
}

//! Fuzzes both ports with mutated messages and random bytes, from fixed seeds.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use hickory_proto::op::{Edns, Message, MessageType};
use hickory_proto::rr::RecordType;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::support::{Agent, RESPONSE_TIMEOUT, framed, join, node_and_agent, query};

/// Fragments that are likely to hit edge cases in the parsers.
const PIECES: [&str; 20] = [
    "%",
    "%00",
    "%0A",
    "%ff",
    "%C3%A4",
    "/",
    "..",
    "&",
    "=",
    "-",
    "0",
    "\"",
    "µs",
    "1e999",
    "18446744073709551615",
    "99999999999999999999h",
    "\\ud800",
    "&recurse",
    "&cas=0",
    "\u{c0}\u{c}",
];

/// Returns the message with one to three mutations or, occasionally, random bytes.
fn mutate(random: &mut StdRng, valid: &[u8]) -> Vec<u8> {
    if random.random_ratio(1, 20) {
        return (0..random.random_range(0..600)).map(|_| random.random()).collect();
    }
    let mut bytes = valid.to_vec();
    for _ in 0..random.random_range(1..=3) {
        let from = random.random_range(0..=bytes.len());
        let to = bytes.len().min(from + random.random_range(0..8));
        let (end, new) = match random.random_range(0..6) {
            0 => (to, Vec::new()),
            1 => (to, (from..to).map(|_| random.random()).collect()),
            2 => (
                to,
                bytes[from..to]
                    .iter()
                    .map(|byte| byte ^ (1 << random.random_range(0..8)))
                    .collect(),
            ),
            3 => (to, bytes[from..to].repeat(random.random_range(2..100))),
            _ => (from, PIECES.choose(random).unwrap().as_bytes().to_vec()),
        };
        bytes.splice(from..end, new);
    }
    bytes
}

/// Sends bytes, and returns all that comes back before the agent closes the connection.
fn exchange(address: SocketAddr, bytes: &[u8], hangs_up: bool) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).unwrap();
    let mut response = Vec::new();
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    // The agent may have closed the connection already.
    let _ = socket.write_all(bytes);
    if hangs_up {
        let _ = socket.shutdown(Shutdown::Write);
    }
    if let Err(error) = socket.read_to_end(&mut response) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "after {}", bytes.escape_ascii());
    }
    response
}

/// Also checks the log, because a panic would affect only one connection or query.
fn assert_still_serves(agent: &Agent) {
    assert_eq!(agent.records("web.service.quorate", RecordType::A), ["10.0.0.1"]);
    assert_eq!(agent.by_tcp(&[query("web.service.quorate", RecordType::A)])[0].answers.len(), 1);
    assert!(agent.write("PUT /v1/kv/afterwards", ""));
    assert!(!agent.log().contains("panic"));
}

#[test]
fn the_agent_survives_fuzzing_of_its_dns_port() {
    let (nodes, agent) = node_and_agent(&[]);
    join(nodes.http_port(0), "cp", "web", &["10.0.0.1:80", "[::1]:80", "a..b:80"], &["blue"]);
    agent.wait_members("web", &["10.0.0.1:80", "[::1]:80", "a..b:80"]);
    let mut valid = Vec::new();
    for name in ["web.service", "_web._blue.service.dc1", "a.name", "0a000001.addr.dc1", "dc1"] {
        for kind in [RecordType::A, RecordType::SRV, RecordType::ANY] {
            let mut query = query(&format!("{name}.quorate"), kind);
            query.metadata.id = 1;
            valid.push(query.to_vec().unwrap());
            valid.push(query.set_edns(Edns::new()).to_vec().unwrap());
        }
    }
    let mut marker = query("quorate", RecordType::SOA);
    marker.metadata.id = 0xfedc;
    let marker = marker.to_vec().unwrap();
    let mut random = StdRng::seed_from_u64(53);
    let socket = agent.udp_socket();
    let mut buffer = [0; 8_192];
    let mut codes = BTreeSet::new();
    for round in 0..10_000 {
        let original = valid.choose(&mut random).unwrap();
        let bytes = mutate(&mut random, original);
        if bytes.starts_with(&marker[..2]) {
            continue;
        }
        // Responses arrive in order, so the response to the marker shows that no earlier response
        // is still to come.
        socket.send(&bytes).unwrap();
        socket.send(&marker).unwrap();
        let mut responses = Vec::new();
        loop {
            let len = socket.recv(&mut buffer).unwrap();
            if buffer.starts_with(&marker[..2]) {
                break;
            }
            responses.push(
                Message::from_vec(&buffer[..len])
                    .unwrap_or_else(|error| panic!("{error}: {bytes:?}")),
            );
        }
        // Responding to a response could start a loop between two servers.
        let is_query = bytes.len() >= 12 && bytes[2] & 0x80 == 0;
        assert_eq!(responses.len(), usize::from(is_query), "{bytes:?}");
        for response in responses {
            assert_eq!(response.metadata.message_type, MessageType::Response);
            codes.insert(u16::from(response.metadata.response_code));
        }
        if round % 20 == 0 {
            exchange(
                agent.dns,
                &[framed(&bytes), mutate(&mut random, &framed(original))].concat(),
                true,
            );
        }
    }
    assert!(
        codes.is_superset(&[0, 1, 3, 4, 5].into()),
        "the mutations cover too few cases: {codes:?}"
    );
    assert_still_serves(&agent);
}

#[test]
fn the_agent_survives_fuzzing_of_its_consul_port() {
    let (nodes, agent) = node_and_agent(&[]);
    join(nodes.http_port(0), "cp", "web", &["10.0.0.1:80"], &["blue"]);
    agent.wait_members("web", &["10.0.0.1:80"]);
    let settings =
        r#"{"TTL":"1m30.5s","LockDelay":15,"Behavior":"delete","Checks":["serfHealth"]}"#;
    let service = concat!(
        r#"{"Name":"a","Address":"::1","Port":1,"Meta":{"a":"b"},"#,
        r#""Check":{"TTL":"9h","OutputMaxSize":1}}"#,
    );
    let session = "01234567-89ab-cdef-0123-7fffffffffff";
    let valid = [
        ("GET", "health/service/web?tag=blue&passing&dc=dc1".to_owned(), ""),
        ("GET", "catalog/services?wait=1m1.5ms&index=1".to_owned(), ""),
        ("GET", "kv/a/?keys&separator=/&stale".to_owned(), ""),
        ("GET", "kv/a/b?raw&token=secret".to_owned(), ""),
        ("PUT", "kv/a/%C3%A4/b?flags=7".to_owned(), "value"),
        ("PUT", format!("kv/a/b?acquire={session}"), ""),
        ("DELETE", "kv/a/b?cas=4".to_owned(), ""),
        ("PUT", "session/create".to_owned(), settings),
        ("PUT", format!("session/renew/{session}"), ""),
        ("PUT", "agent/service/register".to_owned(), service),
        ("PUT", "agent/check/update/service:a".to_owned(), r#"{"Status":"warning","Output":"ä"}"#),
        ("GET", "agent/health/service/name//a".to_owned(), ""),
        ("GET", format!("session/info/{session}"), ""),
    ];
    let mut random = StdRng::seed_from_u64(8_500);
    let mut statuses = BTreeSet::new();
    for _ in 0..2_000 {
        let (method, path, body) = valid.choose(&mut random).unwrap();
        let mut path = path.as_bytes().to_vec();
        let mut body = body.as_bytes().to_vec();
        // Most mutations keep the HTTP framing intact, so that they reach our own parsers.
        let breaks_frame = random.random_ratio(1, 5);
        let part = if !body.is_empty() && random.random() { &mut body } else { &mut path };
        *part = mutate(&mut random, part);
        let headers = format!(
            " HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let mut request = [method.as_bytes(), b" /v1/", &path, headers.as_bytes(), &body].concat();
        if breaks_frame {
            request = mutate(&mut random, &request);
        }
        // The agent would wait for the rest of a broken request.
        let response =
            String::from_utf8_lossy(&exchange(agent.consul, &request, breaks_frame)).into_owned();
        if !breaks_frame {
            let context = format!("{} gets {response:?}", request.escape_ascii());
            let (head, body) = response.split_once("\r\n\r\n").expect(&context);
            let status = head[9..12].parse::<u16>().unwrap();
            assert!(status == 200 || !body.contains('\n'), "{context}");
            // Programs retry after a 500, so invalid input must get another status.
            assert!(status != 500 || body.starts_with("invalid session"), "{context}");
            statuses.insert(status);
        }
    }
    assert!(
        statuses.is_superset(&[200, 400, 404, 501].into()),
        "the mutations cover too few cases: {statuses:?}"
    );
    assert_still_serves(&agent);
}

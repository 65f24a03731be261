//! Seeded hostile input from three concurrent sources: a client that may write one prefix, an
//! outsider at the peer port, and a member that sends well-formed frames with false contents.
//!
//! A Byzantine leader that sends well-formed entries is not tested, because Raft cannot tolerate
//! one (see SECURITY.md).
//!
//! - [`cgroups`]: the memory limit under which the nodes run
//! - [`tenants`]: greedy clients that compete with an honest one

mod cgroups;
#[cfg(target_os = "linux")]
mod tenants;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use openraft::raft::{VoteRequest, VoteResponse};
use quorate_api::{Action, Condition, LeaseId, Meta, NodeId, UnixMillis};
use quorate_gossip::Envelope;
use quorate_server::internals::KeepAlive;
use quorate_server::internals::clusters::test_env;
use quorate_server::internals::net::{
    Connection, FaultTable, Hello, NodeIdentity, NodeInfo, PeerTransport, Purpose, encode_frame,
    to_payload,
};
use quorate_server::internals::raft::{
    AppendResponse, ForwardRequest, LogId, RaftRequest, RaftResponse, SmallRequest, Vote, forward,
    rpc,
};
use quorate_table::{Command, LogCommand, Proposal};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use test_support::nodes::{Nodes, quorate};
use test_support::temporary;
use tokio::time::{sleep, timeout};

use self::cgroups::ConfinedNodes;

/// How long the nodes may take to serve again afterwards.
const SOON: Duration = Duration::from_secs(5);
/// The member that lies.
const LIAR: NodeId = 4;
const PURPOSES: [Purpose; 11] = [
    Purpose::Replication,
    Purpose::Heartbeat,
    Purpose::Election,
    Purpose::Forward,
    Purpose::Snapshot,
    Purpose::Operations,
    Purpose::Sync,
    Purpose::Messages,
    Purpose::Probe,
    Purpose::Relay,
    Purpose::Credentials,
];

/// Reads a setting of this test from the environment.
fn setting(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |value| value.parse().unwrap())
}

/// Returns a number that is likely to hit an edge case.
fn number(rng: &mut StdRng) -> u64 {
    let small = rng.random_range(0..20);
    match rng.random_range(0..8) {
        0 => u64::MAX - small,
        1 => (1 << 63) + small,
        2 => (1 << 40) + small,
        3 => u64::from(u32::MAX) + small,
        4 => rng.random(),
        _ => small,
    }
}

/// Sends one request, and returns the status and the body.
fn call(port: u16, token: &str, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\
         Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .ok()?;
    // A watch does not end by itself.
    let mut response = Vec::new();
    let _ = stream.take(64 * 1024).read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.get(9..12)?.parse().ok()?, body.to_owned()))
}

/// The hostile client, which may write the prefix `search/`.
struct HostileClient {
    rng: StdRng,
    token: String,
    ports: Vec<u16>,
    /// Fencing tokens, revisions and lease ids from earlier responses.
    seen: Vec<String>,
}

impl HostileClient {
    /// Returns a fencing token or id in the servers' format, possibly with one character changed.
    fn token(&mut self) -> String {
        let mut token =
            self.seen.choose(&mut self.rng).cloned().unwrap_or_else(|| "1".to_owned()).into_bytes();
        if self.rng.random_bool(0.7) && !token.is_empty() {
            // Most often the last character, which gives the next number to be issued.
            let at = if self.rng.random_bool(0.5) {
                token.len() - 1
            } else {
                self.rng.random_range(0..token.len())
            };
            token[at] = *b"0123456789abcdefzZ_-.".choose(&mut self.rng).unwrap();
        }
        String::from_utf8(token).unwrap_or_default()
    }

    fn name(&mut self) -> String {
        let own = self.rng.random_bool(0.8);
        format!("{}%2F{}", if own { "search" } else { "billing" }, self.rng.random_range(0..20))
    }

    fn request(&mut self) -> (&'static str, String, String) {
        let mode = if self.rng.random_bool(0.5) { "ap" } else { "cp" };
        let name = self.name();
        let token = self.token();
        let other = self.token();
        let n = number(&mut self.rng);
        let plain = name.replace("%2F", "/");
        let condition = match self.rng.random_range(0..5) {
            0 => format!("?token={token}"),
            1 => "?takeover=true".to_owned(),
            2 => format!("?timeout_ms={n}"),
            _ => String::new(),
        };
        let lease = if self.rng.random_bool(0.3) {
            format!(r#","lease":"{token}""#)
        } else {
            String::new()
        };
        let (method, path, body) = match self.rng.random_range(0..18) {
            0..=2 => {
                ("PUT", format!("names/{name}{condition}"), format!(r#"{{"owner":"o{n}"{lease}}}"#))
            }
            3 | 4 => ("DELETE", format!("names/{name}?token={token}"), String::new()),
            5 => (
                "PUT",
                format!("groups/{name}/members/m{n}"),
                format!(r#"{{"meta":{{"n":{n}}}{lease}}}"#),
            ),
            6 => {
                ("DELETE", format!("groups/{name}/members/m{}?token={token}", n % 9), String::new())
            }
            7 => (
                "POST",
                "leases".to_owned(),
                format!(r#"{{"ttl_ms":{}{lease}}}"#, n.clamp(1_000, 86_400_000)),
            ),
            8 => (
                "POST",
                format!("leases/{token}/keepalive"),
                format!(r#"{{"seen":["{other}","{token}"]}}"#),
            ),
            9 => (
                "POST",
                "leases/keepalive".to_owned(),
                format!(r#"{{"leases":["{token}"],"seen":["{other}"]}}"#),
            ),
            10 => ("DELETE", format!("leases/{token}"), String::new()),
            11 => {
                let register =
                    format!(r#"{{"register":{{"name":"{plain}","owner":"b","token":"{token}"}}}}"#);
                let leave =
                    format!(r#"{{"leave":{{"group":"{plain}","member":"m1","token":"{other}"}}}}"#);
                (
                    "POST",
                    "batch".to_owned(),
                    format!(r#"{{"commands":[{register},{leave},{register}]}}"#),
                )
            }
            12 => (
                "GET",
                format!(
                    "names?after={token}&limit={}&min_revision={other}&timeout_ms=200",
                    n % 1_000
                ),
                String::new(),
            ),
            13 => ("GET", format!("watch?name={plain}&after={token}"), String::new()),
            14 => ("GET", format!("leases/{token}?limit=1"), String::new()),
            15 => ("POST", format!("names/{name}/messages"), format!(r#"{{"message":{n}}}"#)),
            16 => ("POST", format!("conflicts/{other}/ack"), String::new()),
            _ => ("POST", format!("cluster/nodes/{n}/promote"), String::new()),
        };
        (method, format!("/v1/{mode}/{path}"), body)
    }

    fn run(mut self, until: Instant) -> u64 {
        let mut calls = 0;
        while Instant::now() < until {
            let (method, path, body) = self.request();
            let port = *self.ports.choose(&mut self.rng).unwrap();
            if let Some((status, body)) = call(port, &self.token, method, &path, &body) {
                assert_ne!(status, 500, "{method} {path}: {body}");
                for field in ["token", "revision", "lease", "id"] {
                    let before = format!("\"{field}\":\"");
                    let found =
                        body.split(&before).skip(1).filter_map(|rest| rest.split('"').next());
                    self.seen.extend(found.filter(|value| value.len() < 200).map(str::to_owned));
                }
                let excess = self.seen.len().saturating_sub(500);
                self.seen.drain(..excess);
            }
            calls += 1;
        }
        calls
    }
}

/// Plays the outsider, who knows the cluster's id but has no member's node id or disk id.
fn outsider(mut rng: StdRng, cluster: &str, ports: &[u16], until: Instant) -> u64 {
    let mut sent = 0;
    while Instant::now() < until {
        let port = *ports.choose(&mut rng).unwrap();
        let mut garbage = vec![0; rng.random_range(0..2_000)];
        rng.fill_bytes(&mut garbage);
        if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) {
            let _ = stream.set_read_timeout(Some(Duration::from_millis(50)));
            let mut out = BytesMut::new();
            if rng.random_bool(0.8) {
                let node =
                    if rng.random_bool(0.5) { rng.random_range(1..6) } else { number(&mut rng) };
                let from = NodeIdentity {
                    cluster: cluster.to_owned(),
                    node,
                    incarnation: rng.random(),
                    policy: "oldest".into(),
                };
                let about = NodeInfo {
                    disk: number(&mut rng),
                    http: "x".repeat(rng.random_range(0..300)),
                    ..NodeInfo::default()
                };
                let purpose = *PURPOSES.choose(&mut rng).unwrap();
                let hello = Hello::new(from, rng.random_range(1..4), purpose, about);
                let _ = encode_frame(&to_payload(&hello), &mut out);
                let _ = encode_frame(&garbage, &mut out);
            } else {
                out.extend_from_slice(&garbage);
            }
            let _ = stream.write_all(&out);
            let _ = stream.read(&mut [0; 256]);
        }
        sent += 1;
        std::thread::sleep(Duration::from_millis(2));
    }
    sent
}

/// Payloads by purpose, which the liar mutates and sends. They come from real nodes, plus initial
/// samples of messages that a non-voter never gets.
type Payloads = Arc<Mutex<BTreeMap<Purpose, Vec<Bytes>>>>;

fn votes_and_forwarded_requests() -> BTreeMap<Purpose, Vec<Bytes>> {
    let vote = |term| VoteRequest::new(Vote::new(term, LIAR), Some(LogId::new_term_index(term, 9)));
    let votes = [SmallRequest::Vote(vote(2).into()), SmallRequest::PreVote(vote(3).into())];
    let votes = votes.iter().map(|vote| rpc::encode_small(vote).into()).collect();

    let name = "billing/x".parse().unwrap();
    let owner = "liar".parse().unwrap();
    let register = Action::Register {
        name,
        owner,
        meta: Meta::empty(),
        lease: None,
        condition: Condition::Takeover,
    };
    let step = LogCommand::from(vec![Command::new(register, LIAR, UnixMillis(0))]);
    let lease = || "1".parse::<LeaseId>().unwrap();
    let requests = [
        ForwardRequest::Command { proposal: Proposal::encode(&step).unwrap() },
        ForwardRequest::ReadIndex,
        ForwardRequest::TransferLead { to: Some(2) },
        ForwardRequest::KeepAlive(KeepAlive { leases: vec![lease()], ..KeepAlive::default() }),
        ForwardRequest::Lease(lease()),
    ];
    let forwarded = requests.map(|request| {
        let request = forward::encode_requests(1_000, &[&request], &[None]);
        [&1_u64.to_le_bytes()[..], &request].concat().into()
    });
    BTreeMap::from([(Purpose::Election, votes), (Purpose::Forward, forwarded.to_vec())])
}

/// Mutates numbers in an encoded message. Most results still decode.
fn mutated(payload: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut bytes = payload.to_vec();
    for _ in 0..rng.random_range(1..4) {
        if bytes.len() < 3 {
            break;
        }
        let at = rng.random_range(1..bytes.len());
        let end = (at..bytes.len()).find(|at| bytes[*at] < 0x80).map_or(bytes.len(), |end| end + 1);
        let number = postcard::to_stdvec(&number(rng)).unwrap();
        bytes.splice(at..end, number);
    }
    bytes
}

/// Returns whether the payload is a valid message in which the liar does not claim leadership.
fn is_fair(purpose: Purpose, payload: &[u8]) -> bool {
    let leads = |vote: &Vote| vote.is_committed() && vote.leader_id().voted_for == LIAR;
    match purpose {
        Purpose::Operations | Purpose::Sync => Envelope::decode(payload).is_some(),
        Purpose::Replication | Purpose::Heartbeat | Purpose::Election | Purpose::Snapshot => {
            match rpc::decode_request(Bytes::copy_from_slice(payload)) {
                Ok(RaftRequest::Append(append) | RaftRequest::Heartbeat(append, _)) => {
                    !leads(&append.vote)
                }
                Ok(RaftRequest::Other(SmallRequest::Snapshot { vote, .. })) => !leads(&vote),
                Ok(RaftRequest::Other(SmallRequest::Transfer(transfer))) => {
                    !leads(transfer.from_leader())
                }
                Ok(
                    RaftRequest::Other(SmallRequest::Vote(_) | SmallRequest::PreVote(_))
                    | RaftRequest::Piece(_),
                ) => true,
                Err(_) => false,
            }
        }
        Purpose::Forward
        | Purpose::Messages
        | Purpose::Probe
        | Purpose::Bootstrap
        | Purpose::Relay
        | Purpose::Credentials => true,
    }
}

/// Records a node's messages, and responds to its Raft requests, mostly with false contents.
async fn respond(mut connection: Connection, purpose: Purpose, heard: Payloads, mut rng: StdRng) {
    while let Ok(payload) = connection.reader.recv().await {
        {
            let mut heard = heard.lock().unwrap();
            let heard = heard.entry(purpose).or_default();
            if heard.len() == 200 {
                heard.swap_remove(rng.random_range(0..200));
            }
            heard.push(payload.clone());
        }
        let vote = Vote::new(number(&mut rng), rng.random_range(1..6));
        let response = match rpc::decode_request(payload) {
            Ok(RaftRequest::Heartbeat(..)) if rng.random_bool(0.2) => {
                RaftResponse::Alive { stall_ms: number(&mut rng) }
            }
            Ok(RaftRequest::Append(_) | RaftRequest::Heartbeat(..)) => {
                RaftResponse::Append(match rng.random_range(0..4) {
                    0 if rng.random() => AppendResponse::Conflict(None),
                    0 => {
                        let entry = LogId::new_term_index(number(&mut rng), number(&mut rng));
                        AppendResponse::Conflict(Some(vec![entry]))
                    }
                    1 => AppendResponse::HigherVote(vote),
                    _ => AppendResponse::Success,
                })
            }
            Ok(RaftRequest::Other(SmallRequest::Vote(_) | SmallRequest::PreVote(_))) => {
                RaftResponse::Vote(VoteResponse::new(vote, None, rng.random_bool(0.5)))
            }
            Ok(RaftRequest::Other(_) | RaftRequest::Piece(_)) => {
                RaftResponse::Rejected("no".to_owned())
            }
            Err(_) => continue,
        };
        let reply = rpc::encode_response(&response);
        let reply = if rng.random_bool(0.2) { mutated(&reply, &mut rng) } else { reply };
        if connection.writer.send(&reply).await.is_err() {
            return;
        }
    }
}

/// Plays the lying member: accepts every connection, and resends what it receives with mutated
/// numbers.
async fn liar(transport: PeerTransport, ports: Vec<u16>, seed: u64, until: Instant) -> u64 {
    let heard = Payloads::new(Mutex::new(votes_and_forwarded_requests()));
    for (at, purpose) in PURPOSES.into_iter().enumerate() {
        if purpose == Purpose::Probe {
            continue;
        }
        let mut accepted = transport.accept(purpose);
        let heard = heard.clone();
        tokio::spawn(async move {
            let mut number = 0;
            while let Some(connection) = accepted.recv().await {
                number += 1;
                let rng = StdRng::seed_from_u64(seed + 100 * at as u64 + number);
                tokio::spawn(respond(connection, purpose, heard.clone(), rng));
            }
        });
    }
    let mut rng = StdRng::seed_from_u64(seed);
    let mut open = BTreeMap::<(Purpose, usize), Connection>::new();
    let mut sent = 0;
    while Instant::now() < until {
        sleep(Duration::from_millis(1)).await;
        let purpose = *PURPOSES.choose(&mut rng).unwrap();
        let to = rng.random_range(0..ports.len());
        let address = format!("127.0.0.1:{}", ports[to]);
        // Payloads of one purpose are also tried on the connections of another.
        let from = if rng.random_bool(0.9) { purpose } else { *PURPOSES.choose(&mut rng).unwrap() };
        let Some(payload) =
            heard.lock().unwrap().get(&from).and_then(|heard| heard.choose(&mut rng).cloned())
        else {
            continue;
        };
        let payload = mutated(&payload, &mut rng);
        if !is_fair(purpose, &payload) {
            continue;
        }
        let connection = match open.entry((purpose, to)) {
            Entry::Occupied(connection) => connection.into_mut(),
            Entry::Vacant(place) => {
                let dial = transport.dial(to as NodeId + 1, &address, purpose);
                let Ok(Ok(connection)) = timeout(Duration::from_millis(200), dial).await else {
                    continue;
                };
                place.insert(connection)
            }
        };
        let done = timeout(Duration::from_millis(100), connection.writer.send(&payload)).await;
        // Responses are never read. A blocked response must not affect other connections.
        if !matches!(done, Ok(Ok(()))) || rng.random_bool(0.01) {
            open.remove(&(purpose, to));
        }
        sent += 1;
    }
    sent
}

/// Returns how many bytes of memory a process takes.
#[cfg(target_os = "linux")]
fn memory(process: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let kilobytes =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB")).unwrap();
    kilobytes.trim().parse::<u64>().unwrap() << 10
}

#[cfg(target_os = "linux")]
#[test]
fn unfinished_frames_of_outsiders_take_little_memory() {
    const SENT: usize = 16 << 20;
    let nodes = Nodes::start(1, &[]);
    let (_, status) = call(nodes.http_port(0), "", "GET", "/v1/cluster", "").unwrap();
    let cluster = serde_json::from_str::<serde_json::Value>(&status).unwrap()["cluster"]
        .as_str()
        .unwrap()
        .to_owned();
    let before = memory(nodes.pid(0));
    let open = (10..50).map(|node| {
        let from = NodeIdentity {
            cluster: cluster.clone(),
            node,
            incarnation: 1,
            policy: "oldest".into(),
        };
        let mut stream = TcpStream::connect(("127.0.0.1", nodes.ports[0].1)).unwrap();
        let mut hello = BytesMut::new();
        encode_frame(
            &to_payload(&Hello::new(from, 1, Purpose::Replication, NodeInfo::default())),
            &mut hello,
        )
        .unwrap();
        stream.write_all(&hello).unwrap();
        assert!(stream.read(&mut [0; 256]).unwrap() > 0, "the handshake is answered");
        // The checksum is verified only when the frame is complete.
        let head = [(2 * SENT as u32 - 1).to_le_bytes(), [0; 4]].concat();
        stream.write_all(&head).and_then(|()| stream.write_all(&vec![0; SENT])).unwrap();
        stream
    });
    let open = open.collect::<Vec<_>>();
    let taken = memory(nodes.pid(0)).saturating_sub(before);
    assert!(taken < (open.len() * SENT / 2) as u64, "{taken} bytes");
    nodes.wait_ready(0);
}

#[test]
#[ignore = "long: a minute of hostile input"]
fn no_hostile_client_outsider_or_member_crashes_or_stalls_a_node() {
    let seed = setting("QUORATE_HOSTILE_SEED", 1);
    let seconds = setting("QUORATE_HOSTILE_SECONDS", 60);
    println!("seed {seed}, {seconds} s");
    let dir = temporary();
    let mint = |args: &[&str]| {
        let minted =
            String::from_utf8(quorate(&[&["credential", "new"], args].concat()).stdout).unwrap();
        let (token, line) = minted.trim().split_once('\n').unwrap();
        (token.to_owned(), line.to_owned())
    };
    let (admin, admin_line) = mint(&["boss", "--admin"]);
    let (token, line) = mint(&["search", "--write", "search/"]);
    let credentials = dir.path().join("credentials");
    fs::write(&credentials, format!("{admin_line}\n{line}\n")).unwrap();
    let nodes = &mut ConfinedNodes::start(&["--credentials", credentials.to_str().unwrap()]).nodes;
    let http = (0..3).map(|at| nodes.http_port(at)).collect::<Vec<_>>();
    let peers = nodes.ports.iter().map(|(_, peer)| *peer).collect::<Vec<_>>();

    let (_, status) = call(http[0], &admin, "GET", "/v1/cluster", "").unwrap();
    let cluster = serde_json::from_str::<serde_json::Value>(&status).unwrap()["cluster"]
        .as_str()
        .unwrap()
        .to_owned();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let member = runtime.block_on(async {
        let me = NodeIdentity {
            cluster: cluster.clone(),
            node: LIAR,
            incarnation: seed,
            policy: "oldest".into(),
        };
        PeerTransport::bind(
            test_env().network,
            me,
            "127.0.0.1:0".parse().unwrap(),
            FaultTable::new(seed),
        )
        .await
        .unwrap()
    });
    let seeds = peers.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>();
    runtime
        .block_on(quorate_server::internals::clusters::transport::join_as_learner(&member, &seeds));

    let until = Instant::now() + Duration::from_secs(seconds);
    let rng = |part: u64| StdRng::seed_from_u64(seed * 1_000 + part);
    let (calls, connections, frames) = std::thread::scope(|scope| {
        let callers = (0..2).map(|part| {
            let caller = HostileClient {
                rng: rng(part),
                token: token.clone(),
                ports: http.clone(),
                seen: Vec::new(),
            };
            scope.spawn(move || caller.run(until))
        });
        let callers = callers.collect::<Vec<_>>();
        let outsider = scope.spawn(|| outsider(rng(10), &cluster, &peers, until));
        let frames = runtime.block_on(liar(member, peers.clone(), seed * 1_000 + 20, until));
        let calls = callers.into_iter().map(|caller| caller.join().unwrap()).sum::<u64>();
        (calls, outsider.join().unwrap(), frames)
    });
    println!("{calls} calls, {connections} connections, {frames} frames");
    assert!(calls > 100 && connections > 100 && frames > 100, "{calls}, {connections}, {frames}");

    let ended = Instant::now();
    for at in 0..3 {
        assert!(!nodes.has_ended(at), "server {} has ended; its log:\n{}", at + 1, nodes.log(at));
        assert!(!nodes.log(at).contains("panicked"), "{}", nodes.log(at));
    }
    for (at, port) in http.iter().enumerate() {
        let mut open = vec!["cp", "ap"];
        while !open.is_empty() {
            let ready = call(*port, &admin, "GET", "/readyz?timeout_ms=500", "")
                .is_some_and(|(status, _)| status == 200);
            open.retain(|mode| {
                let path = format!("/v1/{mode}/names/after-{at}?takeover=true&timeout_ms=500");
                let written = call(*port, &admin, "PUT", &path, r#"{"owner":"o"}"#);
                !(ready && written.is_some_and(|(status, _)| matches!(status, 200 | 201)))
            });
            assert!(
                ended.elapsed() < SOON,
                "server {} does not serve {open:?}; its log:\n{}",
                at + 1,
                nodes.log(at)
            );
        }
    }
}

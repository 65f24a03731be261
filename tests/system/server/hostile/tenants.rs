//! Greedy clients compete with an honest tenant, who must see nothing worse than delays.

use std::collections::VecDeque;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use test_support::temporary;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use super::cgroups::ConfinedNodes;
use super::{HostileClient, call, setting};
use crate::security::new_credential;

const MODES: [&str; 2] = ["cp", "ap"];
/// The longest delay of one step of the honest tenant.
const DELAY_MAX: Duration = Duration::from_secs(20);
/// The connections that each flood holds at each node, which is more than a node has room for.
const HELD_MAX: usize = 900;
/// The number of rejections after which a leak has taken all that it can get.
const REJECTED_MIN: usize = 20;

fn get(token: &str, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n")
}

/// Opens connections, sends one of the texts on each, and never reads. Half of the connections use
/// the honest tenant's address, and the rest use many addresses. Returns the number opened.
async fn flood(port: u16, texts: Vec<String>, seed: u64, until: Instant) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut held = VecDeque::new();
    let mut opened = 0;
    while Instant::now() < until {
        let source = if rng.random() {
            Ipv4Addr::LOCALHOST
        } else {
            Ipv4Addr::new(127, 1, rng.random(), rng.random())
        };
        let text = &texts[rng.random_range(0..texts.len())];
        let open = async {
            let socket = TcpSocket::new_v4()?;
            socket.set_recv_buffer_size(4_096)?;
            if source != Ipv4Addr::LOCALHOST {
                socket.bind(SocketAddr::from((source, 0)))?;
            }
            let mut stream = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
            stream.write_all(text.as_bytes()).await.map(|()| stream)
        };
        if let Ok(Ok(stream)) = timeout(Duration::from_secs(1), open).await {
            held.push_front(stream);
            held.truncate(HELD_MAX);
            opened += 1;
        }
        // The attackers share the processors with the nodes.
        tokio::time::sleep(Duration::from_millis(4)).await;
    }
    opened
}

/// Creates one-day leases, and names with and without a lease, far beyond the registry's capacity.
/// Returns the number of requests that were rejected for lack of space.
fn leak(token: &str, mode: &str, ports: &[u16], until: Instant) -> usize {
    let mut rejected = 0;
    let mut last_lease = Value::Null;
    for round in (0..).take_while(|_| Instant::now() < until + DELAY_MAX) {
        // The tenant's own flood slows it down, so it may need longer to fill the registry.
        if Instant::now() >= until && rejected >= REJECTED_MIN {
            break;
        }
        let mut post = |path: &str, body: Value| {
            let port = ports[round / 8 % ports.len()];
            let (status, body) =
                call(port, token, "POST", &format!("/v1/{mode}/{path}"), &body.to_string())?;
            rejected += usize::from(status == 507);
            if status < 300 { serde_json::from_str::<Value>(&body).ok() } else { None }
        };
        if let Some(created) = post("leases", json!({"ttl_ms": 86_400_000})) {
            last_lease = created["lease"].clone();
        }
        // Short entries fill the gaps that long ones leave.
        let meta = json!({"x": "x".repeat(if round % 4 < 2 { 16_000 } else { 1 })});
        let lease = if round % 2 == 0 { &Value::Null } else { &last_lease };
        let register = |at| {
            json!({
                "name": format!("leak/{round}/{at}"),
                "owner": "o",
                "meta": meta,
                "lease": lease,
            })
        };
        post(
            "batch",
            json!({
                "commands": Vec::from_iter((0..20).map(|at| json!({"register": register(at)}))),
            }),
        );
        post("names/leak%2F0%2F0/messages", json!({"message": "x".repeat(60_000)}));
    }
    rejected
}

/// Tries to create one-day leases with a credential that has no write permission.
fn hoard_leases(token: &str, ports: &[u16], until: Instant) {
    for round in (0..).take_while(|_| Instant::now() < until) {
        let path = format!("/v1/{}/leases", MODES[round % 2]);
        call(ports[round % ports.len()], token, "POST", &path, r#"{"ttl_ms":86400000}"#);
        sleep(Duration::from_millis(1));
    }
}

/// A tenant who uses a new connection for each request, which is the hardest case.
struct HonestTenant<'a> {
    token: &'a str,
    mode: &'a str,
    port: u16,
    longest_delay: Duration,
}

impl HonestTenant<'_> {
    fn retry<T>(&mut self, what: &str, attempt: impl Fn(&Self) -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            if let Some(result) = attempt(self) {
                self.longest_delay = self.longest_delay.max(begun.elapsed());
                return result;
            }
            assert!(begun.elapsed() < DELAY_MAX, "{what} does not get through");
            sleep(Duration::from_millis(50));
        }
    }

    /// Retries a request that is only delayed. Panics on any other failure, such as a full
    /// registry.
    fn request(&mut self, method: &str, path: &str, body: Value) -> Value {
        let path = format!("/v1/{}/{path}", self.mode);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.retry(&path, |tenant| match call(tenant.port, tenant.token, method, &path, &body)? {
            (200 | 201, body) => serde_json::from_str(&body).ok(),
            (429 | 503 | 504, _) => None,
            (status, body) => panic!("{method} {path}: {status} {body}"),
        })
    }

    fn watch_shows(&self, group: &str, member: &str) -> Option<()> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        let request =
            get(self.token, &format!("/v1/{}/watch?initial=true&group={group}", self.mode));
        stream.write_all(request.as_bytes()).ok()?;
        let lines = BufReader::new(stream).lines().map_while(Result::ok);
        lines
            .take_while(|line| line != "event: synced")
            .any(|line| line.contains(member))
            .then_some(())
    }

    /// Lets one instance take a lock and join a service, and then a second one replace it.
    fn fail_over(&mut self, round: usize) {
        let key = format!("honest%2F{round}");
        for instance in ["first-instance", "second-instance"] {
            self.retry("a probe", |tenant| {
                call(tenant.port, "", "GET", "/readyz", "").filter(|found| found.0 == 200)
            });
            let created = self.request("POST", "leases", json!({"ttl_ms": 120_000}));
            let lease = created["lease"].as_str().unwrap();
            self.request(
                "PUT",
                &format!("names/{key}"),
                json!({"owner": instance, "lease": lease}),
            );
            self.request(
                "PUT",
                &format!("groups/{key}/members/{instance}"),
                json!({"lease": lease}),
            );
            self.request("POST", &format!("leases/{lease}/keepalive"), json!({}));
            self.retry("a watch", |tenant| tenant.watch_shows(&key, instance));
            assert_eq!(self.request("GET", &format!("names/{key}"), json!({}))["owner"], instance);
            self.request("DELETE", &format!("leases/{lease}"), Value::Null);
        }
    }
}

/// Fails over at one node after the other, and once more at the end, when the registry is fullest.
fn play_honest_tenant(token: &str, mode: &str, ports: &[u16], is_over: &AtomicBool) {
    let mut tenant = HonestTenant { token, mode, port: 0, longest_delay: Duration::ZERO };
    for round in 0.. {
        let is_last = is_over.load(Ordering::Relaxed);
        tenant.port = ports[round % ports.len()];
        tenant.fail_over(round);
        if is_last {
            println!("{mode}: {round} failovers, longest delay {:?}", tenant.longest_delay);
            assert!(round >= ports.len(), "each node has served the tenant during the attack");
            return;
        }
    }
}

#[test]
#[ignore = "long: a minute of greedy clients"]
fn greedy_clients_cannot_starve_an_honest_tenant() {
    let seed = setting("QUORATE_HOSTILE_SEED", 1);
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let credentials = [
        new_credential(&["honest", "--write", "honest/"]),
        new_credential(&["leaking", "--write", "leak/"]),
        new_credential(&["search", "--write", "search/"]),
        new_credential(&["powerless"]),
    ];
    let dir = temporary();
    let file = dir.path().join("credentials");
    fs::write(&file, credentials.each_ref().map(|(_, line)| line.as_str()).join("\n")).unwrap();
    let [honest, leaking, search, powerless] =
        credentials.each_ref().map(|(token, _)| token.as_str());
    let nodes = &mut ConfinedNodes::start(&["--credentials", file.to_str().unwrap()]).nodes;
    let ports = &Vec::from_iter(nodes.ports.iter().map(|(http, _)| *http));

    let unread = |token| {
        let paths = ["watch", "watch?initial=true", "inbox/o", "names?limit=1000"];
        Vec::from_iter(
            MODES
                .iter()
                .flat_map(|mode| paths.map(|path| get(token, &format!("/v1/{mode}/{path}")))),
        )
    };
    let unfinished = format!("GET /livez HTTP/1.1\r\nLong: {}", "x".repeat(32_000));
    let without_token =
        vec![unfinished, String::new(), get("", "/openapi.json"), get("", "/v1/names")];
    let until = Instant::now() + Duration::from_secs(setting("QUORATE_HOSTILE_SECONDS", 60));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let floods = nodes.ports.iter().flat_map(|&(http, peer)| {
        [
            (http, without_token.clone()),
            (peer, vec![String::new()]),
            (http, unread(powerless)),
            (http, unread(leaking)),
        ]
    });
    let floods =
        Vec::from_iter(floods.map(|(port, texts)| runtime.spawn(flood(port, texts, seed, until))));

    let is_over = &AtomicBool::new(false);
    let (rejected, tenants) = scope(|threads| {
        let rng = StdRng::seed_from_u64(seed);
        threads.spawn(|| {
            HostileClient { rng, token: search.to_owned(), ports: ports.clone(), seen: Vec::new() }
                .run(until)
        });
        threads.spawn(|| hoard_leases(powerless, ports, until));
        let leaks = MODES.map(|mode| threads.spawn(move || leak(leaking, mode, ports, until)));
        let tenants = MODES
            .map(|mode| threads.spawn(move || play_honest_tenant(honest, mode, ports, is_over)));
        let rejected = leaks.map(|leak| leak.join());
        is_over.store(true, Ordering::Relaxed);
        (rejected.map(Result::unwrap), tenants.map(|tenant| tenant.join()))
    });
    let opened = Vec::from_iter(floods.into_iter().map(|flood| runtime.block_on(flood).unwrap()));
    println!("connections of each flood: {opened:?}; leaks rejected as full: {rejected:?}");

    for at in 0..ports.len() {
        assert!(!nodes.has_ended(at), "server {} has ended; its log:\n{}", at + 1, nodes.log(at));
        assert!(!nodes.log(at).contains("panicked"), "{}", nodes.log(at));
        println!(
            "node {} took at most {} MiB",
            at + 1,
            crate::memory::mebibytes(nodes.pid(at), "VmHWM:")
        );
    }
    assert!(tenants.iter().all(Result::is_ok), "the honest tenant has noticed more than a delay");
    assert!(opened.iter().all(|opened| *opened > HELD_MAX), "each flood has exceeded the room");
    assert!(
        rejected.iter().all(|rejected| *rejected >= REJECTED_MIN),
        "the leaks have filled both registries"
    );
}

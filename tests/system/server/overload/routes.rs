//! One tenant floods each route of `/openapi.json`, while another acquires and releases locks.
//! The floods are repeated with slow disks, and on a thin link between the servers.

use std::net::SocketAddr;
use std::time::Duration;
use std::{env, fs};

use serde_json::{Value, json};
use test_support::nodes::{Nodes, http};
use test_support::{raw, temporary};
use tokio::runtime::Builder;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::load::{Load, Pace};
use super::{LockedCluster, joins, request};
use crate::firewall::{enter_namespace, run};
use crate::security::new_credential;

const CONNECTIONS: usize = 900;
/// The number of locks that the honest tenant takes during each flood, of which 95 % must succeed.
const LOCKS: u32 = 40;
const LOCK_PERIOD: Duration = Duration::from_millis(75);
/// The time in which a flood fills the queues.
const RAMP_TIME: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
const SLOW_SYNC_MS: u64 = 50;
/// The servers protect a link only from requests above this size (protocol M7).
const SMALL_BODY_LEN_MAX: usize = 2 * 1024;
/// The time in which a join of the honest tenant has to reach all servers in `ap`.
const SPREAD_TIME_MAX: Duration = Duration::from_secs(3);

/// The resource that is scarce during a flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bottleneck {
    Cpu,
    Disk,
    /// All servers share one link of 100 Mbit/s, which is less than the documented minimum of that
    /// much for each of them.
    Link,
}

impl Bottleneck {
    async fn impose(self, cluster: &mut LockedCluster) {
        match self {
            Self::Cpu => {}
            Self::Disk => {
                let fault = json!({"disk": {"sync_delay_ms": SLOW_SYNC_MS}}).to_string();
                for _ in 0..cluster.ports.len() {
                    cluster.ports.rotate_left(1);
                    cluster.ask(&cluster.honest_token, "PUT", "/v1/faults", &fault).await;
                }
            }
            Self::Link => limit_peer_traffic(&cluster.nodes),
        }
    }

    /// Returns whether a flood of this request may use up the resource.
    fn matters_to(self, RouteRequest { target, body }: &RouteRequest) -> bool {
        match self {
            Self::Cpu => true,
            Self::Disk => {
                target.contains("self-check")
                    || (target.contains("/cp/") && !target.starts_with("GET"))
            }
            Self::Link => body.len() > SMALL_BODY_LEN_MAX,
        }
    }
}

/// Sends the traffic from and to all peer ports through one queue. Clients bypass it.
fn limit_peer_traffic(nodes: &Nodes) {
    let tc = |command: &str| run("tc", &Vec::from_iter(command.split(' ')));
    tc("qdisc add dev lo root handle 1: htb");
    tc("class add dev lo parent 1: classid 1:1 htb rate 100mbit quantum 65536");
    tc("qdisc add dev lo parent 1:1 bfifo limit 1mb");
    for (_, port) in &nodes.ports {
        for end in ["sport", "dport"] {
            let rule = format!("u32 match ip {end} {port} 0xffff flowid 1:1");
            tc(&format!("filter add dev lo parent 1: protocol ip {rule}"));
        }
    }
}

/// A valid request to one route.
struct RouteRequest {
    /// The method and the path.
    target: String,
    body: String,
}

/// Returns requests to all routes that a server describes, in both modes.
fn all_requests(port: u16) -> Vec<RouteRequest> {
    let description = http(port, "GET", "/openapi.json", "").unwrap().json();
    let mut requests = Vec::new();
    for (template, operations) in description["paths"].as_object().unwrap() {
        let mut paths = Vec::from(["cp", "ap"].map(|mode| fill_in(template, mode)));
        paths.dedup();
        let needs_cp = ["/history", "/description", "/yield", "/{semaphore}"]
            .iter()
            .any(|it| template.ends_with(it));
        paths.retain(|path| !(path.starts_with("/v1/ap/") && needs_cp));
        for (method, operation) in operations.as_object().unwrap() {
            let bodies = match operation.get("requestBody") {
                Some(_) => bodies_of(template).iter().map(Value::to_string).collect(),
                None => vec![String::new()],
            };
            for path in &paths {
                let target = format!("{} {path}", method.to_uppercase());
                let with = |body| RouteRequest { target: target.clone(), body };
                requests.extend(bodies.iter().cloned().map(with));
            }
        }
    }
    requests
}

/// Returns the path of a route, with the parameters that make it expensive.
fn fill_in(template: &str, mode: &str) -> String {
    let id = match template {
        _ if template.contains("/nodes/") => "1",
        _ if template.contains("/tokens/") => "0123456789ab",
        _ => "greedy",
    };
    let segments = template.split('/').map(|segment| match segment {
        "{mode}" => mode,
        "{group}" => "group-0",
        "{id}" => id,
        "{name}" | "{semaphore}" | "{member}" | "{owner}" | "{credential}" | "{stream}" => "greedy",
        "watch" => "watch?initial=true",
        "relay" => "relay?path=/v1/cluster/self-check",
        _ if segment.starts_with('{') => panic!("add a value for {segment}"),
        _ => segment,
    });
    Vec::from_iter(segments).join("/")
}

/// Returns a small body for a route, and large ones if it accepts any.
fn bodies_of(template: &str) -> Vec<Value> {
    let meta = |len| json!({"text": "x".repeat(len)});
    let leave = json!({"leave": {"group": "group-0", "member": "greedy"}});
    let large_join = json!({"join": {"group": "g", "member": "m", "meta": meta(16_000)}});
    match template.trim_start_matches("/v1/{mode}") {
        "/names/{name}" => vec![json!({"owner": "a"}), json!({"owner": "a", "meta": meta(16_000)})],
        "/groups/{group}/members/{member}" => vec![
            json!({}),
            json!({"meta": meta(1_800)}),
            json!({"meta": meta(16_000)}),
            json!({"meta": meta(16_000), "ttl_ms": 1_000}),
        ],
        "/names/{name}/messages" | "/groups/{group}/messages" => {
            vec![json!({"message": 1}), json!({"message": meta(60_000)})]
        }
        "/batch" => vec![
            json!({"commands": vec![leave; 35]}),
            joins(0, 250),
            json!({"commands": vec![large_join; 60]}),
        ],
        "/semaphores/{semaphore}" => vec![json!({"owner": "a", "limit": 2, "lease": "greedy"})],
        "/lookup" => {
            vec![json!({"names": vec!["greedy"; 32]}), json!({"names": vec!["greedy"; 1_000]})]
        }
        "/streams/{stream}" => {
            vec![json!({"remove": [1]}), json!({"remove": Vec::from_iter(0..10_000)})]
        }
        "/delete-prefix" => vec![json!({"prefix": "group-9", "target": "members"})],
        "/leases" => vec![json!({"ttl_ms": 1_000})],
        "/leases/keepalive" => {
            vec![json!({"leases": vec!["greedy"; 16]}), json!({"leases": vec!["greedy"; 1_000]})]
        }
        "/leases/{id}/keepalive" => vec![json!({}), json!({"seen": vec!["1.1.1"; 1_000]})],
        "/v1/credentials" => vec![json!({"tokens": [{"name": "greedy"}]})],
        "/v1/faults" | "/v1/cluster/transfer-leader" | "/v1/credentials/{credential}" => {
            vec![json!({})]
        }
        _ => panic!("add bodies for {template}"),
    }
}

/// Acquires a free name over a new connection, and releases it. Each request has one attempt.
async fn take_lock(port: u16, bearer: String, mode: &str) -> Result<(), String> {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let headers = [("Authorization", bearer.as_str())];
    let expect_success = |response: Result<raw::HttpResponse, _>| match response {
        Ok(response) if response.status < 300 => Ok(response.json()),
        Ok(response) => Err(response.json()["code"].to_string()),
        Err(_) => Err("late".to_owned()),
    };

    let path = format!("/v1/{mode}/names/free-{}", rand::random::<u64>());
    let acquiring = raw::send(address, "PUT", &path, &headers, br#"{"owner":"a","ttl_ms":10000}"#);
    let entry = expect_success(timeout(DEFAULT_TIMEOUT, acquiring).await)?;

    let path = format!("/v1/{mode}/leases/{}", entry["lease"].as_str().unwrap());
    let releasing = raw::send(address, "DELETE", &path, &headers, b"");
    expect_success(timeout(DEFAULT_TIMEOUT, releasing).await).map(drop)
}

/// Takes locks at all servers, alternately in `cp` and in `mode`. Returns the failures.
async fn take_locks(ports: Vec<u16>, token: String, mode: &'static str) -> Vec<String> {
    let mut locks = JoinSet::new();
    sleep(RAMP_TIME).await;
    for number in 0..LOCKS as usize {
        let port = ports[number % ports.len()];
        locks.spawn(take_lock(port, format!("Bearer {token}"), ["cp", mode][number % 2]));
        sleep(LOCK_PERIOD).await;
    }
    locks.join_all().await.into_iter().filter_map(Result::err).collect()
}

/// Joins a group of `ap` at each server in turn. Returns the longest time until all servers listed
/// a member, or a little more than is allowed if one of them never did.
async fn time_to_spread(ports: Vec<u16>, token: String) -> Duration {
    let bearer = format!("Bearer {token}");
    let succeeds = async |port: u16, method, path: &str| {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        raw::send(address, method, path, &[("Authorization", &bearer)], b"").await.status < 300
    };

    let mut slowest = Duration::ZERO;
    for home in &ports {
        sleep(RAMP_TIME).await;
        let began = Instant::now();
        let path = format!("/v1/ap/groups/honest/members/{}", rand::random::<u64>());
        succeeds(*home, "PUT", &path).await;
        for port in &ports {
            while !succeeds(*port, "GET", &path).await && began.elapsed() <= SPREAD_TIME_MAX {
                sleep(LOCK_PERIOD).await;
            }
        }
        slowest = slowest.max(began.elapsed());
    }
    slowest
}

/// Floods one route, and returns whether the honest tenant was served meanwhile.
async fn withstands(cluster: &mut LockedCluster, flood: &RouteRequest) -> bool {
    let RouteRequest { target, body } = flood;
    let mode = if target.contains("/ap/") { "ap" } else { "cp" };
    // An earlier flood may have deleted these.
    let greedy = &cluster.greedy_token;
    let lease = r#"{"lease":"greedy","ttl_ms":600000}"#;
    cluster.ask(greedy, "POST", &format!("/v1/{mode}/leases?timeout_ms=20000"), lease).await;
    cluster.ask(greedy, "PUT", &format!("/v1/{mode}/names/greedy"), r#"{"owner":"a"}"#).await;

    let load = Load::new(&cluster.ports, request(target, greedy, "", body));
    let status = load.clone().send(0).await.unwrap();
    assert!(matches!(status, 200 | 201 | 403 | 404), "{target}: {status}");
    let term = cluster.term().await;
    let lost_before = cluster.lost_locks();

    // The honest tenant has its own thread, so that it does not wait for the load generator.
    let locking = take_locks(cluster.ports.clone(), cluster.honest_token.clone(), mode);
    let joining = time_to_spread(cluster.ports.clone(), cluster.honest_token.clone());
    let honest = spawn_blocking(|| {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { tokio::join!(locking, joining) })
    });
    let rates = load.run(Pace::Clients(CONNECTIONS), 2 * RAMP_TIME + LOCKS * LOCK_PERIOD).await;
    let (failures, spread) = honest.await.unwrap();
    drop(load);
    sleep(RAMP_TIME).await;

    let lost = cluster.lost_locks() - lost_before;
    let elections = cluster.term().await - term;
    println!(
        "{target} with {} bytes: {lost} locks lost, {elections} elections, failures {failures:?}, \
         joins spread within {spread:.0?}, {rates:.0?}",
        body.len()
    );
    let has_locks = lost == 0 && elections == 0 && failures.len() <= LOCKS as usize / 20;
    has_locks && spread <= SPREAD_TIME_MAX
}

/// Floods each route to which the bottleneck matters, and returns the harmful requests.
async fn harmful_floods(bottleneck: Bottleneck) -> Vec<String> {
    println!("bottleneck: {bottleneck:?}");
    let selected = env::var("OVERLOAD_ROUTES").unwrap_or_default();
    let mut cluster = LockedCluster::start("--write=g").await;
    bottleneck.impose(&mut cluster).await;

    let mut harmful = Vec::new();
    for flood in all_requests(cluster.ports[0]) {
        let RouteRequest { target, body } = &flood;
        let is_selected = target.contains(&selected) && bottleneck.matters_to(&flood);
        if is_selected && !withstands(&mut cluster, &flood).await {
            harmful.push(format!("{bottleneck:?}: {target} with {} bytes", body.len()));
        }
    }
    harmful
}

#[tokio::test]
#[ignore = "long: takes 12 minutes, and needs the whole machine"]
async fn no_route_keeps_another_tenant_from_taking_locks() {
    let mut harmful = harmful_floods(Bottleneck::Cpu).await;
    harmful.extend(harmful_floods(Bottleneck::Disk).await);
    assert!(harmful.is_empty(), "{harmful:#?}");
}

#[tokio::test]
#[ignore = "long: takes 2 minutes, and needs the whole machine"]
async fn no_large_request_takes_a_thin_link_from_another_tenant() {
    if enter_namespace() {
        let harmful = harmful_floods(Bottleneck::Link).await;
        assert!(harmful.is_empty(), "{harmful:#?}");
    }
}

#[tokio::test]
async fn a_credential_that_may_not_write_causes_no_log_entry() {
    let (token, line) = new_credential(&["reader", "--read="]);
    let dir = temporary();
    let file = dir.path().join("credentials");
    fs::write(&file, line).unwrap();
    let nodes = Nodes::start(1, &["--credentials", file.to_str().unwrap()]);
    let port = nodes.http_port(0);
    let bearer = format!("Bearer {token}");
    let committed = async || {
        let headers = [("Authorization", bearer.as_str())];
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let status = raw::send(address, "GET", "/v1/cluster", &headers, b"").await.json();
        status["committed"].as_u64().unwrap()
    };

    let before = committed().await;
    for RouteRequest { target, body } in all_requests(port) {
        let load = Load::new(&[port], request(&target, &token, "", &body));
        let status = load.send(0).await.unwrap();
        assert!(!matches!(status, 400 | 401 | 422), "{target}: {status}");
        assert_eq!(committed().await, before, "{target}");
    }
}

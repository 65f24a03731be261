//! One tenant floods each route of `/openapi.json`, while another acquires and releases locks.

use std::net::SocketAddr;
use std::time::Duration;
use std::{env, fs};

use serde_json::{Value, json};
use test_support::nodes::{Nodes, http};
use test_support::{raw, temporary};
use tokio::runtime::Builder;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::load::{Load, Pace};
use super::{LockedCluster, joins, request};
use crate::security::new_credential;

const CONNECTIONS: usize = 900;
/// The number of locks that the honest tenant takes during each flood, of which 95 % must succeed.
const LOCKS: u32 = 40;
const LOCK_PERIOD: Duration = Duration::from_millis(75);
/// The time in which a flood fills the queues.
const RAMP_TIME: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
const SLOW_SYNC_MS: u64 = 50;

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
    let id = if template.contains("/nodes/") { "1" } else { "greedy" };
    let segments = template.split('/').map(|segment| match segment {
        "{mode}" => mode,
        "{group}" => "group-0",
        "{id}" => id,
        "{name}" | "{member}" | "{owner}" | "{credential}" => "greedy",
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
        "/delete-prefix" => vec![json!({"prefix": "group-9", "target": "members"})],
        "/leases" => vec![json!({"ttl_ms": 1_000})],
        "/leases/keepalive" => {
            vec![json!({"leases": vec!["greedy"; 16]}), json!({"leases": vec!["greedy"; 1_000]})]
        }
        "/leases/{id}/keepalive" => vec![json!({}), json!({"seen": vec!["1.1.1"; 1_000]})],
        "/v1/faults" | "/v1/cluster/transfer-leader" => vec![json!({})],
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
    let locking = spawn_blocking(|| {
        Builder::new_current_thread().enable_all().build().unwrap().block_on(locking)
    });
    let rates = load.run(Pace::Clients(CONNECTIONS), 2 * RAMP_TIME + LOCKS * LOCK_PERIOD).await;
    let failures = locking.await.unwrap();
    drop(load);
    sleep(RAMP_TIME).await;

    let lost = cluster.lost_locks() - lost_before;
    let elections = cluster.term().await - term;
    println!(
        "{target} with {} bytes: {lost} locks lost, {elections} elections, failures {failures:?}, \
         {rates:.0?}",
        body.len()
    );
    lost == 0 && elections == 0 && failures.len() <= LOCKS as usize / 20
}

#[tokio::test]
#[ignore = "long: takes 12 minutes, and needs the whole machine"]
async fn no_route_keeps_another_tenant_from_taking_locks() {
    let selected = env::var("OVERLOAD_ROUTES").unwrap_or_default();
    let mut failed = Vec::new();
    for sync_delay_ms in [0, SLOW_SYNC_MS] {
        println!("syncs are delayed by {sync_delay_ms} ms");
        let mut cluster = LockedCluster::start("--write=g").await;
        let fault = json!({"disk": {"sync_delay_ms": sync_delay_ms}}).to_string();
        for _ in 0..cluster.ports.len() {
            cluster.ports.rotate_left(1);
            cluster.ask(&cluster.honest_token, "PUT", "/v1/faults", &fault).await;
        }

        for flood in all_requests(cluster.ports[0]) {
            let target = &flood.target;
            let may_use_disk = target.contains("self-check")
                || (target.contains("/cp/") && !target.starts_with("GET"));
            let is_selected = target.contains(&selected) && (sync_delay_ms == 0 || may_use_disk);
            if is_selected && !withstands(&mut cluster, &flood).await {
                failed.push((flood.target, flood.body.len(), sync_delay_ms));
            }
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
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

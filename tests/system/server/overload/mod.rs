//! Overload by one credential costs the others no lock, and causes no election (protocol M6).
//!
//! This file tries the most expensive requests at rates far above the capacity, and [`routes`]
//! tries every route.
//!
//! `OVERLOAD_KINDS` and `OVERLOAD_ROUTES` select requests, `OVERLOAD_SECONDS` sets the time at each
//! rate, and `QUORATE_PROGRAM` replaces the servers' program. Use `taskset` to test on one core.

mod load;
mod routes;

use std::net::SocketAddr;
use std::process::Child;
use std::time::Duration;
use std::{env, fs};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use test_support::nodes::{Nodes, free_port};
use test_support::{raw, until};
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::load::{Load, Pace};
use crate::lock::lock;
use crate::security::new_credential;

const HOLDERS: usize = 6;
const CLOSE: &str = "Connection: close\r\n";
/// The rate of the honest credential's lookups, of which more than half have to succeed.
const PROBE_RATE: f64 = 10.0;
/// The part of the capacity that has to succeed at twice the capacity.
const GOODPUT_MIN: f64 = 0.7;
/// The number of measurements of goodput, whose median is checked. A single one can be too high or
/// too low by a third, because the speed of a virtual machine changes within seconds.
const GOODPUT_ROUNDS: usize = 3;
/// The time for the servers to work off their queues, and for a holder to stop its command.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// One kind of request.
struct Flood {
    name: &'static str,
    /// The method and the path.
    target: &'static str,
    headers: &'static str,
    body: String,
    /// False if the load generator needs about as much CPU time for a request as the servers do.
    checks_goodput: bool,
}

fn floods() -> Vec<Flood> {
    let cheap = |name, target| Flood {
        name,
        target,
        headers: "",
        body: String::new(),
        checks_goodput: false,
    };
    let bulk = |name, target| Flood { checks_goodput: true, ..cheap(name, target) };
    let with = |flood, body: Value| Flood { body: body.to_string(), ..flood };
    let leases = json!({"leases": vec!["greedy"; 1_000]});
    let deletion = json!({"prefix": "group-", "target": "members", "dry_run": true});
    vec![
        bulk("cp-lists", "GET /v1/cp/groups/group-0/members?limit=1000"),
        bulk("ap-lists", "GET /v1/ap/groups/group-0/members?limit=1000"),
        bulk("http-sd", "GET /v1/cp/groups/group-0/http_sd"),
        bulk("cp-states", "GET /v1/cp/watch?initial=true"),
        bulk("ap-states", "GET /v1/ap/watch?initial=true"),
        bulk("backups", "GET /v1/cluster/backup"),
        bulk("usage", "GET /v1/usage"),
        with(bulk("cp-batches", "POST /v1/cp/batch"), joins(0, 250)),
        with(bulk("ap-batches", "POST /v1/ap/batch"), joins(0, 250)),
        with(bulk("deletions", "POST /v1/cp/delete-prefix"), deletion),
        with(bulk("cp-keep-alives", "POST /v1/cp/leases/keepalive"), leases.clone()),
        with(bulk("ap-keep-alives", "POST /v1/ap/leases/keepalive"), leases),
        bulk("writes", "PUT /v1/cp/groups/other/members/one"),
        // Lookups stand for all cheap requests, each of which `routes` floods too.
        cheap("lookups", "GET /v1/cp/names/lock-0"),
        Flood { headers: CLOSE, ..cheap("connections", "GET /v1/credential") },
    ]
}

/// Returns a batch of 500 joins to one group. If there are fewer members than that, each join
/// changes its member's metadata, even when the batch is repeated.
fn joins(group: usize, members: usize) -> Value {
    let join = |number| {
        json!({"join": {
            "group": format!("group-{group}"),
            "member": format!("10.0.0.1:{}", 1 + number % members),
            "meta": {"text": format!("{number:0200}")},
        }})
    };
    json!({"commands": (0..500).map(join).collect::<Vec<_>>()})
}

/// Three servers with data, and the locks of an honest credential.
struct LockedCluster {
    nodes: Nodes,
    ports: Vec<u16>,
    greedy_token: String,
    honest_token: String,
    holders: Vec<Child>,
}

impl LockedCluster {
    async fn start(permission: &str) -> Self {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();

        let (greedy_token, greedy) = new_credential(&["greedy", permission]);
        let (honest_token, honest) = new_credential(&["honest", "--admin"]);
        let ports = (0..3).map(|_| (free_port(), free_port())).collect();
        let mut nodes = Nodes::unstarted("127.0.0.1", ports, &["--enable-faults"]);
        let file = nodes.dir.path().join("credentials");
        fs::write(&file, format!("{greedy}\n{honest}\n")).unwrap();
        nodes.extra.extend(["--credentials".to_owned(), file.display().to_string()]);
        if let Some(program) = env::var_os("QUORATE_PROGRAM") {
            nodes.program = program.into();
        }
        (0..3).for_each(|at| nodes.restart(at));
        (0..3).for_each(|at| nodes.wait_ready(at));

        let ports = (0..3).map(|at| nodes.http_port(at)).collect();
        let mut cluster = Self { nodes, ports, greedy_token, honest_token, holders: Vec::new() };
        for mode in ["cp", "ap"] {
            let lease = json!({"lease": "greedy", "ttl_ms": 600_000}).to_string();
            cluster.ask(&cluster.greedy_token, "POST", &format!("/v1/{mode}/leases"), &lease).await;
            for group in 0..10 {
                cluster
                    .ask(
                        &cluster.greedy_token,
                        "POST",
                        &format!("/v1/{mode}/batch"),
                        &joins(group, 500).to_string(),
                    )
                    .await;
            }
        }
        (0..HOLDERS).for_each(|number| cluster.hold(number));
        cluster
    }

    fn hold(&mut self, number: usize) {
        let name = format!("lock-{number}");
        let started = self.nodes.dir.path().join(&name);
        let script = format!("touch {}; exec sleep 600", started.display());
        self.ports.rotate_left(1);
        let mut command = lock(&self.ports, &[&name], &script);
        self.holders.push(command.env("QUORATE_CREDENTIAL", &self.honest_token).spawn().unwrap());
        until("the lock is held", || started.exists());
    }

    async fn ask(&self, token: &str, method: &str, path: &str, body: &str) -> Value {
        let address = SocketAddr::from(([127, 0, 0, 1], self.ports[0]));
        let bearer = format!("Bearer {token}");
        let headers = [("Authorization", bearer.as_str())];
        let response = raw::send(address, method, path, &headers, body.as_bytes()).await;
        assert!(response.status < 300, "{response:?}");
        response.json()
    }

    async fn term(&self) -> u64 {
        self.ask(&self.honest_token, "GET", "/v1/cluster", "").await["term"].as_u64().unwrap()
    }

    /// Returns the number of lost locks, each of which has ended its command.
    fn lost_locks(&mut self) -> usize {
        self.holders.iter_mut().filter_map(|holder| holder.try_wait().unwrap()).count()
    }
}

impl Drop for LockedCluster {
    fn drop(&mut self) {
        for holder in &mut self.holders {
            let _ = holder.kill();
            let _ = holder.wait();
        }
    }
}

fn request(target: &str, token: &str, headers: &str, body: &str) -> String {
    format!(
        "{target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n{headers}\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Sends one kind of request at twice and at five times the capacity. Returns whether all was well.
async fn withstands(flood: &Flood, time: Duration) -> bool {
    let Flood { name, target, headers, body, checks_goodput } = flood;
    let mut cluster = LockedCluster::start("--admin").await;
    let term = cluster.term().await;
    let greedy = request(target, &cluster.greedy_token, headers, body);
    // Unlike the holders, some clients open a connection for each request.
    let lookup = request("GET /v1/cp/names/lock-0", &cluster.honest_token, CLOSE, "");
    let probe = Load::new(&cluster.ports, lookup);

    let mut goodputs = Vec::new();
    let (load, capacity, twice) = loop {
        let load = Load::new(&cluster.ports, greedy.clone());
        let capacity = load.run(Pace::Clients(48), time / 3).await.successful;
        assert!(capacity > 0.0, "{name}: no request succeeds, even without overload");
        let twice = load.run(Pace::Rate(2.0 * capacity), time / 2).await;
        goodputs.push(twice.successful / capacity);
        if !checks_goodput || goodputs.len() == GOODPUT_ROUNDS {
            break (load, capacity, twice);
        }
        drop(load);
        sleep(SETTLING_TIME).await;
    };
    // The probe has its own thread, so that it does not wait for the load generator.
    let probing = spawn_blocking(move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(probe.run(Pace::Rate(PROBE_RATE), time))
    });
    let fivefold = load.run(Pace::Rate(5.0 * capacity), time).await;
    let honest = probing.await.unwrap();
    drop(load);
    sleep(SETTLING_TIME).await;

    let lost = cluster.lost_locks();
    let elections = cluster.term().await - term;
    println!(
        "{name}: {lost} locks lost, {elections} elections, goodput {goodputs:.2?}, \
         capacity {capacity:.0}/s, twice: {twice:.0?}, fivefold: {fivefold:.0?}, \
         honest: {honest:.1?}"
    );
    goodputs.sort_by(f64::total_cmp);
    let has_goodput = !checks_goodput || goodputs[GOODPUT_ROUNDS / 2] >= GOODPUT_MIN;
    let is_harmless = lost == 0 && elections == 0 && honest.successful > PROBE_RATE / 2.0;
    is_harmless && has_goodput
}

#[tokio::test]
#[ignore = "long: takes 15 minutes, and needs the whole machine"]
async fn no_kind_of_request_costs_another_credential_its_locks() {
    let seconds = env::var("OVERLOAD_SECONDS").map_or(15, |text| text.parse().unwrap());
    let mut floods = floods();
    if let Ok(kinds) = env::var("OVERLOAD_KINDS") {
        floods.retain(|flood| kinds.split(',').any(|kind| kind == flood.name));
    }
    assert!(!floods.is_empty(), "OVERLOAD_KINDS names no kind of request");

    let mut harmful = Vec::new();
    for flood in &floods {
        if !withstands(flood, Duration::from_secs(seconds)).await {
            harmful.push(flood.name);
        }
    }
    assert!(harmful.is_empty(), "{harmful:?}");
}

//! Requests at a server whose CPU is busy: the class in which each one waits, and which ones are
//! rejected (protocol M6). The tests grant the turns themselves, so they need no real load.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use serde_json::json;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::support::reference;
use super::tenants::{TwoTenants, batch_of_len, keep_alive_of};
use crate::http::endpoint::RequestSource;
use crate::limits::WorkClass::{Bulk, Opening, State, Stream};
use crate::limits::{ConnectionTurns, CpuJob, CpuScheduler, Tenant, WorkClass};

/// A list of 32 names, which is the most that counts as short.
const SHORT_LIST: &str = "GET /v1/cp/names?prefix=few";

/// A list of 33 names, which is bulk work.
const LONG_LIST: &str = "GET /v1/cp/names?prefix=many";

const LOOKUP: &str = "GET /v1/cp/names/few0";
const BATCH: &str = "POST /v1/cp/batch";
const KEEP_ALIVE: &str = "POST /v1/cp/leases/keepalive";

/// Returns a server with 32 names that begin with `few`, 33 with `many`, and three of 15 KB.
async fn server() -> TwoTenants {
    let server = TwoTenants::new(reference());
    for (prefix, count, meta_len) in [("few", 32, 0), ("many", 33, 0), ("large", 3, 15_000)] {
        let meta = json!({"text": "x".repeat(meta_len)});
        let register = |at: usize| {
            let name = format!("{prefix}{at}");
            json!({"register": {"name": name, "owner": "o", "meta": meta}})
        };
        let body = json!({"commands": Vec::from_iter((0..count).map(register))}).to_string();
        assert_eq!(server.api.respond(server.request("honest", BATCH, &body)).await.status(), 200);
    }
    server
}

fn tenant(name: &str) -> Tenant {
    Tenant::Credential(name.parse().unwrap())
}

/// A connection of the greedy tenant. It has a scheduler of its own, which is always busy.
struct BusyConnection {
    scheduler: Arc<CpuScheduler>,
    from: Arc<RequestSource>,
    /// A job leaves its queue when it is dropped.
    jobs: Vec<CpuJob>,
}

impl BusyConnection {
    async fn open(server: &TwoTenants) -> Self {
        let scheduler = CpuScheduler::new(Arc::default());
        scheduler.run_busy_round();
        let address = Some(Ipv4Addr::LOCALHOST.into());
        let ticket = server.api.connections().accept(address).await;
        let turns = ConnectionTurns::new(scheduler.clone(), Tenant::at(address));
        let from = Arc::new(RequestSource { address, ticket, turns });
        Self { scheduler, from, jobs: Vec::new() }
    }

    /// Returns a connection that has just got the turn for its next request.
    async fn with_turn(server: &TwoTenants) -> Self {
        let mut connection = Self::open(server).await;
        connection.from.turns.attribute_to(&tenant("greedy"));
        connection.queue(connection.from.turns.job(WorkClass::Request));
        connection.scheduler.run_busy_round();
        connection
    }

    /// Lets other connections wait for turns that they never get.
    fn add_backlog(&mut self, (name, class, len): Backlog) {
        for _ in 0..len {
            self.queue(ConnectionTurns::new(self.scheduler.clone(), tenant(name)).job(class));
        }
    }

    /// Polls a job once, which puts it into its queue, and keeps it there.
    fn queue(&mut self, mut job: CpuJob) {
        assert_eq!(job.turn().now_or_never(), None);
        self.jobs.push(job);
    }

    /// Returns a request of the greedy tenant that arrives on this connection.
    fn request(&self, server: &TwoTenants, target: &str, body: &str) -> Request {
        let mut request = server.request("greedy", target, body);
        request.extensions_mut().insert(self.from.clone());
        request
    }
}

/// A tenant, and the class and number of its waiting jobs.
type Backlog = (&'static str, WorkClass, usize);

/// Serves the first request of a connection, and returns the classes in which it has waited after
/// its opening. A watch is read up to the end of its state.
async fn classes_of(server: &TwoTenants, target: &str, body: &str) -> BTreeSet<WorkClass> {
    let connection = BusyConnection::open(server).await;
    let turns = &connection.from.turns;
    let serving = pin!(async {
        let response = server.api.respond(connection.request(server, target, body)).await;
        assert_eq!(response.status(), 200, "{target}");
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let chunk = frame.unwrap().into_data().unwrap();
            if String::from_utf8_lossy(&chunk).contains("event: synced") {
                break;
            }
        }
    });

    // A new connection first waits in the class for openings.
    let mut running = pin!(turns.run(serving));
    assert_eq!(running.as_mut().now_or_never(), None);
    assert!(turns.has_waiters(Opening));

    // From here on, the turns are those of the credential, and no longer those of the address.
    let observer = ConnectionTurns::new(connection.scheduler.clone(), tenant("greedy"));
    let mut classes = BTreeSet::new();
    for _ in 0..20 {
        connection.scheduler.run_busy_round();
        yield_now().await;
        if running.as_mut().now_or_never().is_some() {
            return classes;
        }

        let all = [WorkClass::Request, Opening, Stream, Bulk, State];
        classes.extend(all.into_iter().filter(|class| observer.has_waiters(*class)));
    }
    panic!("{target} does not end");
}

#[tokio::test]
async fn m6_each_request_waits_in_the_class_of_its_work() {
    let server = server().await;
    let deletion = r#"{"target":"names","prefix":"none"}"#;
    let names = |count| serde_json::json!({"names": vec!["a"; count]}).to_string();

    // Each row has a request, its body, and the classes that it waits in besides `Request`. Pairs
    // of rows lie on both sides of a limit: 32 items for a list, 2 KiB for a command, and 32 KiB
    // for the state of a watch.
    let cases: [(&str, &str, &[WorkClass]); 16] = [
        (LOOKUP, "", &[]),
        (KEEP_ALIVE, &keep_alive_of(1_000), &[]),
        ("GET /v1/cp/names?limit=32", "", &[]),
        ("GET /v1/cp/names?limit=33", "", &[Bulk]),
        ("POST /v1/cp/lookup", &names(32), &[]),
        ("POST /v1/cp/lookup", &names(33), &[Bulk]),
        ("GET /v1/cp/groups", "", &[Bulk]),
        ("GET /v1/cp/groups/g/members", "", &[Bulk]),
        ("GET /v1/cp/groups/g/http_sd", "", &[Bulk]),
        ("GET /v1/cp/leases", "", &[Bulk]),
        ("GET /v1/usage", "", &[Bulk]),
        (BATCH, &batch_of_len(2_048), &[]),
        (BATCH, &batch_of_len(2_049), &[Bulk]),
        ("POST /v1/cp/delete-prefix", deletion, &[Bulk]),
        ("GET /v1/cp/watch?initial=true&name=large0&name=large1", "", &[Stream]),
        ("GET /v1/cp/watch?initial=true&name_prefix=large", "", &[Stream, State]),
    ];

    for (target, body, further) in cases {
        let expected = BTreeSet::from_iter(further.iter().copied().chain([WorkClass::Request]));
        let classes = classes_of(&server, target, body).await;
        assert_eq!(classes, expected, "{target} with {} bytes", body.len());
    }
}

#[tokio::test]
async fn m6_a_backlog_ages_only_while_the_server_gets_the_cpu() {
    let server = server().await;
    let mut connection = BusyConnection::with_turn(&server).await;
    connection.add_backlog(("greedy", WorkClass::Request, 16));
    let turns = &connection.from.turns;
    let age = Duration::from_millis(5);
    sleep(age).await;

    assert!(!turns.is_congested_for(WorkClass::Request, age));
    connection.scheduler.use_cpu_time(age);
    assert!(turns.is_congested_for(WorkClass::Request, age));
}

#[tokio::test]
async fn m6_a_request_is_rejected_on_arrival_only_behind_an_old_backlog_of_its_tenant_and_class() {
    let server = server().await;

    // A backlog counts only from 16 waiting jobs.
    let requests = ("greedy", WorkClass::Request, 16);
    let bulk = ("greedy", Bulk, 16);

    // The last column has the age of the backlog from which the request gets 429, or `None` if the
    // request is never rejected.
    let cases: [(Backlog, &str, &str, Option<u64>); 15] = [
        (requests, LOOKUP, "", Some(250)),
        (("greedy", WorkClass::Request, 15), LOOKUP, "", None),
        (("honest", WorkClass::Request, 16), LOOKUP, "", None),
        (requests, "POST /v1/cp/leases/l/keepalive", "", None),
        (requests, KEEP_ALIVE, &keep_alive_of(16), None),
        (requests, KEEP_ALIVE, &keep_alive_of(17), Some(500)),
        (requests, "GET /v1/cp/watch", "", None),
        (requests, "GET /livez", "", None),
        (requests, "GET /readyz", "", None),
        (bulk, LOOKUP, "", None),
        (bulk, SHORT_LIST, "", None),
        (bulk, LONG_LIST, "", Some(250)),
        (bulk, BATCH, &batch_of_len(2_049), Some(250)),
        (("greedy", Bulk, 15), LONG_LIST, "", None),
        (("greedy", State, 16), LONG_LIST, "", None),
    ];

    for age_min_ms in [100, 250, 500] {
        let began = Instant::now();
        let mut connections = Vec::new();
        for (backlog, ..) in cases {
            let mut connection = BusyConnection::with_turn(&server).await;
            connection.add_backlog(backlog);
            connection.scheduler.use_cpu_time(Duration::from_secs(60));
            connections.push(connection);
        }
        sleep(Duration::from_millis(age_min_ms)).await;

        for (connection, (backlog, target, body, limit_ms)) in connections.iter().zip(cases) {
            let is_rejected = Cell::new(false);
            let serving = pin!(async {
                let response = server.api.respond(connection.request(&server, target, body)).await;
                is_rejected.set(response.status() == 429);
            });

            // The yield renews tokio's budget, so that one poll gets as far as it can.
            yield_now().await;
            connection.from.turns.run(serving).now_or_never();

            // On a busy machine, the backlog can be much older than planned.
            let age_max_ms = began.elapsed().as_millis() as u64;
            let is_right = match is_rejected.get() {
                true => limit_ms.is_some_and(|limit_ms| age_max_ms >= limit_ms),
                false => limit_ms.is_none_or(|limit_ms| age_min_ms < limit_ms),
            };
            assert!(is_right, "{target} {body} behind {backlog:?} after {age_min_ms} ms");
        }
    }
}

#[tokio::test]
async fn m6_a_bulk_request_waits_for_half_of_its_timeout_but_at_least_200_ms() {
    let server = server().await;
    for (timeout_ms, wait_ms) in [(800, 400), (100, 200)] {
        let connection = BusyConnection::with_turn(&server).await;
        let target = format!("{LONG_LIST}&timeout_ms={timeout_ms}");

        // No further round is run, so the request never gets a turn for bulk work.
        let mut serving = pin!(async {
            let response = server.api.respond(connection.request(&server, &target, "")).await;
            assert_eq!(response.status(), 429);
        });

        let began = Instant::now();
        assert_eq!(connection.from.turns.run(serving.as_mut()).now_or_never(), None);

        // The request's own timer is due before this one, however late both fire.
        let wait = Duration::from_millis(wait_ms);
        timeout(wait + wait / 4, serving).await.unwrap();
        assert!(began.elapsed() >= wait, "{:?}", began.elapsed());
    }
}

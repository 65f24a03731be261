//! Clients that wait in the queue of a name (protocol C21).

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_client::{Election, Mode};
use tokio::time::{Instant, sleep, timeout};

use super::nodes::{HttpResponse, Nodes, send_request};
use super::simulated;
use crate::credentials::{ADMIN, authorization};
use crate::machines::Process;

const SECOND: Duration = Duration::from_secs(1);
const JOB: &str = "/v1/cp/names/job";

/// Clients of plain HTTP, each of which uses its own name as its owner and as its lease.
struct Waiters<'a>(&'a Nodes, &'a Process);

impl Waiters<'_> {
    async fn create_leases(&self, ids: &[&str]) {
        for id in ids {
            let body = format!(r#"{{"lease":"{id}","ttl_ms":600000}}"#);
            assert_eq!(self.0.call(1, "POST", "/v1/cp/leases", &body).await.status, 201);
        }
    }

    async fn send(&self, server: NodeId, line: &str, wait: &str, body: &str) -> HttpResponse {
        let headers = format!("{}Quorate-Wait: {wait}\r\n", authorization(ADMIN));
        send_request(self.1, self.0.machine(server), line, &headers, body).await.unwrap()
    }

    async fn wait(&self, server: NodeId, id: &str, wait_ms: u64) -> HttpResponse {
        self.send(server, &format!("PUT {JOB}"), &wait_ms.to_string(), &body_of(id)).await
    }

    async fn release(&self) {
        assert_eq!(self.0.call(1, "DELETE", JOB, "").await.status, 200);
    }

    async fn holder(&self) -> String {
        let entry = self.0.call(1, "GET", JOB, "").await.json();
        entry["owner"].as_str().unwrap_or("nobody").to_owned()
    }
}

fn body_of(id: &str) -> String {
    format!(r#"{{"owner":"{id}","lease":"{id}"}}"#)
}

async fn log_index(nodes: &Nodes) -> u64 {
    nodes.status(nodes.leader().unwrap()).await["applied"].as_u64().unwrap()
}

#[test]
fn c21_a_handover_takes_one_log_entry_and_a_repeated_request_none() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let waiters = Waiters(&nodes, &test);
        let ids = Vec::from_iter((0..30).map(|number| format!("w{number}")));
        waiters.create_leases(&Vec::from_iter(ids.iter().map(String::as_str))).await;
        for (number, id) in ids.iter().enumerate() {
            let response = waiters.wait(number as u64 % 3 + 1, id, 0).await;
            assert_eq!(response.status, if number == 0 { 201 } else { 409 }, "{response:?}");
        }
        sleep(SECOND).await;

        // Each waiter repeats its request at another server than the one where it has joined.
        let before = log_index(&nodes).await;
        let tokens = join_all(ids.iter().enumerate().map(async |(number, id)| {
            let granted = loop {
                let response = waiters.wait((number as u64 + 1) % 3 + 1, id, 200).await;
                if response.status < 300 {
                    break response.json();
                }
                let problem = response.json();
                assert_eq!([&problem["code"], &problem["outcome"]], ["queued", "unknown"]);
            };
            sleep(SECOND / 10).await;
            waiters.release().await;
            granted["token"].as_str().unwrap().parse::<u64>().unwrap()
        }))
        .await;

        assert!(tokens.is_sorted(), "{tokens:?}");
        assert_eq!(log_index(&nodes).await - before, 30);
    });
}

#[test]
fn c21_a_waiter_that_has_left_learns_that_and_never_gets_the_name() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let waiters = Waiters(&nodes, &test);
        waiters.create_leases(&["a", "b", "c", "d"]).await;
        for id in ["a", "b", "c", "d"] {
            waiters.wait(1, id, 0).await;
        }

        let leave = async {
            sleep(SECOND).await;
            assert_eq!(nodes.call(3, "PUT", JOB, &body_of("b")).await.json()["code"], "name_taken");
            assert_eq!(nodes.call(3, "DELETE", "/v1/cp/leases/c", "").await.status, 200);
        };
        let began = Instant::now();
        let (b, c, ()) =
            tokio::join!(waiters.wait(1, "b", 9_000), waiters.wait(2, "c", 9_000), leave);
        assert_eq!([&b.json()["code"], &c.json()["code"]], ["name_taken", "lease_expired"]);
        assert!(began.elapsed() < 2 * SECOND);

        waiters.release().await;
        assert_eq!(waiters.holder().await, "d");
        waiters.release().await;
        assert_eq!(waiters.holder().await, "nobody");
    });
}

#[test]
fn c21_a_lagging_server_does_not_confirm_a_grant_that_was_released() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let waiters = Waiters(&nodes, &test);
        waiters.create_leases(&["a", "b"]).await;
        waiters.wait(1, "a", 0).await;
        waiters.wait(1, "b", 0).await;
        sleep(SECOND).await;

        nodes.isolate(3);
        sleep(3 * SECOND).await;
        waiters.release().await;
        assert_eq!(waiters.wait(3, "a", 1_000).await.status, 503);
    });
}

#[test]
fn c21_the_queue_survives_a_snapshot_and_a_restart_of_all_servers() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let waiters = Waiters(&nodes, &test);
        waiters.create_leases(&["c", "b", "a"]).await;
        for id in ["c", "b", "a"] {
            waiters.wait(1, id, 0).await;
        }
        assert_eq!(nodes.call(1, "POST", "/v1/cluster/snapshot", "").await.status, 200);

        (1..=3).for_each(|id| nodes.kill(id));
        nodes.start_and_wait().await;
        for next in ["b", "a"] {
            waiters.release().await;
            assert_eq!(waiters.holder().await, next);
        }
    });
}

#[test]
fn c21_a_wait_counts_as_a_stream_and_not_as_a_request() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 1, |config| {
            config.max_streams = Some(6);
            config.max_in_flight = 4;
        });
        nodes.start_and_wait().await;
        let waiters = Waiters(&nodes, &test);
        let ids = ["a", "b", "c", "d", "e", "f", "g", "h"];
        waiters.create_leases(&ids).await;
        waiters.wait(1, "a", 0).await;

        let responses = join_all((1..ids.len()).map(async |number| {
            sleep(SECOND / 10 * number as u32).await;
            waiters.wait(1, ids[number], 3_000).await
        }));
        let free_name = async {
            sleep(2 * SECOND).await;

            // The last waiter has got its place without a stream, and cannot wait now either.
            let last = waiters.wait(1, "h", 3_000).await.json();
            assert_eq!([&last["code"], &last["outcome"]], ["overloaded", "not_applied"]);
            waiters.send(1, "PUT /v1/cp/names/other", "1000", &body_of("h")).await
        };
        let (responses, free_name) = tokio::join!(responses, free_name);

        assert!(responses.iter().all(|it| it.json()["code"] == "queued"), "{responses:?}");
        assert_eq!(free_name.status, 201);
    });
}

#[test]
fn c21_a_full_table_takes_no_further_waiter_but_serves_those_that_it_has() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        nodes.nodes.values().for_each(|node| node.limit_tables(64 << 10));
        let waiters = Waiters(&nodes, &test);
        waiters.create_leases(&["a"]).await;
        let wait = async |number: usize| {
            let meta = "x".repeat(2_000);
            let body = format!(r#"{{"owner":"w{number}","lease":"a","meta":{{"x":"{meta}"}}}}"#);
            waiters.send(1, &format!("PUT {JOB}"), "0", &body).await.json()
        };

        wait(0).await;
        let mut number = 1;
        while wait(number).await["code"] == "queued" {
            number += 1;
            assert!(number < 32, "the waiters exceed the table");
        }
        assert_eq!(wait(number).await["code"], "registry_full");
        assert_eq!(wait(1).await["code"], "queued");
        waiters.release().await;
        assert_eq!(wait(1).await["owner"], "w1");
    });
}

#[test]
fn c21_a_request_that_cannot_wait_gets_the_reason() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let waiters = Waiters(&nodes, &test);
        let leased = body_of("a");
        for (path, wait, body, advice) in [
            (JOB, "5s", leased.as_str(), "milliseconds"),
            (JOB, "60001", &leased, "repeat the request"),
            (JOB, "1", r#"{"owner":"a"}"#, "needs a lease"),
            (JOB, "1", r#"{"owner":"a","ttl_ms":5000}"#, "without ttl_ms"),
            ("/v1/cp/names/job?takeover=true", "1", &leased, "leave out takeover"),
            ("/v1/ap/names/job", "1", &leased, "only valid in cp"),
        ] {
            let response = waiters.send(1, &format!("PUT {path}"), wait, body).await;
            assert!(response.status == 400 && response.body.contains(advice), "{response:?}");
        }
    });
}

#[test]
fn c21_eager_candidates_take_turns_with_a_slow_one() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let [_, _, slow] = nodes.roles().await;
        nodes.machine(slow).change_disk(|disk| disk.sync_delay_ms = 30);

        let turns = RefCell::new(Vec::new());
        let candidates =
            join_all((1..=3).flat_map(|id| [id, id]).enumerate().map(async |(number, server)| {
                let client = nodes.client_of(&[nodes.url(server)], Mode::Cp);
                loop {
                    let held =
                        Election::new(&client, "job", "w").unwrap().campaign().await.unwrap();
                    turns.borrow_mut().push(number);
                    sleep(SECOND / 10).await;
                    held.resign().await.unwrap();
                }
            }));
        let _ = timeout(10 * SECOND, candidates).await;

        let turns = turns.into_inner();
        assert!(turns.len() > 50, "{turns:?}");
        assert!(turns.iter().zip(&turns[6..]).all(|(one, later)| one == later), "{turns:?}");
    });
}

#[test]
fn c21_a_candidate_whose_server_falls_silent_keeps_its_place_and_learns_of_its_grant() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let proxy = nodes.proxy(1).await;
        let direct = nodes.client_of(&[nodes.url(2)], Mode::Cp);
        let proxied = nodes.client_of(&[&proxy.url, nodes.url(3)], Mode::Cp);
        let proxied = proxied.with_timeout(2 * SECOND);
        let campaign = |client, owner| {
            let election = Election::new(client, "job", owner).unwrap();
            tokio::spawn(async move { election.campaign().await.unwrap() })
        };

        let first = campaign(&direct, "a").await.unwrap();
        let second = campaign(&proxied, "b");
        sleep(SECOND).await;
        let third = campaign(&direct, "c");
        sleep(SECOND).await;

        proxy.set_partitioned(true);
        first.resign().await.unwrap();
        let second = timeout(5 * SECOND, second).await.unwrap().unwrap();
        assert!(second.is_held() && !third.is_finished());
    });
}

//! Writes (protocol G2), blocking reads (protocol G3) and sessions (protocol G4).

use quorate_agent::CatalogMode;
use quorate_api::Mode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::fixture::{
    Agent, AgentPlan, assert_about, at_server, millis, register_two_pages, seconds, servers,
};
use super::link::FOREVER;
use crate::scenarios::nodes::until;
use crate::scenarios::simulated;

const CHECKS: &str = "/changed?";
const READS: &str = "GET /v1/cp/names";

/// Waits until the agent sends its next matching request.
async fn wait_request(agent: &Agent, pattern: &str) {
    agent.link.forget_requests();
    until(&format!("the agent sends {pattern}"), async || agent.link.count(pattern) > 0).await;
}

async fn create_session(agent: &Agent, settings: Value) -> String {
    let created = agent.put("/v1/session/create", settings).await;
    serde_json::from_str::<Value>(&created).unwrap()["ID"].as_str().unwrap().to_owned()
}

#[test]
fn g1_the_holder_of_a_lock_sees_the_service_of_the_previous_holder() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let first = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let second = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let first_session = create_session(&first, json!({ "TTL": "60s" })).await;
        let second_session = create_session(&second, json!({ "TTL": "60s" })).await;

        second.link.hold_events(true);
        first.put(&format!("/v1/kv/lock?acquire={first_session}"), "").await;
        first.put("/v1/agent/service/register", json!({ "Name": "broker", "Port": 1 })).await;
        first.put(&format!("/v1/kv/lock?release={first_session}"), "").await;
        assert_eq!(second.put(&format!("/v1/kv/lock?acquire={second_session}"), "").await, "true");
        assert_eq!(second.instances("broker").await.unwrap(), ["broker"]);
        assert_eq!(second.instances("broker?stale").await, Ok(vec![]));

        // A copy that has caught up serves the queries again.
        second.link.hold_events(false);
        sleep(seconds(1)).await;
        second.link.forget_requests();
        assert_eq!(second.instances("broker").await.unwrap(), ["broker"]);
        assert_eq!(second.link.count("/groups"), 0);
    });
}

#[test]
fn g2_a_delayed_command_does_not_touch_a_key_that_has_changed_since_its_read() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let slow = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let fast = AgentPlan::new(Mode::Cp).ready(&nodes).await;

        // The key was absent. Even the same value must not let both clients create it.
        slow.link.delay("PUT ", seconds(1));
        let creating = slow.send("PUT /v1/kv/a?cas=0", "same");
        wait_request(&slow, "PUT ").await;
        assert_eq!(fast.put("/v1/kv/a?cas=0", "same").await, "true");
        assert_eq!(creating.response().await.body, "false");

        // Only the flags change.
        let index = fast.get("/v1/kv/a").await.json()[0]["ModifyIndex"].take();
        slow.link.delay("DELETE ", seconds(1));
        let deleting = slow.send(&format!("DELETE /v1/kv/a?cas={index}"), "");
        wait_request(&slow, "DELETE ").await;
        fast.put("/v1/kv/a?flags=1", "same").await;
        assert_eq!(deleting.response().await.body, "false");

        // The key becomes a read-only name while its prefix is deleted.
        slow.link.delay("/delete-prefix", seconds(1));
        let deleting = slow.send("DELETE /v1/kv/a?recurse", "");
        wait_request(&slow, "/delete-prefix").await;
        at_server(&nodes, "PUT", "cp/names/a?takeover=true", json!({ "owner": "worker" })).await;
        assert_eq!(deleting.response().await.body, "true");
        assert_eq!(fast.get("/v1/kv/a?raw").await.body, "worker");
    });
}

#[test]
fn g2_a_write_is_one_request_and_a_transaction_at_most_two() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let session = create_session(&agent, json!({ "TTL": "1m" })).await;
        let txn = |verb| json!([{ "KV": { "Verb": verb, "Key": "b" } }]).to_string();

        for (path, body, requests) in [
            ("kv/a?cas=0".to_owned(), "1".to_owned(), 1),
            ("kv/a".to_owned(), "2".to_owned(), 1),
            (format!("kv/a?acquire={session}"), "3".to_owned(), 1),
            (format!("kv/a?release={session}"), "4".to_owned(), 1),
            ("txn".to_owned(), txn("set"), 1),
            ("txn".to_owned(), txn("get"), 1),
            ("txn".to_owned(), txn("delete"), 2),
            ("txn".to_owned(), txn("cas"), 1),
            ("txn".to_owned(), txn("delete-tree"), 2),
        ] {
            agent.link.forget_requests();
            assert_ne!(agent.put(&format!("/v1/{path}"), &body).await, "false");
            assert_eq!(agent.link.count("/v1/cp/"), requests, "{path} {body}");
        }
    });
}

#[test]
fn g3_blocking_reads_share_their_confirmation_and_a_change_wakes_only_its_own() {
    // The second agent's watch reports none of the keys.
    for prefixes in [vec![], vec!["other".to_owned()]] {
        simulated(async |simulation, test| {
            let nodes = servers(&simulation, &test, 1).await;
            let mut plan = AgentPlan::new(Mode::Cp);
            plan.config.prefixes = prefixes.clone();
            let agent = plan.ready(&nodes).await;
            let mut blocked = Vec::new();
            for at in 0..100 {
                let shape = if at % 2 == 0 { "" } else { "?recurse" };
                blocked.push(agent.block(&format!("/v1/kv/{at:03}{shape}")).await);
            }
            sleep(seconds(3)).await;

            agent.link.forget_requests();
            sleep(seconds(10)).await;
            assert!(agent.link.count("/v1/cp/") <= 11, "{:?}", agent.link);

            agent.link.forget_requests();
            agent.put("/v1/kv/099", "").await;
            assert_eq!(blocked.pop().unwrap().response().await.status, 200);
            assert_eq!(agent.link.count(READS), 1);
            assert!(!blocked.iter_mut().any(|pending| pending.has_arrived()));
        });
    }
}

#[test]
fn g2_a_name_that_only_resembles_a_key_can_be_neither_written_nor_locked() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let session = create_session(&agent, json!({ "TTL": "1m" })).await;
        let name = json!({ "owner": "worker", "meta": { "value": "1" } });
        at_server(&nodes, "PUT", "cp/names/a", name).await;

        assert_eq!(agent.send("PUT /v1/kv/a", "2").response().await.status, 409);
        assert_eq!(agent.put(&format!("/v1/kv/a?acquire={session}"), "2").await, "false");
        assert_eq!(agent.get("/v1/kv/a?raw").await.body, "worker");
    });
}

#[test]
fn g3_a_blocking_read_is_confirmed_every_second_and_when_the_watch_reports_its_key() {
    // An on-demand copy has to select the names for this read (protocol G8).
    for catalog in [CatalogMode::Full, CatalogMode::OnDemand] {
        simulated(async |simulation, test| {
            let nodes = servers(&simulation, &test, 1).await;
            let mut plan = AgentPlan::new(Mode::Cp);
            plan.config.catalog = catalog;
            let agent = plan.ready(&nodes).await;

            let blocked = agent.block("/v1/kv/a").await;
            sleep(millis(9_500)).await;
            assert_eq!(agent.link.count(CHECKS), 10);

            wait_request(&agent, CHECKS).await;
            let confirmed = Instant::now();
            at_server(&nodes, "PUT", "cp/names/a", json!({ "owner": "worker" })).await;
            assert_eq!(blocked.response().await.status, 200);
            assert!(confirmed.elapsed() < millis(500), "{:?}", confirmed.elapsed());
        });
    }
}

#[test]
fn g3_a_blocking_read_fails_5_seconds_after_its_last_successful_attempt_began() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let blocked = agent.block("/v1/kv/a").await;
        sleep(millis(2_500)).await;

        // The last success takes 2 s, in which the lock may have been lost already.
        agent.link.delay(CHECKS, seconds(2));
        wait_request(&agent, CHECKS).await;
        let began = Instant::now();
        agent.link.delay(CHECKS, FOREVER);

        assert_eq!(blocked.response().await.status, 500);
        assert_about(began.elapsed(), seconds(5));
    });
}

#[test]
fn g3_checks_confirm_a_slow_list_of_several_pages_but_not_a_read_that_hangs() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let mut plan = AgentPlan::new(Mode::Cp);
        plan.config.prefixes = vec!["other".to_owned()];
        let agent = plan.ready(&nodes).await;
        register_two_pages(&nodes).await;

        // The list begins after 3 s, and ends 3 s later.
        agent.link.delay(READS, seconds(3));
        agent.link.hold_events(true);
        let list = agent.send("GET /v1/kv/big/?keys&index=1", "");
        sleep(seconds(6)).await;
        agent.link.hold_events(false);
        assert_eq!(list.response().await.status, 200);

        agent.link.delay(READS, FOREVER);
        let began = Instant::now();
        assert_eq!(agent.get("/v1/kv/a?index=1").await.status, 500);
        assert_about(began.elapsed(), seconds(5));
    });
}

#[test]
fn g3_a_check_does_not_confirm_a_read_that_is_older_than_the_check_before_it() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 3).await;
        let mut plan = AgentPlan::new(Mode::Cp);
        plan.servers = vec![1, 3];
        let agent = plan.ready(&nodes).await;
        agent.put("/v1/kv/a", "old").await;
        sleep(seconds(1)).await;
        let mut calls = Vec::new();
        for path in ["/v1/kv/a?stale", "/v1/kv/a?recurse&stale"] {
            calls.push(agent.blocking_call(path).await);
        }

        nodes.isolate(3);
        AgentPlan::new(Mode::Cp).ready(&nodes).await.put("/v1/kv/a", "new").await;

        for call in calls {
            // The checks reach a server that has the change, and the reads one that lacks it.
            agent.link.heal();
            agent.link.delay_at(nodes.machine(1), READS, FOREVER);
            agent.link.delay_at(nodes.machine(3), CHECKS, FOREVER);
            let mut blocked = agent.send(&call, "");
            sleep(seconds(6)).await;
            assert!(!blocked.has_arrived(), "{call}");

            agent.link.heal();
            agent.link.delay_at(nodes.machine(3), "", FOREVER);
            assert_eq!(blocked.response().await.json()[0]["Value"], "bmV3", "{call}");
        }
    });
}

#[test]
fn g3_a_stale_read_is_confirmed_without_a_majority_and_lasts_its_whole_wait_time() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 3).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        nodes.isolate(1);

        let blocked = agent.block("/v1/kv/a?stale&wait=8s").await;
        let began = Instant::now();
        assert_eq!(blocked.response().await.status, 404);
        assert_about(began.elapsed(), seconds(8));
    });
}

#[test]
fn g4_in_cp_a_session_ends_before_its_lock_delay_and_no_new_leader_revives_it() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        for mode in [Mode::Ap, Mode::Cp] {
            let agent = AgentPlan::new(mode).ready(&nodes).await;
            let session = create_session(&agent, json!({ "TTL": "5s", "LockDelay": "10s" })).await;
            agent.put(&format!("/v1/kv/lock?acquire={session}"), "").await;
            let is_locked = async || agent.get("/v1/kv/lock").await.json()[0]["Session"] == session;

            sleep(seconds(9)).await;
            assert!(is_locked().await, "{mode}");
            sleep(seconds(2)).await;
            assert_eq!(is_locked().await, mode == Mode::Ap);

            if mode == Mode::Cp {
                nodes.kill(1);
                nodes.start(1);
                nodes.wait_ready(1).await;
                assert!(!is_locked().await);
            }
        }
    });
}

#[test]
fn c26_a_session_that_has_to_yield_keeps_its_lock_until_it_releases_or_expires() {
    for releases in [true, false] {
        simulated(async |simulation, test| {
            let nodes = servers(&simulation, &test, 1).await;
            let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
            let began = Instant::now();
            let holder = create_session(&agent, json!({ "TTL": "10s", "LockDelay": "1ms" })).await;
            let next = create_session(&agent, json!({ "TTL": "1h" })).await;
            let acquire = |session: &str| format!("/v1/kv/lock?acquire={session}");
            agent.put(&acquire(&holder), "").await;
            at_server(&nodes, "POST", "cp/names/lock/yield", Value::Null).await;

            let renewal = agent.send(&format!("PUT /v1/session/renew/{holder}"), "");
            assert_eq!(renewal.response().await.status, 404);
            let again = agent.send(&format!("PUT {}", acquire(&holder)), "").response().await;
            assert!(again.body.contains("invalid session"), "{again:?}");
            sleep(seconds(5)).await;
            assert_eq!(agent.get("/v1/kv/lock").await.json()[0]["Session"], holder);
            assert_eq!(agent.put(&acquire(&next), "").await, "false");

            if releases {
                assert_eq!(agent.put(&format!("/v1/kv/lock?release={holder}"), "").await, "true");
            }
            until("the lock moves", async || agent.put(&acquire(&next), "").await == "true").await;
            assert_eq!(began.elapsed() < seconds(20), releases);
            let history = at_server(&nodes, "GET", "cp/names/lock/history", Value::Null).await;
            assert_eq!(history["past"][0]["cause"], "intervention");
        });
    }
}

#[test]
fn c23_the_cleanup_of_a_session_that_was_not_renewed_is_an_expiry() {
    for (renewals, cause) in
        [("here", "release"), ("elsewhere", "release"), ("none", "expiry"), ("failed", "expiry")]
    {
        simulated(async |simulation, test| {
            let nodes = servers(&simulation, &test, 1).await;
            let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
            let other = AgentPlan::new(Mode::Cp).ready(&nodes).await;
            let session = create_session(&agent, json!({ "TTL": "10s" })).await;
            for key in ["released", "destroyed"] {
                agent.put(&format!("/v1/kv/{key}?acquire={session}"), "").await;
            }

            sleep(seconds(6)).await;
            let renew = format!("/v1/session/renew/{session}");
            match renewals {
                "here" => _ = agent.put(&renew, "").await,
                "elsewhere" => _ = other.put(&renew, "").await,
                // The restart restores the full TTL of the lease.
                "failed" => {
                    nodes.kill(1);
                    assert_eq!(
                        agent.send(&format!("PUT {renew}"), "").response().await.status,
                        500
                    );
                    nodes.start(1);
                    nodes.wait_ready(1).await;
                }
                _ => {}
            }
            sleep(seconds(6)).await;

            assert_eq!(agent.put(&format!("/v1/kv/released?release={session}"), "").await, "true");
            agent.put(&format!("/v1/session/destroy/{session}"), "").await;
            for key in ["released", "destroyed"] {
                let path = format!("cp/names/{key}/history");
                let history = at_server(&nodes, "GET", &path, Value::Null).await;
                assert_eq!(history["past"][0]["cause"], cause, "{key}, renewals {renewals}");
            }
        });
    }
}

//! The limits that all clients of an agent share (protocol G5).

use quorate_agent::Config;
use quorate_api::Mode;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fixture::{
    AgentPlan, PendingResponse, at_server, millis, register_two_pages, seconds, servers,
};
use super::link::FOREVER;
use crate::scenarios::simulated;

/// Returns the plan of an agent with the smallest budget.
fn small_agent() -> AgentPlan {
    let mut plan = AgentPlan::new(Mode::Cp);
    plan.config.memory = Config::MEMORY_MIN;
    plan
}

#[test]
fn g5_requests_to_servers_and_pages_are_limited_and_one_access_token_gets_half() {
    // Each kind has its own queue, so the requests of one kind stay open during the next.
    let kinds = [
        ("kv/list", "keys&index=1&", "/names?", 2),
        ("session/info/adf4238a-882b-9ddc-4a9d-5b6758e4159", "", "/leases/consul-", 10),
        ("kv/blocking", "index=1&", "&name=blocking", 10),
    ];
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = small_agent().ready(&nodes).await;
        let mut open = Vec::new();

        for (kind, (path, query, pattern, limit)) in kinds.into_iter().enumerate() {
            agent.link.delay(pattern, FOREVER);
            for (token, expected) in [("a", limit / 2), ("b", limit), ("c", limit)] {
                // Equal reads would share one request.
                let call = |at| format!("GET /v1/{path}{at}?{query}token={token}{kind}");
                open.extend((0..8).map(|at| agent.send(&call(at), "")));
                sleep(millis(200)).await;
                assert_eq!(agent.link.count(pattern), expected, "{}", call(0));
            }
        }
    });
}

#[test]
fn g5_only_two_long_lists_are_assembled_at_a_time() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let mut plan = AgentPlan::new(Mode::Cp);
        plan.config.prefixes = vec!["other".to_owned()];
        let agent = plan.ready(&nodes).await;
        register_two_pages(&nodes).await;

        agent.link.hold_events(true);
        let list = |token| agent.send(&format!("GET /v1/kv/big/?keys&token={token}"), "");
        let mut open = ["a", "b", "c"].map(list);
        sleep(seconds(1)).await;
        assert_eq!(agent.link.count("/names?"), 3);

        // Only the third list has given its stream up, and begins again.
        agent.link.hold_events(false);
        sleep(seconds(1)).await;
        assert!(open.iter_mut().all(PendingResponse::has_arrived));
        assert_eq!(agent.link.count("/names?"), 4);
    });
}

#[test]
fn g5_a_flood_of_blocking_reads_leaves_slots_to_other_access_tokens_and_to_lists() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = small_agent().ready(&nodes).await;
        let flood = agent.blocking_call("/v1/kv/a?token=flood").await;
        let mut flood = Vec::from_iter((0..120).map(|_| agent.send(&flood, "")));
        sleep(millis(300)).await;

        let mut others = Vec::new();
        for path in ["/v1/kv/a?token=other", "/v1/kv/a?keys&token=flood"] {
            others.push(agent.block(path).await);
        }
        sleep(millis(1_500)).await;
        assert!(!others.iter_mut().any(|blocked| blocked.has_arrived()));
        flood.retain_mut(|blocked| !blocked.has_arrived());
        assert_eq!(flood.len(), 118);
    });
}

#[test]
fn g5_queries_that_one_change_wakes_share_a_response_only_if_they_are_identical() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let mut blocked = Vec::new();
        for (path, count) in [
            ("health/service/web", 1),
            ("health/service/web?passing", 0),
            ("health/service/web?tag=blue", 0),
            ("catalog/service/web", 1),
        ] {
            blocked.push((path, count, agent.block(&format!("/v1/{path}")).await));
        }
        sleep(millis(100)).await;

        let service = json!({ "Name": "web", "Check": { "TTL": "1h", "Status": "warning" } });
        agent.put("/v1/agent/service/register", service).await;
        let mut bodies = Vec::new();
        for (path, count, blocked) in blocked {
            let body = blocked.response().await.json();
            assert_eq!(body.as_array().unwrap().len(), count, "{path}");
            bodies.push(body);
        }
        assert_ne!(bodies[0], bodies[3]);
    });
}

/// Reads responses after a pause, and returns whether the agent has kept all of them that long.
async fn are_kept(responses: Vec<PendingResponse>) -> bool {
    sleep(seconds(3)).await;
    let mut are_whole = true;
    for pending in responses {
        let response = pending.response().await;
        assert_eq!(response.status, 200, "{}", response.body);
        are_whole &= response.header("Content-Length") == Some(&response.body.len().to_string());
    }
    are_whole
}

#[test]
fn g5_unread_responses_count_against_the_budget_but_a_shared_one_only_once() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = small_agent().ready(&nodes).await;

        // Each response has 2 MB, and the budget has room for two of them.
        let meta = json!({ "text": "x".repeat(16_000) });
        for port in 1..=125 {
            let path = format!("cp/groups/web/members/10.0.0.1:{port}");
            at_server(&nodes, "PUT", &path, json!({ "meta": meta })).await;
        }
        for key in 0..95 {
            agent.put(&format!("/v1/kv/{key}"), "x".repeat(16_000)).await;
        }

        for path in ["kv/?recurse&", "health/service/web?"] {
            let distinct = (0..3).map(|at| agent.send(&format!("GET /v1/{path}near={at}"), ""));
            assert!(!are_kept(distinct.collect()).await, "{path}");
        }

        let call = agent.blocking_call("/v1/health/service/web").await;
        let identical = Vec::from_iter((0..3).map(|_| agent.send(&call, "")));
        sleep(millis(100)).await;
        at_server(&nodes, "DELETE", "cp/groups/web/members/10.0.0.1:1", Value::Null).await;
        assert!(are_kept(identical).await);
    });
}

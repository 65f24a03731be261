//! Sessions and their locks (protocol G4).

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use test_support::nodes::Nodes;
use test_support::until;

use super::support::{Agent, MODES, assert_error, at_server, node_and_agent};

#[track_caller]
fn create(agent: &Agent, settings: &Value) -> String {
    agent.call("PUT /v1/session/create", &settings.to_string()).json()["ID"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[track_caller]
fn acquire(agent: &Agent, session: &str) -> bool {
    agent.write(&format!("PUT /v1/kv/lock?acquire={session}"), session)
}

fn holder(agent: &Agent) -> Value {
    agent.get("/v1/kv/lock").json()[0]["Session"].clone()
}

#[test]
fn a_lock_has_one_holder_at_all_agents_until_it_is_released_or_its_session_is_destroyed() {
    let nodes = Nodes::start(1, &[]);
    for mode in MODES {
        let [one, other] = [(); 2].map(|()| Agent::start(&[nodes.http_port(0)], &["--mode", mode]));
        let settings = json!({ "TTL": "1m", "LockDelay": "1ms" });
        let [first, second] = [&one, &other].map(|agent| create(agent, &settings));
        assert!(acquire(&one, &first) && acquire(&other, &first) && !acquire(&other, &second));
        assert!(!other.write(&format!("PUT /v1/kv/lock?release={second}"), ""));
        assert!(other.write("PUT /v1/kv/lock", "locks are advisory"));
        assert_eq!(holder(&other), first);

        assert!(one.write(&format!("PUT /v1/kv/lock?release={first}"), "free"));
        assert_eq!((holder(&one), one.value("lock").unwrap()), (Value::Null, "free".to_owned()));
        assert!(acquire(&other, &second) && !acquire(&one, &first));
        assert!(one.write(&format!("PUT /v1/session/destroy/{second}"), ""));
        assert_eq!(one.value("lock"), (mode == "cp").then(|| second.clone()));
        assert!(acquire(&one, &first));

        // Patroni creates a new session only if it gets exactly these two responses.
        assert_error(&other.call(&format!("PUT /v1/session/renew/{second}"), ""), 404, "not found");
        let rejected = other.call(&format!("PUT /v1/kv/lock?acquire={second}"), "");
        assert!(
            rejected.status == 500 && rejected.body.starts_with("invalid session"),
            "{rejected:?}"
        );
        assert_eq!(other.get(&format!("/v1/session/info/{second}")).json(), json!([]));
        assert!(other.write(&format!("PUT /v1/session/destroy/{second}"), ""));
    }
}

#[test]
fn a_lock_counts_its_holders_and_only_their_machine_finds_its_name_in_their_session() {
    let nodes = Nodes::start(1, &[]);
    let agents = ["a", "b"].map(|node| Agent::start(&[nodes.http_port(0)], &["--node-name", node]));
    assert!(agents[0].write("PUT /v1/kv/lock", ""));
    let created = agents[0].get("/v1/kv/lock").json()[0]["ModifyIndex"].take();

    for (at, shown) in [["a", ""], ["", "b"]].into_iter().enumerate() {
        let session = create(&agents[at], &json!({ "TTL": "1m", "LockDelay": "1ms" }));
        assert!(acquire(&agents[at], &session) && agents[0].write("PUT /v1/kv/lock", "plain"));
        let info = format!("/v1/session/info/{session}");
        assert_eq!(agents.each_ref().map(|it| it.get(&info).json()[0]["Node"].take()), shown);

        assert!(agents[0].write(&format!("PUT /v1/session/destroy/{session}"), ""));
        let key = &agents[0].get("/v1/kv/lock").json()[0];
        assert_eq!((&key["LockIndex"], &key["CreateIndex"]), (&json!(at + 1), &created));
    }
}

#[test]
fn g4_a_deletion_does_not_end_the_lock_delay() {
    let (_nodes, agent) = node_and_agent(&[]);
    let [holder, next] =
        [(); 2].map(|()| create(&agent, &json!({ "TTL": "1m", "LockDelay": "1m" })));
    assert!(
        acquire(&agent, &holder) && agent.write(&format!("PUT /v1/session/destroy/{holder}"), "")
    );

    let txn = r#"[{"KV":{"Verb":"delete-tree","Key":""}}]"#;
    for call in ["DELETE /v1/kv/lock", "DELETE /v1/kv/?recurse", "PUT /v1/txn"] {
        assert_eq!(agent.call(call, txn).status, 200, "{call}");
        assert_eq!((agent.value("lock"), agent.get("/v1/kv/?keys").json()), (None, json!([])));
        assert!(!acquire(&agent, &next), "{call}");
        assert!(agent.write("PUT /v1/kv/lock?cas=0", "again") && !acquire(&agent, &next));
    }
}

#[test]
fn a_session_is_a_lease_of_twice_its_ttl_that_only_a_server_renews() {
    let (mut nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    let lease = |session: &str| {
        at_server(port, "GET", &format!("cp/leases/consul-{session}"), &Value::Null)
    };
    let left = |session: &str| lease(session)["expires_in_ms"].as_u64().unwrap();
    // As Patroni sends it.
    let patroni = json!({
        "name": "a",
        "checks": [],
        "lockdelay": "0.001s",
        "behavior": "delete",
        "ttl": "10.0s",
    });
    let [short, usual] =
        [patroni, json!({ "TTL": "1m" })].map(|settings| create(&agent, &settings));
    assert_eq!(
        (&lease(&short)["ttl_ms"], &lease(&usual)["ttl_ms"]),
        (&json!(20_000), &json!(120_000))
    );
    let info = &agent.get(&format!("/v1/session/info/{short}")).json()[0];
    assert_eq!(
        json!([info["TTL"], info["LockDelay"], info["Behavior"]]),
        json!(["10s", 1_000_000, "delete"])
    );

    until("a second of the lease has passed", || left(&usual) < 119_000);
    let renew = format!("PUT /v1/session/renew/{usual}");
    let began = Instant::now();
    assert_eq!(agent.call(&renew, "").json()[0]["ID"], usual);
    assert!(left(&usual) + began.elapsed().as_millis() as u64 >= 119_900);
    nodes.kill(0);
    assert_error(&agent.call(&renew, ""), 500, "");
}

#[test]
fn during_the_lock_delay_a_lock_is_shown_as_lost_and_nobody_can_take_it() {
    let (_nodes, agent) = node_and_agent(&[]);
    let next = create(&agent, &json!({ "TTL": "1m" }));
    let began = Instant::now();
    let lapsing = create(&agent, &json!({ "TTL": "2s", "LockDelay": "5s" }));
    assert!(acquire(&agent, &lapsing));

    let lost = agent.block("/v1/kv/lock", "5m").response();
    assert_eq!(lost.status, 200, "the key is still there");
    assert_eq!(lost.json()[0].get("Session"), None);
    assert!(began.elapsed() >= Duration::from_secs(4), "{:?}", began.elapsed());
    assert_eq!(agent.value("lock").unwrap(), lapsing);
    assert!(agent.write("PUT /v1/kv/lock", "locks are advisory") && !acquire(&agent, &next));
    assert_error(&agent.call(&format!("PUT /v1/session/renew/{lapsing}"), ""), 404, "not found");
    assert_error(
        &agent.call(&format!("PUT /v1/kv/lock?acquire={lapsing}"), ""),
        500,
        "invalid session",
    );

    until("the next session has the lock", || acquire(&agent, &next));
    assert!(began.elapsed() >= Duration::from_secs(9), "{:?}", began.elapsed());
}

#[test]
fn g4_a_destroyed_session_blocks_its_locks_and_then_its_behavior_decides() {
    let (mut nodes, agent) = node_and_agent(&[]);
    let next = create(&agent, &json!({ "TTL": "1m" }));
    let began = Instant::now();
    let sessions = ["release", "delete"].map(|behavior| {
        let settings = json!({ "TTL": "24h", "LockDelay": "3s", "Behavior": behavior });
        let session = create(&agent, &settings);
        assert!(agent.write(&format!("PUT /v1/kv/{behavior}?acquire={session}&flags=7"), "42"));
        assert!(agent.write(&format!("PUT /v1/session/destroy/{session}"), ""));
        assert!(!agent.write(&format!("PUT /v1/kv/{behavior}?acquire={next}"), ""));
        session
    });
    assert_eq!((agent.value("release").as_deref(), agent.value("delete")), (Some("42"), None));

    // A new leader starts all timers again, which must not revive a session.
    nodes.kill(0);
    nodes.restart(0);
    until("the server is back", || agent.get("/v1/kv/release").status == 200);
    for session in &sessions {
        assert_error(
            &agent.call(&format!("PUT /v1/session/renew/{session}"), ""),
            404,
            "not found",
        );
    }

    until("the delay is over", || agent.write(&format!("PUT /v1/kv/delete?acquire={next}"), ""));
    assert!(began.elapsed() >= Duration::from_secs(3), "{:?}", began.elapsed());
    let path = "cp/names/release";
    until("it has no lease", || {
        at_server(nodes.http_port(0), "GET", path, &Value::Null)["lease"].is_null()
    });
    let kept = &agent.get("/v1/kv/release").json()[0];
    assert_eq!(json!([kept["Value"], kept["Flags"], kept["Session"]]), json!(["NDI=", 7, null]));
    assert!(agent.write(&format!("PUT /v1/kv/release?acquire={next}"), "43"));
}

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
        let [first, second] = [&one, &other].map(|agent| create(agent, &json!({ "TTL": "1m" })));
        assert!(acquire(&one, &first) && acquire(&other, &first) && !acquire(&other, &second));
        assert!(!other.write(&format!("PUT /v1/kv/lock?release={second}"), ""));
        assert!(other.write("PUT /v1/kv/lock", "locks are advisory"));
        assert_eq!(holder(&other), first);

        assert!(one.write(&format!("PUT /v1/kv/lock?release={first}"), "free"));
        assert_eq!((holder(&one), one.value("lock").unwrap()), (Value::Null, "free".to_owned()));
        assert!(acquire(&other, &second) && !acquire(&one, &first));
        assert!(one.write(&format!("PUT /v1/session/destroy/{second}"), ""));
        assert!(one.value("lock").is_none() && acquire(&one, &first));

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
fn a_session_is_a_lease_of_twice_its_ttl_and_its_lock_delay_that_only_a_server_renews() {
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
        (&json!(20_001), &json!(135_000))
    );
    let info = &agent.get(&format!("/v1/session/info/{short}")).json()[0];
    assert_eq!(
        json!([info["TTL"], info["LockDelay"], info["Behavior"]]),
        json!(["10s", 1_000_000, "delete"])
    );

    until("a second of the lease has passed", || left(&usual) < 134_000);
    let renew = format!("PUT /v1/session/renew/{usual}");
    let began = Instant::now();
    assert_eq!(agent.call(&renew, "").json()[0]["ID"], usual);
    assert!(left(&usual) + began.elapsed().as_millis() as u64 >= 134_900);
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
    // The key looks unlocked, but a value written now would be deleted when the delay ends.
    for call in [
        "PUT /v1/kv/lock".to_owned(),
        format!("PUT /v1/kv/lock?cas={}", lost.json()[0]["ModifyIndex"]),
    ] {
        assert_error(&agent.call(&call, "lost"), 500, "not applied");
    }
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
fn a_session_may_last_a_day_and_a_value_that_it_endangers_is_logged() {
    let (_nodes, agent) = node_and_agent(&[]);
    for (key, value, behavior) in
        [("empty", "", "release"), ("result", "1", "delete"), ("cursor", "1", "release")]
    {
        let session = create(&agent, &json!({ "TTL": "24h", "Behavior": behavior }));
        assert!(agent.write(&format!("PUT /v1/kv/{key}"), value));
        assert!(agent.write(&format!("PUT /v1/kv/{key}?acquire={session}"), "2"));
        assert_eq!(
            agent.call(&format!("PUT /v1/session/renew/{session}"), "").json()[0]["TTL"],
            "86400s"
        );
    }
    until("it is logged", || agent.log().contains("has locked the key \"cursor\""));
    assert_eq!(agent.log().matches("has locked the key").count(), 1);
}

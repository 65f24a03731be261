//! Keys: their writes (protocol G2), and blocking reads (protocol G3).

use std::time::{Duration, Instant};

use data_encoding::BASE64;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use test_support::certificates::Authority;
use test_support::nodes::Nodes;
use test_support::{temporary, until};

use super::relay::{Relay, RelayFault};
use super::support::{
    Agent, Credential, GuardedNode, MODES, assert_error, at_server, index, join, node_and_agent,
};
use crate::security::SingleNode;

/// The 5 s after which a blocking read fails, plus slack for a busy machine.
const FAILS_WITHIN: Duration = Duration::from_secs(8);

/// Returns the `ModifyIndex` of a key. Patroni requires it to equal the index of the response.
#[track_caller]
fn modify_index(agent: &Agent, key: &str) -> u64 {
    let response = agent.get(&format!("/v1/kv/{key}"));
    assert_eq!(response.json()[0]["ModifyIndex"], index(&response));
    index(&response)
}

#[test]
fn a_key_keeps_its_bytes_and_flags_and_cas_compares_its_index() {
    let nodes = Nodes::start(1, &[]);
    for mode in MODES {
        let agent = Agent::start(&[nodes.http_port(0)], &["--mode", mode]);
        let absent = agent.get("/v1/kv/a");
        assert!(absent.status == 404 && index(&absent) > 0);
        for value in [&b""[..], b"\xff\0\n", "ä\"".as_bytes(), &[b'x'; 16_000], &[0; 12_000]] {
            let put =
                agent.send(&format!("PUT /v1/kv/a%20b/c?flags={}", u64::MAX), "", value).response();
            assert_eq!(put.body, "true");
            let pair = &agent.get("/v1/kv/a%20b/c").json()[0];
            let expected =
                json!(["a b/c", (!value.is_empty()).then(|| BASE64.encode(value)), u64::MAX]);
            assert_eq!(json!([pair["Key"], pair["Value"], pair["Flags"]]), expected);
        }

        assert!(
            !agent.write("PUT /v1/kv/a?cas=2", "one") && agent.write("PUT /v1/kv/a?cas=0", "one")
        );
        let first = modify_index(&agent, "a");
        assert!(
            !agent.write("PUT /v1/kv/a?cas=0", "one") && !agent.write("DELETE /v1/kv/a?cas=0", "")
        );
        assert!(agent.write("PUT /v1/kv/a", "one"));
        assert_eq!(modify_index(&agent, "a"), first, "the same value keeps the index");
        assert!(agent.write(&format!("PUT /v1/kv/a?cas={first}"), "two"));
        assert!(!agent.write(&format!("PUT /v1/kv/a?cas={first}"), "three"));
        assert!(!agent.write(&format!("DELETE /v1/kv/a?cas={first}"), ""));
        assert_eq!(agent.value("a").unwrap(), "two");
        let second = modify_index(&agent, "a");
        assert!(second > first && agent.write(&format!("DELETE /v1/kv/a?cas={second}"), ""));
        assert!(agent.value("a").is_none() && agent.write("DELETE /v1/kv/a", ""));
    }
}

#[test]
fn g2_a_key_takes_512_kib_of_any_bytes() {
    const LEN_MAX: usize = 512 * 1024;

    let (_nodes, agent) = node_and_agent(&[]);
    for bytes in [&b"x"[..], b"\0", b"\"\\ \n", b"\xff\xfe"] {
        let value = bytes.repeat(LEN_MAX / bytes.len());
        let waiting = agent.block("/v1/kv/big/?recurse", "5m");
        agent.wait_blocking(1);
        assert_eq!(agent.send("PUT /v1/kv/big/a", "", &value).response().body, "true");
        for response in [waiting.response(), agent.get("/v1/kv/big/a")] {
            assert!(response.json()[0]["Value"] == BASE64.encode(&value), "{bytes:?}");
        }
    }

    let index = modify_index(&agent, "big/a");
    assert_error(&agent.call("PUT /v1/kv/big/a", &"x".repeat(LEN_MAX + 1)), 413, "524,288");
    assert_eq!(agent.get("/v1/kv/big/?keys").json(), json!(["big/a"]));
    assert!(agent.write(&format!("DELETE /v1/kv/big/a?cas={index}"), ""));
}

#[test]
fn a_restart_of_the_agent_changes_no_index_of_unchanged_keys() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let file = dir.path().join("registrations");
    let start =
        || Agent::start(&[nodes.http_port(0)], &["--registrations", file.to_str().unwrap()]);
    let indexes = |agent: &Agent| {
        ["app/a", "app/?recurse", "app/?keys", "absent", "other/?recurse"]
            .map(|path| index(&agent.get(&format!("/v1/kv/{path}"))))
    };

    let mut agent = start();
    for key in ["app/a", "app/b", "other/a", "other/b"] {
        assert!(agent.write(&format!("PUT /v1/kv/{key}"), "1"));
    }
    let before = indexes(&agent);
    agent.signal(Signal::TERM);
    agent.child.wait().unwrap();

    at_server(nodes.http_port(0), "DELETE", "cp/names/other%2Fb", &Value::Null);
    let after = indexes(&start());
    assert_eq!(before[..4], after[..4]);
    assert!(after[4] > before[4], "{before:?} {after:?}");
}

#[test]
fn keys_are_listed_and_deleted_by_prefix_and_other_names_can_only_be_read_one_by_one() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    assert_eq!(agent.get("/v1/kv/?keys").json(), json!([]));
    for key in ["app/b/2", "app/a", "app/b/1", "apple"] {
        assert!(agent.write(&format!("PUT /v1/kv/{key}"), key));
    }
    assert_eq!(agent.get("/v1/kv/app/?keys&separator=/").json(), json!(["app/a", "app/b/"]));
    assert_eq!(agent.get("/v1/kv/app/b?recurse").json()[1]["Value"], BASE64.encode(b"app/b/2"));

    // More than one page of names that no agent has written.
    for batch in 0..2 {
        let register = |at| {
            json!({
                "register": { "name": format!("job/{batch}-{at}"), "owner": "worker-7" },
            })
        };
        at_server(
            port,
            "POST",
            "cp/batch?timeout_ms=30000",
            &json!({ "commands": Vec::from_iter((0..600).map(register)) }),
        );
    }
    assert_eq!(agent.get("/v1/kv/?keys&separator=/").json(), json!(["app/", "apple"]));
    for call in ["PUT /v1/kv/job/0-0", "DELETE /v1/kv/job/0-0"] {
        assert_error(&agent.call(call, ""), 409, "quorate unregister");
    }
    assert!(agent.write("DELETE /v1/kv/job/?recurse", ""));
    assert_eq!(agent.value("job/0-0").unwrap(), "worker-7");
    assert_eq!(
        at_server(port, "GET", "cp/names/apple", &Value::Null)["meta"],
        json!({ "value": "apple" })
    );

    assert!(agent.write("DELETE /v1/kv/app/?recurse", ""));
    assert_eq!(agent.get("/v1/kv/app/?recurse").status, 404);
    assert_eq!(agent.get("/v1/kv/app?keys").json(), json!(["apple"]));
}

#[test]
fn a_cas_that_loses_a_race_after_its_read_changes_nothing() {
    let nodes = Nodes::start(1, &[]);
    let relay = Relay::start(nodes.http_port(0));
    for mode in MODES {
        let flags = ["--mode", mode, "--timeout-ms", "5000"];
        let slow = Agent::start(&[relay.port], &flags);
        let fast = Agent::start(&[nodes.http_port(0)], &flags);
        // In the last two cases the key has its old value again, and only its index differs.
        for (method, values) in [
            ("DELETE", &["new"][..]),
            ("PUT", &["new"]),
            ("DELETE", &["new", "old"]),
            ("PUT", &["new", "old"]),
        ] {
            assert!(fast.write("PUT /v1/kv/a", "old"));
            relay.set(RelayFault::HoldNextCommand);
            let stale = slow.send(
                &format!("{method} /v1/kv/a?cas={}", modify_index(&fast, "a")),
                "",
                b"stale",
            );
            relay.wait_for(RelayFault::Holding);
            assert!(values.iter().all(|value| fast.write("PUT /v1/kv/a", value)));
            relay.set(RelayFault::None);
            assert_eq!(stale.response().body, "false", "{mode} {method} {values:?}");
            assert_eq!(fast.value("a").as_deref(), values.last().copied());
        }
        // An unconditional write succeeds.
        relay.set(RelayFault::HoldNextCommand);
        let plain = slow.send("PUT /v1/kv/a", "", b"last");
        relay.wait_for(RelayFault::Holding);
        assert!(fast.write("PUT /v1/kv/a", "new"));
        relay.set(RelayFault::None);
        assert_eq!(
            (plain.response().body, fast.value("a").unwrap()),
            ("true".to_owned(), "last".to_owned())
        );
    }
}

#[test]
fn g2_all_of_200_concurrent_writes_of_one_key_succeed_through_distant_agents() {
    let nodes = Nodes::start(1, &[]);
    let relay = Relay::start(nodes.http_port(0));
    let agents = [(); 3].map(|()| Agent::start(&[relay.port], &["--timeout-ms", "5000"]));
    relay.set(RelayFault::Distance);

    let put = |at: usize| agents[at % 3].send("PUT /v1/kv/a", "", at.to_string().as_bytes());
    for pending in Vec::from_iter((0..200).map(put)) {
        assert_eq!(pending.response().body, "true");
    }
}

#[test]
fn a_stale_read_says_how_old_it_is() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let agent = Agent::start(&[nodes.http_port(0)], &[]);
    join(nodes.http_port(0), "cp", "web", &["a:1"], &[]);
    agent.wait_members("web", &["a:1"]);
    let age =
        |path| agent.get(path).header("X-Consul-Lastcontact").unwrap().parse::<u64>().unwrap();
    assert_eq!(age("/v1/catalog/services"), 0);
    // LuaJIT would send a longer index back rounded.
    assert!(index(&agent.get("/v1/catalog/services")) < 10_u64.pow(14));

    nodes.isolate(0);
    for path in ["/v1/kv/a?stale", "/v1/kv/?keys&stale", "/v1/catalog/services?stale"] {
        until(&format!("{path} is old"), || age(path) > 1_000);
    }
}

#[test]
fn the_age_of_the_catalog_includes_the_silence_before_it_was_noticed() {
    let (nodes, agent) = node_and_agent(&[]);
    join(nodes.http_port(0), "cp", "web", &["a:1"], &[]);
    agent.wait_members("web", &["a:1"]);
    kill_process(Pid::from_raw(nodes.pid(0) as i32).unwrap(), Signal::STOP).unwrap();
    let paused_at = Instant::now();
    agent.wait_current(false);

    let silence = paused_at.elapsed().as_millis() as u64;
    let response = agent.get("/v1/catalog/services");
    let age = response.header("X-Consul-Lastcontact").unwrap().parse::<u64>().unwrap();
    assert!(age + 1_500 > silence, "{age} ms after {silence} ms");
}

#[test]
fn a_write_whose_response_is_lost_returns_an_error_and_never_false() {
    let nodes = Nodes::start(1, &[]);
    let relay = Relay::start(nodes.http_port(0));
    for mode in MODES {
        // Two endpoints, so that the agent has a server to which it could send the write again.
        let agent = Agent::start(&[relay.port, relay.port], &["--mode", mode]);
        let lose = |call: &str, value: Option<&str>| {
            relay.set(RelayFault::LoseNextResponse);
            assert_error(&agent.call(call, value.unwrap_or_default()), 500, "perhaps applied");
            assert_eq!(agent.value("a").as_deref(), value, "{mode} {call}");
        };
        let session = agent.call("PUT /v1/session/create", r#"{"TTL":"1m"}"#).json();
        let session = session["ID"].as_str().unwrap();
        lose("PUT /v1/kv/a?cas=0", Some("created"));
        lose(&format!("PUT /v1/kv/a?cas={}", modify_index(&agent, "a")), Some("changed"));
        lose(&format!("PUT /v1/kv/a?acquire={session}"), Some("locked"));
        lose(&format!("PUT /v1/kv/a?release={session}"), Some("released"));
        lose(&format!("DELETE /v1/kv/a?cas={}", modify_index(&agent, "a")), None);
    }
}

#[test]
fn a_blocking_read_returns_when_its_own_keys_change() {
    let nodes = Nodes::start(1, &[]);
    // The watch of the last agent does not report these keys.
    for flags in [["--mode", "cp"], ["--mode", "ap"], ["--prefix", "other"]] {
        let agent = Agent::start(&[nodes.http_port(0)], &flags);
        let paths = ["/v1/kv/app/a", "/v1/kv/app/?recurse"];
        for (call, value, status) in [("PUT", "one", 200), ("PUT", "two", 200), ("DELETE", "", 404)]
        {
            let before = paths.map(|path| index(&agent.get(path)));
            let waiting = paths.map(|path| agent.block(path, "5m"));
            agent.wait_blocking(2);
            assert!(agent.write("PUT /v1/kv/other", value));
            for (path, before) in paths.iter().zip(before) {
                assert_eq!(
                    index(&agent.block(path, "50ms").response()),
                    before,
                    "{flags:?} {path}"
                );
            }
            assert!(agent.write(&format!("{call} /v1/kv/app/a"), value));
            for (pending, before) in waiting.into_iter().zip(before) {
                let response = pending.response();
                assert!(
                    response.status == status && index(&response) > before,
                    "{flags:?} {before}: {response:?}"
                );
                assert!(response.body.contains(&BASE64.encode(value.as_bytes())));
            }
        }
    }
}

#[test]
fn a_blocking_read_fails_when_its_agent_is_cut_off_unless_it_is_stale() {
    let nodes = Nodes::start(1, &[]);
    let relay = Relay::start(nodes.http_port(0));
    let healthy = Agent::start(&[nodes.http_port(0)], &[]);
    // Failing over between unresponsive servers must not reset the 5 s timeout.
    let agents = MODES.map(|mode| Agent::start(&[relay.port; 3], &["--mode", mode]));
    let confirmed = healthy.block("/v1/kv/a", "5m");
    let stale = agents[0].block("/v1/kv/a?stale", "5m");
    let waiting = agents.each_ref().map(|agent| agent.block("/v1/kv/a", "5m"));
    agents[0].wait_blocking(2);
    agents[1].wait_blocking(1);

    relay.set(RelayFault::Silence);
    let partitioned_at = Instant::now();
    for pending in waiting {
        assert_error(&pending.response(), 500, "no server has confirmed this read for 5 s");
        assert!(partitioned_at.elapsed() < FAILS_WITHIN, "{:?}", partitioned_at.elapsed());
    }
    relay.set(RelayFault::None);
    assert!(healthy.write("PUT /v1/kv/a", "written"));
    assert_eq!((confirmed.response().status, stale.response().status), (200, 200));
}

#[test]
fn a_blocking_read_fails_when_its_server_is_paused_or_in_a_minority() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let agents = [0, 1].map(|at| Agent::start(&[nodes.http_port(at)], &[]));
    let waiting = agents.each_ref().map(|agent| agent.block("/v1/kv/a", "5m"));
    agents.iter().for_each(|agent| agent.wait_blocking(1));
    nodes.isolate(0);
    kill_process(Pid::from_raw(nodes.pid(1) as i32).unwrap(), Signal::STOP).unwrap();
    let began = Instant::now();
    for pending in waiting {
        assert_error(&pending.response(), 500, "no server has confirmed this read for 5 s");
        assert!(began.elapsed() < FAILS_WITHIN, "{:?}", began.elapsed());
    }
    assert_error(&agents[0].get("/v1/kv/a"), 500, "");
    assert_eq!(agents[0].get("/v1/kv/a?stale").status, 404);
}

#[test]
fn keys_and_sessions_use_the_permissions_of_the_client_and_never_of_the_agent() {
    let own = Credential::new("agent", &[], &[""]);
    let team = Credential::new("team", &["shared/"], &["team/"]);
    let node = GuardedNode::start(&[&own.line, &team.line]);
    let agent = node.agent(&own, &[]);
    let by = |credential: &Credential, call: &str| {
        let body = if call.contains("create") { r#"{"TTL":"1m"}"# } else { "value" };
        agent
            .send(call, &format!("X-Consul-Token: {}\r\n", credential.token), body.as_bytes())
            .response()
    };
    for key in ["secret", "shared/a"] {
        assert_eq!(by(&own, &format!("PUT /v1/kv/{key}")).body, "true");
    }
    let session = by(&own, "PUT /v1/session/create").json()["ID"].as_str().unwrap().to_owned();
    let foreign = [
        "GET /v1/kv/secret?raw".to_owned(),
        "GET /v1/kv/secret?index=1".to_owned(),
        "PUT /v1/kv/shared/b?flags=1".to_owned(),
        "DELETE /v1/kv/shared/a?pretty".to_owned(),
        "DELETE /v1/kv/shared/?recurse".to_owned(),
        // These deletes would send no command to a server, because the client sees no matching key.
        "DELETE /v1/kv/secret?recurse".to_owned(),
        "DELETE /v1/kv/shared/absent?pretty".to_owned(),
        format!("PUT /v1/kv/team/a?acquire={session}"),
        format!("PUT /v1/session/renew/{session}?pretty"),
        format!("PUT /v1/session/destroy/{session}?pretty"),
        format!("GET /v1/session/info/{session}?pretty"),
    ];
    for call in &foreign {
        for response in
            [agent.call(call, ""), agent.call(&format!("{call}&token=wrong"), ""), by(&team, call)]
        {
            assert_error(&response, 403, "Permission denied");
        }
    }
    assert_error(&agent.get("/v1/kv/?recurse"), 403, "Permission denied");
    assert_error(
        &agent.call("PUT /v1/session/create", r#"{"TTL":"1m"}"#),
        403,
        "Permission denied",
    );

    assert!(agent.write(&format!("PUT /v1/kv/team/a?token={}", team.token), ""));
    let bearer = format!("Authorization: Bearer {}\r\n", team.token);
    assert_eq!(
        agent.send("GET /v1/kv/?keys", &bearer, b"").response().json(),
        json!(["shared/a", "team/a"])
    );
    assert!(!agent.log().contains(&team.token) && !agent.log().contains(&own.token));
}

#[test]
fn clients_cannot_write_with_the_certificate_of_the_agent() {
    let dir = temporary();
    let authority = Authority::new();
    let ca = authority.file(dir.path(), "ca").display().to_string();
    let [server, own] =
        ["server", "own"].map(|file| authority.issue(dir.path(), file, "localhost"));
    let flags = ["--tls-cert", &server.cert, "--tls-key", &server.key, "--tls-client-ca", &ca];
    let node = SingleNode::start(dir, &flags);
    let url = format!("https://localhost:{}", node.port);
    let agent = Agent::start(
        &[],
        &["--endpoints", &url, "--tls-roots", &ca, "--tls-cert", &own.cert, "--tls-key", &own.key],
    );
    agent.wait_current(true);
    for call in [
        "PUT /v1/kv/a",
        "PUT /v1/kv/a?token=any",
        "GET /v1/kv/?recurse",
        "PUT /v1/session/create",
        "PUT /v1/agent/maintenance?enable",
    ] {
        assert_error(&agent.call(call, ""), 403, "quorate credential create");
    }
}

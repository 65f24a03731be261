//! The cost of many keys: blocking queries that stay idle, and prefixes of many pages.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use test_support::nodes::Nodes;
use test_support::until;

use super::relay::Relay;
use super::support::{
    Agent, Credential, GuardedNode, MODES, assert_error, at_server, command, index, put_keys,
};

#[test]
fn an_idle_blocking_query_transfers_no_value_while_other_keys_change() {
    const VALUE_LEN: usize = 16_000;
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    for mode in MODES {
        let relay = Relay::start(port);
        // The agent's own watch reports none of the keys.
        let agent = Agent::start(&[relay.port], &["--mode", mode, "--prefix", "web"]);
        put_keys(&agent, port, mode, VALUE_LEN, (0..10).map(|at| format!("app/{at}")));
        let paths = ["app/0", "app/0?stale", "app/?recurse", "app/?recurse&stale", "app/?keys"];
        let waiting = paths.map(|path| agent.block(&format!("/v1/kv/{path}"), "5m"));

        let (stop, stopped) = channel::<()>();
        let writer = thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout)
            {
                let owner = rand::random::<u64>().to_string();
                at_server(
                    port,
                    "PUT",
                    &format!("{mode}/names/apple?takeover=true"),
                    &json!({ "owner": owner }),
                );
            }
        });
        // A query for one key begins with a read, so the first rounds may contain a value. The
        // stale queries share one confirmation, and the others another.
        until("three rounds carry no value", || relay.bytes_during(3 * 2) < VALUE_LEN);
        drop(stop);
        writer.join().unwrap();

        at_server(port, "DELETE", &format!("{mode}/names/app%2F0"), &Value::Null);
        assert_eq!(waiting.map(|pending| pending.response().status), [404, 404, 200, 200, 200]);
    }
}

#[test]
fn a_blocking_list_notices_a_change_of_its_clients_permissions() {
    let own = Credential::new("agent", &[], &[""]);
    let team = Credential::new("team", &["app/a"], &[]);
    let node = GuardedNode::start(&[&own.line, &team.line]);
    let agent = node.agent(&own, &[]);
    for key in ["app/a", "app/b"] {
        assert!(agent.write(&format!("PUT /v1/kv/{key}?token={}", own.token), ""));
    }
    let path = format!("/v1/kv/app/?keys&token={}", team.token);

    let waiting = agent.block(&path, "5m");
    node.rewrite(&[&own.line, &team.line.replace("app/a", "app/")]);
    assert_eq!(waiting.response().json(), json!(["app/a", "app/b"]));

    let waiting = agent.block(&path, "5m");
    node.rewrite(&[&own.line]);
    assert_error(&waiting.response(), 403, "Permission denied");
}

#[test]
fn a_prefix_too_large_for_one_response_is_listed_and_deleted() {
    list_and_delete(1_100, 3_000);
}

#[test]
#[ignore = "long: it writes 40 MB in each mode"]
fn a_prefix_of_40_megabytes_is_listed_and_deleted() {
    list_and_delete(2_500, 16_000);
}

fn list_and_delete(count: usize, value_len: usize) {
    let nodes = Nodes::start(1, &["--memory", "1GiB"]);
    let port = nodes.http_port(0);
    for mode in MODES {
        let agent = Agent::spawn(
            command(&[port], &["--mode", mode, "--timeout-ms", "5000"])
                .env("QUORATE_MEMORY", "64MiB"),
        );
        let keys =
            (0..count).map(|at| format!("big/{}/{at:030}", at * 2 / count)).collect::<Vec<_>>();
        put_keys(&agent, port, mode, value_len, keys.iter().cloned());

        let folders = agent.get("/v1/kv/big/?keys&separator=/&pretty");
        assert_eq!(folders.body, format!("{:#}", json!(["big/0/", "big/1/"])));
        // The second list has to wait for the first one, and starts over.
        for pending in [(); 2].map(|()| agent.send("GET /v1/kv/big/?keys", "", b"")) {
            let names = pending.response();
            assert_eq!((names.json(), index(&names)), (json!(keys), index(&folders)));
        }
        assert_error(&agent.get("/v1/kv/big/?recurse"), 413, "--memory");

        let foreign = format!("{mode}/names/big%2Fz");
        at_server(port, "PUT", &foreign, &json!({ "owner": "worker-7" }));
        assert!(agent.write("DELETE /v1/kv/big/?recurse", ""));
        assert_eq!(agent.get("/v1/kv/?keys").json(), json!(["template"]));
        assert_eq!(agent.value("big/z").unwrap(), "worker-7");
    }
}

//! A holder's abandoned write never replaces a later checkpoint (protocol C6 and C22).
//!
//! Each test also runs against a server that ignores the protection, to show that the abandoned
//! write does arrive.

use std::time::Duration;

use quorate_client::{Client, Error, Guard};
use serde_json::json;
use test_support::nodes::{Nodes, http};
use test_support::until;

use super::cli::expect;
use crate::agent::relay::{Relay, RelayFault};

/// The exit code of a command whose outcome is unknown.
const UNKNOWN: i32 = 2;

/// Lets the write that the relay has held reach the server, and checks the step after it.
fn expect_step_after_late_write(nodes: &Nodes, relay: &Relay, step: u32) {
    relay.set(RelayFault::None);
    std::thread::sleep(Duration::from_millis(300));
    until(&format!("the checkpoint has step {step}"), || {
        let entry = http(nodes.http_port(0), "GET", "/v1/cp/names/progress", "").unwrap();
        entry.json()["meta"]["step"] == step
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn c6_a_guard_that_is_built_by_hand_carries_the_epoch_of_its_lease() {
    for (flags, step) in [(&[][..], 2), (&["--inject-bug", "guards-without-epochs"], 1)] {
        let nodes = Nodes::start(1, flags);
        let relay = Relay::start(nodes.http_port(0));
        let endpoint = format!("127.0.0.1:{}", relay.port);
        let client = Client::builder().endpoints([endpoint]).build().unwrap();
        let lease = client.single_lease(Duration::from_hours(1)).await.unwrap();
        let token = lease.register("job", "alice", "{}").await.unwrap().entry.token;
        let save = async |step: u32| {
            let meta = json!({ "step": step }).to_string();
            let guard = Guard::Token("job".parse().unwrap(), token);
            client.register("progress", "job").meta(meta).send_if(&[guard]).await
        };

        relay.set(RelayFault::HoldNextCommand);
        assert!(matches!(save(1).await, Err(Error::Unknown(_))));
        save(2).await.unwrap();
        expect_step_after_late_write(&nodes, &relay, step);
    }
}

#[test]
fn c6_the_command_line_conditions_a_guarded_write_on_the_revision() {
    for (flags, step) in [(&[][..], 2), (&["--inject-bug", "ignore-guards"], 1)] {
        let nodes = Nodes::start(1, flags);
        let port = nodes.http_port(0);
        let relay = Relay::start(port);
        let lock = http(port, "PUT", "/v1/cp/names/job", r#"{"owner":"alice"}"#).unwrap().json();
        let guard = format!("job={}", lock["token"].as_str().unwrap());
        let save = |port, step: u32, code| {
            let meta = json!({ "step": step }).to_string();
            let args =
                ["register", "progress", "--owner", "job", "--meta", &meta, "--guard", &guard];
            expect(port, &[&args[..], &["--mode", "cp"]].concat(), code, "");
        };

        save(port, 0, 0);
        relay.set(RelayFault::HoldNextCommand);
        save(relay.port, 1, UNKNOWN);
        save(port, 2, 0);
        expect_step_after_late_write(&nodes, &relay, step);
    }
}

//! A holder's abandoned write never replaces a later checkpoint (protocol C6 and C22).
//!
//! Each test also runs against a server that ignores the protection, to show that the abandoned
//! write does arrive.

use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_client::{Client, Error, Guard};
use serde_json::json;
use test_support::nodes::{Nodes, http, quorate_path};
use test_support::until;

use super::cli::expect;
use crate::agent::relay::{Relay, RelayFault};
use crate::holders::link::{Hold, Link};
use crate::lock::lock;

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

#[test]
fn c6_commands_under_a_lock_order_their_guarded_writes_by_its_epoch() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let link = Link::to(port);
    let get = |path: &str| http(port, "GET", &format!("/v1/cp/{path}"), "").unwrap().json();
    let mut holder = lock(&[port], &["job"], "cat").stdin(Stdio::piped()).spawn().unwrap();
    until("the lock is held", || get("names/job")["token"].is_string());
    let token = get("names/job")["token"].as_str().unwrap().to_owned();

    // A member has no revision to depend on, so without the lock's variable the late write stays.
    for (variable, stays) in [(token.as_str(), "later"), ("", "late-write")] {
        let save = |port: u16, step: &str| {
            let mut command = Command::new(quorate_path());
            command.args(["join", "g", "m", "--mode=cp", "--timeout-ms=1000"]);
            command.args(["--meta", &json!({ "step": step }).to_string()]);
            command.args([format!("--guard=job={token}"), format!("--endpoints=127.0.0.1:{port}")]);
            command.env("QUORATE_FENCING_TOKEN", variable).output().unwrap().status.code()
        };

        link.hold_writes(vec!["late-write".to_owned()]);
        assert_eq!(save(link.port, "late-write"), Some(UNKNOWN));
        assert_eq!(save(port, "later"), Some(0));
        link.hold(Hold::Nothing);
        std::thread::sleep(Duration::from_millis(300));
        until(stays, || get("groups/g/members/m")["meta"]["step"] == stays);
    }

    // The lock adopts the higher epoch, by which the history recognises it.
    drop(holder.stdin.take());
    assert!(holder.wait().unwrap().success());
    assert_eq!(get("names/job/history")["past"][0]["cause"], "release");
}

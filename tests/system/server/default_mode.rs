//! The server's `--mode` switches the commands that hold no lease.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use test_support::nodes::{Nodes, http, quorate_path};
use test_support::until;

use super::cli::{expect, stdout};

fn spawn(port: u16, args: &[&str]) -> Child {
    let mut command = Command::new(quorate_path());
    command.args(args).env_remove("QUORATE_MODE");
    command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{port}"));
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn commands_without_a_lease_see_the_same_registry_as_curl() {
    let nodes = Nodes::start(1, &["--mode", "ap"]);
    let port = nodes.http_port(0);
    let status = |path| http(port, "GET", path, "").unwrap().status;
    http(port, "PUT", "/v1/names/x", r#"{"owner":"alice"}"#).unwrap();
    assert!(expect(port, &["lookup", "x"], 0, "mode: ap (the server's default)").contains("alice"));
    expect(port, &["lookup", "x", "--mode", "cp"], 1, "not found: x (in cp;");
    expect(port, &["join", "room", "bob"], 0, "mode: ap");
    assert_eq!(status("/v1/ap/groups/room/members/bob"), 200);

    let metrics = http(port, "GET", "/metrics", "").unwrap().body;
    assert!(!metrics.contains(r#"status="400""#), "the request for the mode was malformed");

    // A lock in `ap` would find this name taken.
    expect(port, &["lock", "x", "--no-wait", "--", "true"], 0, "");
    let mut holder = spawn(port, &["register", "held", "--owner", "carol", "--ttl", "10s"]);
    until("the name is held in cp", || status("/v1/cp/names/held") == 200);
    holder.kill().unwrap();
    holder.wait().unwrap();
}

#[test]
fn a_command_that_holds_a_lease_names_its_mode_if_the_default_differs() {
    let nodes = Nodes::start(1, &["--mode", "ap"]);
    for command in [
        "lock job -- sleep 30",
        "run --group web --member a -- sleep 30",
        "join web b --ttl 10s",
        "lease hold",
    ] {
        let mut holder = spawn(nodes.http_port(0), &Vec::from_iter(command.split(' ')));
        let mut lines = BufReader::new(holder.stderr.take().unwrap()).lines();
        let reader =
            std::thread::spawn(move || lines.any(|line| line.unwrap().starts_with("mode: cp")));
        until(command, || reader.is_finished());
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert!(reader.join().unwrap(), "{command}");
    }
}

#[test]
fn a_watch_that_starts_during_an_outage_waits_for_the_default_mode() {
    let mut nodes = Nodes::start(1, &["--mode", "ap"]);
    let port = nodes.http_port(0);
    nodes.kill(0);
    let mut watch = spawn(port, &["watch", "--count", "1", "--timeout-ms", "1000"]);
    expect(port, &["register", "x", "--owner", "alice"], 3, "not applied");

    nodes.restart(0);
    nodes.wait_ready(0);
    let mut number = 0;
    until("the watch has printed a change", || {
        number += 1;
        http(port, "PUT", &format!("/v1/ap/names/{number}"), r#"{"owner":"alice"}"#).unwrap();
        watch.try_wait().unwrap().is_some()
    });
    assert!(stdout(&watch.wait_with_output().unwrap()).contains("alice"));
}

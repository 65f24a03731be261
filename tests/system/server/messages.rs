//! `quorate send`, `publish`, `inbox` and `cluster` against real nodes.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use test_support::nodes::{Nodes, free_port, quorate_path, stderr};
use test_support::until;

use super::cli::{expect, run, stdout};

const SOON: Duration = Duration::from_secs(30);

/// `quorate inbox`, ended with the test.
struct Reader {
    child: Child,
    lines: Receiver<String>,
}

impl Reader {
    fn start(endpoints: &str, args: &[&str]) -> Self {
        let mut child = Command::new(quorate_path())
            .arg("inbox")
            .args(args)
            .args(["--endpoints", endpoints])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (sender, lines) = channel();
        let printed = BufReader::new(child.stdout.take().unwrap()).lines();
        std::thread::spawn(move || {
            printed.map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    fn next(&mut self) -> String {
        self.lines.recv_timeout(SOON).expect("nothing was printed")
    }

    fn next_json(&mut self) -> serde_json::Value {
        serde_json::from_str(&self.next()).unwrap()
    }

    fn ended(&mut self) -> Option<i32> {
        let begun = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code();
            }
            assert!(begun.elapsed() < SOON, "the inbox does not end");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends until an inbox has the message. The inbox may not be open yet, or a node may not know the
/// name.
fn until_read(port: u16, args: &[&str]) {
    let begun = Instant::now();
    loop {
        let output = run(port, args);
        if output.status.code() == Some(0) && stdout(&output) == "delivered to 1 inbox\n" {
            return;
        }
        assert!(begun.elapsed() < SOON, "{args:?}: {}{}", stdout(&output), stderr(&output));
        std::thread::sleep(Duration::from_millis(30));
    }
}

#[test]
fn a_message_is_sent_by_one_process_and_read_by_another() {
    let nodes = Nodes::start(2, &[]);
    let one = nodes.http_port(0);
    let two = nodes.http_port(1);
    for mode in ["cp", "ap"] {
        let at = |args: &[&'static str]| [args, &["--mode", mode]].concat();
        expect(one, &at(&["send", "billing", "1"]), 1, "not found: billing");
        let problem = expect(one, &at(&["send", "billing", "1", "--json"]), 1, "");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&problem).unwrap()["code"],
            "not_found"
        );
        expect(one, &at(&["publish", "cameras", "1"]), 0, "sent, but nobody is reading");
        expect(one, &at(&["register", "billing", "--owner", "worker 1"]), 0, "");
        expect(one, &at(&["join", "cameras", "worker 1"]), 0, "");
        expect(one, &at(&["send", "billing", "1"]), 0, "sent, but nobody is reading");

        let mut reader =
            Reader::start(&format!("http://127.0.0.1:{two}"), &at(&["worker 1", "--count", "3"]));
        until_read(one, &at(&["send", "billing", "{\"do\": \"it\"}"]));
        let line = reader.next();
        assert!(
            line.starts_with("name  billing  token ") && line.ends_with("  {\"do\":\"it\"}"),
            "{line}"
        );
        until_read(one, &at(&["publish", "cameras", "look \"left\"", "--text"]));
        let line = reader.next();
        assert!(
            line.starts_with("group  cameras  token ") && line.ends_with(r#"  "look \"left\"""#),
            "{line}"
        );
        let sent = expect(one, &at(&["send", "billing", "null", "--json"]), 0, "");
        assert_eq!(sent, "{\"receivers\":1}\n");
        assert!(reader.next().ends_with("  null"));
        assert_eq!(reader.ended(), Some(0));
    }
}

#[test]
fn quorate_inbox_continues_at_another_node_after_a_gap() {
    let mut nodes = Nodes::start(3, &[]);
    let urls = (0..3)
        .map(|at| format!("http://127.0.0.1:{}", nodes.http_port(at)))
        .collect::<Vec<_>>()
        .join(",");
    let two = nodes.http_port(1);
    expect(two, &["register", "n", "--owner", "a"], 0, "");
    let mut reader = Reader::start(&urls, &["a", "--json"]);
    until_read(two, &["send", "n", "1"]);
    let first = reader.next_json();
    assert_eq!(
        (&first["event"], &first["data"]["name"], &first["data"]["message"]),
        (&"message".into(), &"n".into(), &1.into())
    );
    nodes.kill(0);
    assert_eq!(reader.next(), r#"{"event":"gap","data":{"lost":null}}"#);
    until_read(two, &["send", "n", "2", "--timeout-ms", "20000"]);
    assert_eq!(reader.next_json()["data"]["message"], 2);
    let pid = rustix::process::Pid::from_child(&reader.child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(reader.ended(), Some(0));
}

#[test]
fn exit_codes_say_why_a_message_was_not_sent() {
    let nowhere = free_port();
    expect(nowhere, &["send", "n", "1", "--timeout-ms", "300"], 3, "no connection");
    for (args, text) in [
        (&["send", "n", "not json"][..], "add --text"),
        (&["send", "n", "{\"a\":1} 2"], "add --text"),
        (&["send", "..", "1"], "a name may not be"),
        (&["send", "n"], "<MESSAGE>"),
        (&["publish", "", "1"], "a group is empty"),
        (&["inbox", ""], "an owner is empty"),
        (&["inbox", "a", "--count", "0"], "--count"),
        (&["cluster", "remove", "0"], "or a node id of 1 or more"),
        (&["cluster", "promote", "x y"], "expected a node name"),
    ] {
        expect(nowhere, args, 64, text);
    }
    let long = "x".repeat(64 * 1024);
    expect(nowhere, &["send", "n", &long, "--text"], 64, "a message is 65538 bytes long");
}

/// Returns the id and role of each node.
fn roles(port: u16) -> Vec<(u64, String)> {
    let status = expect(port, &["cluster", "--json"], 0, "");
    let status = serde_json::from_str::<serde_json::Value>(&status).unwrap();
    let nodes = status["nodes"].as_array().unwrap().iter();
    nodes
        .map(|node| (node["id"].as_u64().unwrap(), node["role"].as_str().unwrap().to_owned()))
        .collect()
}

fn until_roles(port: u16, wanted: &[(u64, &str)]) {
    until(&format!("the roles are not {wanted:?}"), || {
        roles(port).iter().map(|(id, role)| (*id, role.as_str())).eq(wanted.iter().copied())
    });
}

#[test]
fn members_are_removed_through_any_server_whether_or_not_the_client_reaches_the_leader() {
    for extra in [&[][..], &["--advertise-http", "http://127.0.0.1:1"]] {
        let nodes = Nodes::start(3, extra);
        let leader =
            roles(nodes.http_port(0)).iter().position(|(_, role)| role == "leader").unwrap();
        let asked = (leader + 1) % 3;
        let removed = ((leader + 2) % 3 + 1).to_string();
        let remove = ["cluster", "remove", &removed, "--timeout-ms", "20000"];
        expect(nodes.http_port(asked), &remove, 0, &format!("server {removed} is removed"));
    }
}

#[test]
fn the_cluster_is_changed_from_the_command_line() {
    let mut nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let slow = ["--timeout-ms", "20000"];
    let change = |args: &[&'static str]| [&["cluster"], args, &slow].concat();
    // Each request takes a new snapshot, even if the last one is recent.
    for name in ["x", "y"] {
        expect(port, &["register", name, "--owner", "a"], 0, "");
        let snapshot = ["cluster", "snapshot", "--timeout-ms", "6000"];
        expect(port, &snapshot, 0, "server 1 has written its table to disk, up to log entry ");
    }
    expect(port, &change(&["promote", "2"]), 1, "rejected, node_unknown: there is no server 2");

    let problem = expect(port, &change(&["promote", "node-2", "--json"]), 1, "");
    let problem = serde_json::from_str::<serde_json::Value>(&problem).unwrap();
    assert_eq!(
        (&problem["code"], &problem["outcome"]),
        (&"node_unknown".into(), &"not_applied".into()),
        "{problem}"
    );
    let two = nodes.join(0, &["--learner"]);
    until_roles(port, &[(1, "leader"), (2, "learner")]);
    // The server rejects the promotion until the learner has caught up.
    until("server 2 is not promoted", || {
        let output = run(port, &change(&["promote", "2"]));
        output.status.code() == Some(0) && stdout(&output).ends_with("is a voter\n")
    });
    let three = nodes.join(0, &[]);
    nodes.wait_ready(three);
    until_roles(port, &[(1, "leader"), (2, "voter"), (3, "voter")]);

    let led = expect(port, &change(&["transfer", "2", "--json"]), 0, "");
    assert_eq!(led, "{\"leader\":2}\n");
    until_roles(port, &[(1, "voter"), (2, "leader"), (3, "voter")]);
    expect(port, &change(&["remove", "3"]), 0, "server 3 is removed; its id cannot be used again");
    expect(port, &change(&["remove", "3"]), 0, "server 3 was already removed; nothing was done");
    expect(port, &change(&["promote", "3"]), 1, "rejected, node_removed");
    nodes.wait_ended(three);
    // Without the other voter nothing can be changed.
    nodes.kill(two);
    let output = run(port, &["cluster", "remove", "2", "--timeout-ms", "1500"]);
    assert!(matches!(output.status.code(), Some(1..=3)), "{}{}", stdout(&output), stderr(&output));
    expect(free_port(), &["cluster", "remove", "2", "--timeout-ms", "300"], 3, "no connection");
}

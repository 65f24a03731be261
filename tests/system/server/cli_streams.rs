//! `quorate lease`, `batch` and `watch` against real nodes.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use test_support::nodes::{Nodes, quorate_path};
use test_support::until;

use super::cli::expect;
use super::lock_recipes::machine;

#[test]
fn commands_that_wait_for_a_stream_say_why_and_continue_when_they_get_one() {
    let nodes = Nodes::start(1, &["--max-streams", "1"]);
    let port = nodes.http_port(0);
    let dir = nodes.dir.path();
    let start = |name: &str, arguments: &str| {
        machine(dir, port, name, &format!("exec quorate {arguments} > {name}.log 2>&1"))
    };
    let output = |name: &str| fs::read_to_string(dir.join(format!("{name}.log")));

    expect(port, &["register", "job", "--owner", "other"], 0, "");
    let only_stream = start("first", "watch --name job --initial");
    until("the stream is open", || output("first").is_ok_and(|text| text.contains("other")));

    // A semaphore has a local copy. A candidate waits in the servers' queue, and needs no stream.
    let candidate = start("candidate", "lock job -- true");
    let waiter = start("waiter", "lock pool --limit 2 -- true");
    let watch = start("watch", "watch --name job");
    for name in ["waiter", "watch"] {
        until(name, || output(name).is_ok_and(|text| text.contains("limit of open streams")));
    }

    drop(watch);
    expect(port, &["unregister", "job"], 0, "");
    drop(only_stream);
    for mut command in [candidate, waiter] {
        assert!(command.ended().success());
    }
}

#[test]
fn a_watch_whose_url_is_too_long_fails() {
    let nodes = Nodes::start(1, &[]);
    // The server rejects the first head, whose URL is legal. The second URL cannot even be sent.
    for count in [100, 200] {
        let names = Vec::from_iter((0..count).map(|at| format!("--name={at:0500}")));
        let mut watch = Command::new(quorate_path());
        watch.args([
            "watch",
            "--mode=cp",
            "--endpoints",
            &format!("127.0.0.1:{}", nodes.http_port(0)),
        ]);
        watch.env("QUORATE_CREDENTIAL", "x".repeat(30_000));
        let mut watch = watch.args(names).stderr(Stdio::piped()).spawn().unwrap();

        let line = BufReader::new(watch.stderr.take().unwrap()).lines().next().unwrap().unwrap();
        let is_final = line.contains("rejected") && line.contains("fewer or shorter names");
        if !is_final {
            watch.kill().unwrap();
        }
        assert!(!watch.wait().unwrap().success() && is_final, "{line}");
    }
}

#[test]
fn leases_batches_and_watches_in_both_modes() {
    let nodes = Nodes::start(2, &[]);
    let one = nodes.http_port(0);
    let two = nodes.http_port(1);
    for mode in ["cp", "ap"] {
        let at = |args: &[&'static str]| [args, &["--mode", mode]].concat();
        let made = expect(one, &at(&["lease", "create", "--ttl", "60s", "--json"]), 0, "");
        let made = serde_json::from_str::<serde_json::Value>(&made).unwrap();
        let id = made["lease"].as_str().unwrap();
        assert_eq!(made["ttl_ms"], 60_000);
        let with = |args: &[&str]| {
            args.iter().copied().chain(["--mode", mode]).map(str::to_owned).collect::<Vec<_>>()
        };
        let expect_with = |args: &[&str], code, text: &str| {
            let args = with(args);
            expect(one, &args.iter().map(String::as_str).collect::<Vec<_>>(), code, text)
        };
        expect_with(
            &["register", "leased", "--owner", "a", "--lease", id],
            0,
            "leased is owned by a",
        );
        expect_with(&["join", "group", "a", "--lease", id], 0, "a is in group");
        expect_with(&["lease", "keepalive", id], 0, "is valid");
        expect_with(&["lease", "list"], 0, id);
        let shown = expect_with(&["lease", "get", id], 0, "leased");
        assert!(shown.contains("group"), "{shown}");
        expect_with(&["lease", "revoke", id], 0, "ended");
        expect_with(&["lease", "keepalive", id], 1, "lease");
        expect_with(&["whereis", "leased"], 1, "not found");

        let file = nodes.dir.path().join("batch.json");
        let commands = concat!(
            r#"{"commands":[{"register":{"name":"b1","owner":"a"}},"#,
            r#"{"register":{"name":"b1","owner":"b"}},{"join":{"group":"g","member":"m"}}]}"#,
        );
        fs::write(&file, commands).unwrap();
        let file = file.display().to_string();
        let done = expect_with(&["batch", &file], 1, "b1 is owned by a");
        assert!(done.contains("m is in g"), "{done}");

        // A watch at another node prints the state and then the changes.
        let mut watch = Command::new(quorate_path());
        watch.args(["watch", "--name", "b1", "--initial", "--json", "--mode", mode]);
        watch.args(["--endpoints", &format!("http://127.0.0.1:{two}")]).stdout(Stdio::piped());
        let mut watch = watch.spawn().unwrap();
        let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
        let mut kinds = Vec::new();
        while !kinds.contains(&"synced".to_owned()) {
            let line =
                serde_json::from_str::<serde_json::Value>(&lines.next().unwrap().unwrap()).unwrap();
            kinds.push(line["event"].as_str().unwrap().to_owned());
        }
        expect_with(&["unregister", "b1"], 0, "ended");
        // On a busy machine the node may lose its leader for a moment, which is an event, too.
        assert!(lines.any(|line| line.unwrap().contains("\"ended\"")), "{kinds:?}");
        watch.kill().unwrap();
        watch.wait().unwrap();
        // In `ap` the first line may say that the node is unsure.
        expect_with(&["watch", "--initial", "--json", "--count", "2"], 0, "\"state\"");
    }
}

#[test]
fn a_watch_continues_at_another_node_and_misses_nothing() {
    let mut nodes = Nodes::start(3, &[]);
    let urls = (0..3)
        .map(|at| format!("http://127.0.0.1:{}", nodes.http_port(at)))
        .collect::<Vec<_>>()
        .join(",");
    let mut watch = Command::new(quorate_path());
    watch.args(["watch", "--name-prefix", "w", "--initial", "--json", "--endpoints", &urls]);
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = |kind: &str| loop {
        let line =
            serde_json::from_str::<serde_json::Value>(&lines.next().unwrap().unwrap()).unwrap();
        if line["event"] == kind {
            return line;
        }
        assert_ne!(line["event"], "resync");
    };
    next("synced");
    let two = nodes.http_port(1);
    for at in 0..6 {
        if at == 2 {
            // This node serves the watch.
            nodes.kill(0);
        }
        let name = format!("w{at}");
        let register = ["register", &name, "--owner", "a", "--timeout-ms", "20000"];
        expect(two, &register, 0, "is owned by a");
    }
    for at in 0..6 {
        let change = next("change");
        assert_eq!(change["data"]["changes"][0]["entry"]["name"], format!("w{at}"), "{change}");
    }
    let pid = rustix::process::Pid::from_child(&watch);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(watch.wait().unwrap().code(), Some(0));
}

#[test]
fn a_held_lease_ends_with_the_command_that_holds_it() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let mut hold = Command::new(quorate_path());
    hold.args([
        "lease",
        "hold",
        "--ttl",
        "60s",
        "--json",
        "--endpoints",
        &format!("http://127.0.0.1:{port}"),
    ]);
    let mut hold = hold.stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(hold.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let made = serde_json::from_str::<serde_json::Value>(&line).unwrap();
    let id = made["lease"].as_str().unwrap();
    expect(port, &["register", "x", "--owner", "a", "--lease", id], 0, "x is owned by a");
    let pid = rustix::process::Pid::from_child(&hold);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(hold.wait().unwrap().code(), Some(0));
    expect(port, &["whereis", "x"], 1, "not found");
}

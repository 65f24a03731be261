//! Runs the examples as programs against real nodes.
//!
//! Cargo builds the examples only if no `--test` is given, so select these tests with
//! `cargo test-system examples::`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use test_support::nodes::{Nodes, http, quorate_path, stderr};
use test_support::until;

const SOON: Duration = Duration::from_secs(30);

fn url(nodes: &Nodes, at: usize) -> String {
    format!("http://127.0.0.1:{}", nodes.http_port(at))
}

fn command(name: &str, endpoints: &str, args: &[&str]) -> Command {
    let program = Path::new(quorate_path()).with_file_name("examples").join(name);
    assert!(program.exists(), "the examples are not built: run `cargo test-system examples::`");
    let mut command = Command::new(program);
    command.args(args).env("QUORATE_ENDPOINTS", endpoints).stdin(Stdio::null());
    command
}

/// Runs an example until it exits successfully, and returns its output.
fn output(name: &str, endpoints: &str, args: &[&str]) -> String {
    let output = command(name, endpoints, args).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// A running example. It is killed when it is dropped.
struct Example {
    child: Child,
    lines: Receiver<String>,
}

impl Example {
    fn start(name: &str, endpoints: &str, args: &[&str]) -> Self {
        let mut child = command(name, endpoints, args).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    /// Skips the output up to a line that satisfies the condition.
    #[track_caller]
    fn wait_for(&self, is_wanted: impl Fn(&str) -> bool) {
        let deadline = Instant::now() + SOON;
        while !is_wanted(&self.lines.recv_timeout(deadline - Instant::now()).unwrap()) {}
    }

    /// Sends Ctrl-C, and waits until the example has exited successfully.
    fn interrupt(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        until("the example exits", || self.child.try_wait().unwrap().is_some());
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn only_one_of_two_workers_acts_despite_network_faults() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let urls = [0, 1, 2].map(|at| url(&nodes, at));
    let printed = output("singleton", "", &urls.each_ref().map(String::as_str));

    let holders = printed.lines().filter_map(|line| {
        let (worker, token) = line.split_once(" holds nightly-job, fencing token ")?;
        Some((worker, token.parse::<u64>().unwrap()))
    });
    let (mut workers, tokens): (Vec<_>, Vec<_>) = holders.unzip();
    workers.dedup();
    assert_eq!(workers, ["alice", "bob"], "{printed}");
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{printed}");

    // If the workers had ever acted together, the resource would have rejected more writes.
    assert!(printed.contains(": rejected\n"), "the late write was let through: {printed}");
    assert!(printed.ends_with(" accepted, 1 rejected\n"), "{printed}");
}

#[test]
fn joins_and_leaves_are_seen_at_another_node() {
    let nodes = Nodes::start(2, &[]);
    let alice = Example::start("presence", &url(&nodes, 0), &["alice"]);
    alice.wait_for(|line| line == "here: alice");

    let bob = Example::start("presence", &url(&nodes, 1), &["bob"]);
    bob.wait_for(|line| line == "here: alice, bob");
    alice.wait_for(|line| line == "here: alice, bob");

    bob.interrupt();
    alice.wait_for(|line| line == "here: alice");
}

#[test]
fn a_server_is_found_and_a_worker_leads() {
    let nodes = Nodes::start(1, &[]);
    let url = url(&nodes, 0);
    let _server = Example::start("discovery", &url, &["10.0.0.5:8080"]);
    until("the server is found", || output("discovery", &url, &[]) == "10.0.0.5:8080\n");

    let worker = Example::start("election", &url, &["worker-1"]);
    worker.wait_for(|line| line.starts_with("worker-1 is the leader"));
}

#[test]
fn a_lone_worker_owns_all_shards_and_releases_them_when_it_stops() {
    let nodes = Nodes::start(1, &[]);
    let worker = Example::start("pool", &url(&nodes, 0), &["worker-1"]);
    worker.wait_for(|line| line == "this is start number 1");
    worker.wait_for(|line| line.starts_with("shard "));

    let shards = || {
        let page = http(nodes.http_port(0), "GET", "/v1/cp/names", "").unwrap().json();
        page["names"].as_array().unwrap().iter().filter(|name| name["lease"].is_string()).count()
    };
    until("all shards are owned", || shards() == 12);
    worker.interrupt();
    assert_eq!(shards(), 0);
}

/// Returns a text without indentation and empty lines.
fn plain(text: &str) -> String {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_recipes_in_rust_are_parts_of_the_examples() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let paths = fs::read_dir(root.join("examples")).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.filter(|path| path.is_file());
    let examples = files.map(|file| plain(&fs::read_to_string(file).unwrap())).collect::<Vec<_>>();
    let page = fs::read_to_string(root.join("docs/guides/recipes.md")).unwrap();
    let parts = page
        .split("```rust\n")
        .skip(1)
        .map(|rest| plain(rest.split("```").next().unwrap()))
        .collect::<Vec<_>>();
    assert!(parts.len() >= 3);
    for part in parts {
        assert!(
            examples.iter().any(|example| example.contains(&part)),
            "no example has this:\n{part}"
        );
    }
}

#[test]
fn the_code_of_the_application_guide_is_part_of_tested_files() {
    let read = |path| plain(&fs::read_to_string(test_kit::root().join(path)).unwrap());
    let sources = [
        "examples/chat/web.py",
        "examples/chat/worker.py",
        "examples/chat/store.py",
        "examples/chat/conftest.py",
        "examples/chat/test_chat.py",
        "tests/acceptance/integrations/test_fencing.py",
        "clients/elixir/test/fixture_test.exs",
        "tests/system/server/client/handlers.rs",
    ]
    .map(read);
    for block in read("docs/guides/application.md").split("```").skip(1).step_by(2) {
        let (language, code) = block.split_once('\n').unwrap();
        let is_quoted = sources.iter().any(|source| source.contains(code.trim()));
        assert!(is_quoted || ["sh", "text"].contains(&language), "no file has this:\n{code}");
    }
}

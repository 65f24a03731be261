//! Commands that hold an entry notice when it is deleted, even though their lease is still alive.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::nodes::{Nodes, http, quorate_path};
use test_support::{temporary, until};

use super::bad_day::LogPipe;
use super::cli;

/// A command that runs until it loses its entry, or is killed with the test.
pub struct Holding {
    child: Child,
    dir: TempDir,
}

impl Holding {
    fn start(port: u16, mode: &str, args: &[&str]) -> Self {
        Self::start_at(&[port], mode, args)
    }

    pub fn start_at(ports: &[u16], mode: &str, args: &[&str]) -> Self {
        let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>();
        let dir = temporary();
        let output = File::create(dir.path().join("output")).unwrap();
        let mut command = Command::new(quorate_path());
        command.args(args).env("QUORATE_MODE", mode).env("QUORATE_ENDPOINTS", urls.join(","));
        // The tests inject their faults at the first server.
        command.env("QUORATE_ORDERED_ENDPOINTS", "true");
        command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        Self { child: command.spawn().unwrap(), dir }
    }

    pub fn printed(&self) -> String {
        fs::read_to_string(self.dir.path().join("output")).unwrap()
    }

    #[track_caller]
    pub fn prints(&self, text: &str) {
        until(&format!("it prints \"{text}\""), || self.printed().contains(text));
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    pub fn ends_with(&mut self, code: i32) {
        until("it has ended", || !self.is_running());
        assert_eq!(self.child.wait().unwrap().code(), Some(code));
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!(
                "a command has printed:\n{}",
                fs::read_to_string(self.dir.path().join("output")).unwrap_or_default()
            );
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn succeeds(port: u16, mode: &str, args: &[&str]) -> bool {
    cli::run(port, &[args, &["--mode", mode]].concat()).status.success()
}

#[test]
fn lock_and_register_stop_when_their_name_is_released_by_force() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let mut all = Vec::new();
    for mode in ["cp", "ap"] {
        for force in [&["unregister"][..], &["register", "--owner", "thief", "--takeover"]] {
            let [locked, registered] =
                ["lock", "register"].map(|command| format!("{command}-{}", force[0]));
            let lock = Holding::start(
                port,
                mode,
                &["lock", &locked, "--ttl", "4s", "--", "sleep", "1000"],
            );
            let register = Holding::start(
                port,
                mode,
                &["register", &registered, "--owner", "a", "--ttl", "4s"],
            );
            for name in [&locked, &registered] {
                until("the name is held", || succeeds(port, mode, &["whereis", name]));
                assert!(succeeds(port, mode, &[force, &[name]].concat()));
            }
            all.extend([(lock, 2), (register, 1)]);
        }
    }
    for (mut holding, code) in all {
        holding.prints("the name was taken over or unregistered");
        holding.ends_with(code);
    }
}

#[test]
fn join_and_run_join_again_when_their_member_has_vanished() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let mut all = Vec::new();
    for mode in ["cp", "ap"] {
        let join = Holding::start(port, mode, &["join", "web", "a:1", "--ttl", "4s"]);
        let run =
            ["run", "--group", "web", "--member", "b:1", "--ttl", "4s", "--", "sleep", "1000"];
        for (holding, member) in [(join, "a:1"), (Holding::start(port, mode, &run), "b:1")] {
            until("the member was there", || succeeds(port, mode, &["leave", "web", member]));
            all.push((holding, mode, member));
        }
    }
    for (holding, mode, member) in all {
        holding.prints(&format!("{member} has joined web again"));
        assert!(cli::stdout(&cli::run(port, &["members", "web", "--mode", mode])).contains(member));
    }
}

#[test]
fn a_keep_alive_with_a_fencing_token_fails_once_the_name_is_released() {
    let nodes = Nodes::start(1, &["--count-from-one"]);
    let succeeds = |args: &[&str]| succeeds(nodes.http_port(0), "cp", args);
    assert!(succeeds(&["lease", "create", "--id", "l"]));
    assert!(succeeds(&["register", "job", "--owner", "a", "--lease", "l"]));
    assert!(succeeds(&["lease", "keepalive", "l", "--token", "2"]));
    assert!(succeeds(&["unregister", "job"]));
    assert!(!succeeds(&["lease", "keepalive", "l", "--token", "2"]));
    assert!(succeeds(&["lease", "keepalive", "l"]));
}

#[test]
fn the_join_command_rejoins_with_a_new_lease() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let _join = Holding::start(port, "cp", &["join", "web", "a:1", "--ttl", "4s"]);
    let lease = || {
        let member = http(port, "GET", "/v1/cp/groups/web/members/a:1", "").unwrap();
        member.json()["lease"].as_str().map(str::to_owned)
    };
    until("it has joined", || lease().is_some());
    let first = lease().unwrap();
    assert!(succeeds(port, "cp", &["lease", "revoke", &first]));
    until("it has joined again", || lease().is_some_and(|lease| lease != first));
}

#[test]
fn register_exits_after_losing_its_name_even_if_its_output_is_blocked() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let full = LogPipe::stuck();
    let mut command = Command::new(quorate_path());
    command.args(["register", "job", "--owner", "a", "--ttl", "4s", "--mode", "cp"]);
    command.args(["--endpoints", &format!("http://127.0.0.1:{port}")]);
    let child = command.stdout(full.stdio()).stderr(full.stdio()).spawn().unwrap();
    let mut register = Holding { child, dir: temporary() };
    until("the name was held", || succeeds(port, "cp", &["unregister", "job"]));
    register.ends_with(1);
}

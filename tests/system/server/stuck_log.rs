//! A node or `quorate run` keeps working, and can exit, even if its output is not being read.

use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use test_support::nodes::{Nodes, free_port, http, quorate_path};
use test_support::until;

use super::bad_day::{Job, LogPipe};

fn unstarted(count: usize) -> Nodes {
    Nodes::unstarted("127.0.0.1", (0..count).map(|_| (free_port(), free_port())).collect(), &[])
}

fn is_written(nodes: &Nodes, at: usize, name: &str) -> bool {
    let response =
        http(nodes.http_port(at), "PUT", &format!("/v1/cp/names/{name}"), r#"{"owner":"o"}"#);
    response.is_ok_and(|response| response.status < 300)
}

#[test]
fn nodes_with_blocked_output_start_elect_a_leader_and_exit() {
    let mut nodes = unstarted(3);
    let full = LogPipe::stuck();
    (0..3).for_each(|at| nodes.restart_with_output(at, &|| full.stdio()));
    (0..3).for_each(|at| nodes.wait_ready(at));
    let status = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
    let leader = status["leader"].as_u64().unwrap() as usize - 1;
    kill_process(Pid::from_raw(nodes.pid(leader) as i32).unwrap(), Signal::STOP).unwrap();
    let follower = (leader + 1) % 3;
    until("the others write", || is_written(&nodes, follower, "x"));
    // A second node on the same ports must exit, although it cannot print its error.
    let mut second = Job::start(nodes.command(follower).stderr(full.stdio()));
    assert_eq!(second.ended().code(), Some(3));
    assert_eq!(nodes.end(follower).code(), Some(0));
}

#[test]
fn run_with_blocked_output_joins_leaves_and_exits() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let is_member =
        || http(port, "GET", "/v1/cp/groups/web/members/a:1", "").unwrap().status == 200;
    let full = LogPipe::stuck();
    let mut command = Command::new(quorate_path());
    command.args(["run", "--group", "web", "--member", "a:1", "--mode", "cp", "--ttl", "5m"]);
    command.args(["--drain", "0s", "--", "sleep", "1000"]);
    command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{port}"));
    let mut run = Job::start(command.stdout(full.stdio()).stderr(full.stdio()));
    until("it has joined", is_member);

    run.signal(Signal::TERM);
    run.ended();
    until("it has left", || !is_member());
}

#[test]
fn dropped_lines_are_counted_and_reported_when_the_log_is_read_again() {
    let mut nodes = unstarted(1);
    let full = LogPipe::stuck();
    nodes.environment =
        vec![("RUST_LOG", "trace".to_owned()), ("QUORATE_LOG_FORMAT", "json".to_owned())];
    nodes.restart_with_output(0, &|| full.stdio());
    nodes.wait_ready(0);
    // Each rejected handshake logs a line.
    until("lines are dropped", || {
        for _ in 0..200 {
            let _ = http(nodes.ports[0].1, "GET", "/", "");
        }
        let metrics = http(nodes.http_port(0), "GET", "/metrics", "").unwrap().body;
        let count =
            metrics.lines().find_map(|line| line.strip_prefix("quorate_log_lines_dropped_total "));
        count.unwrap().parse::<f64>().unwrap() > 0.0
    });
    assert!(is_written(&nodes, 0, "x"));
    full.unblock();
    until("the log says so", || full.text().contains(" log lines were dropped"));
}

#[test]
fn a_node_survives_sighup_while_waiting_and_without_files_to_reload() {
    let mut nodes = unstarted(2);
    let hang_up = |nodes: &Nodes| {
        kill_process(Pid::from_raw(nodes.pid(0) as i32).unwrap(), Signal::HUP).unwrap()
    };
    nodes.restart(0);
    until("it waits for its peer", || http(nodes.http_port(0), "GET", "/livez", "").is_ok());
    hang_up(&nodes);
    nodes.restart(1);
    nodes.wait_ready(0);
    hang_up(&nodes);
    until("it writes", || is_written(&nodes, 0, "x"));
    assert_eq!(nodes.end(0).code(), Some(0));
}

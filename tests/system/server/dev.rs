//! Tests `quorate dev` by killing, removing, adding and partitioning its nodes.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use quorate_api::Permissions;
use quorate_server::{Rights, create_credential};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use test_support::nodes::{Nodes, quorate_path, stderr};
use test_support::{raw, temporary, until};

use super::agent::support::{self as agent, Agent};
use super::cli::{expect, run};

/// A running `quorate dev`, and what it has printed.
pub struct Dev {
    child: Child,
    pub port: u16,
    said: Arc<Mutex<String>>,
}

impl Dev {
    pub fn start(dir: &tempfile::TempDir, port: u16, flags: &[&str]) -> Self {
        let mut child = Command::new(quorate_path())
            .args(["dev", "--http-port", &port.to_string(), "--data"])
            .arg(dir.path().join("data"))
            .args(flags)
            // The nodes must not use this variable.
            .env("QUORATE_CREDENTIALS", "/no/such/file")
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let said = Arc::<Mutex<String>>::default();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let kept = said.clone();
        std::thread::spawn(move || {
            lines.map_while(Result::ok).for_each(|line| *kept.lock().unwrap() += &(line + "\n"))
        });
        Self { child, port, said }
    }

    fn said(&self) -> String {
        self.said.lock().unwrap().clone()
    }

    /// Waits until `quorate dev` has printed this text.
    pub fn says(&self, what: &str) {
        until(what, || self.said().contains(what));
    }

    /// Returns a node's process id, which `quorate dev` prints once all nodes are serving.
    fn process(&self, node: u16) -> Pid {
        self.says("Ctrl-C stops the cluster");
        let said = self.said();
        let line =
            said.lines().find(|line| line.starts_with(&format!("server {node} serves"))).unwrap();
        Pid::from_raw(line.rsplit(' ').next().unwrap().parse().unwrap()).unwrap()
    }

    fn end(mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.child.wait().unwrap().code()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Clusters of other tests in this process may not have opened their ports yet.
static TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns the first port for a small cluster. The ports are outside the ephemeral range, because
/// they must stay free until the last node starts.
pub fn free_ports() -> u16 {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut firsts = std::iter::repeat_with(|| 10_000 + 200 * rand::random_range(0..100));
    firsts
        .find(|first| {
            is_free(first - 1)
                && (0..6).all(|at| is_free(first + at) && is_free(first + at + 100))
                && TAKEN.lock().unwrap().insert(*first)
        })
        .unwrap()
}

/// Returns whether the process is running. `ps` also lists zombies, which do not count.
fn runs(process: Pid) -> bool {
    let status = Command::new("ps")
        .args(["-o", "stat=", "-p", &process.as_raw_nonzero().to_string()])
        .output()
        .unwrap();
    !matches!(status.stdout.first(), None | Some(b'Z'))
}

#[test]
fn a_killed_node_is_restarted_and_all_nodes_exit_with_dev() {
    let dir = temporary();
    let port = free_ports();
    let dev = Dev::start(&dir, port, &["--nodes", "3"]);
    let nodes = [1, 2, 3].map(|node| dev.process(node));
    expect(port, &["register", "x", "--owner", "y"], 0, "x is owned by y");
    kill_process(nodes[1], Signal::KILL).unwrap();
    dev.says("server 2 has exited (signal: 9 (SIGKILL)) and is being restarted");
    until("server 2 serves again", || run(port + 1, &["whereis", "x"]).status.code() == Some(0));
    assert_eq!(dev.end(), Some(0));
    until("its nodes have ended", || !runs(nodes[0]) && !runs(nodes[2]));
    until("the new server 2 has ended", || {
        run(port + 1, &["whereis", "x"]).status.code() == Some(3)
    });
    // The nodes also exit if `quorate dev` is killed.
    let dev = Dev::start(&dir, port, &["--nodes", "3"]);
    let nodes = [1, 2, 3].map(|node| dev.process(node));
    drop(dev);
    until("its nodes have ended", || nodes.iter().all(|node| !runs(*node)));
}

#[test]
fn dev_takes_the_flag_that_its_servers_advise_and_says_that_ap_is_not_stored() {
    let dir = temporary();
    let host = "host.docker.internal";
    let dev =
        Dev::start(&dir, free_ports(), &["--nodes", "1", "--mode", "ap", "--allow-host", host]);
    dev.says("ap is not stored");

    let mut socket = TcpStream::connect(("127.0.0.1", dev.port)).unwrap();
    write!(socket, "GET /v1/names HTTP/1.1\r\nHost: {host}\r\n\r\n").unwrap();
    assert_eq!(BufReader::new(socket).lines().next().unwrap().unwrap(), "HTTP/1.1 200 OK");
}

#[test]
fn a_node_that_is_killed_by_command_while_it_waits_for_its_restart_stays_down() {
    let dir = temporary();
    let port = free_ports();
    let dev = Dev::start(&dir, port, &["--nodes", "3"]);
    kill_process(dev.process(2), Signal::KILL).unwrap();
    dev.says("server 2 has exited (signal: 9 (SIGKILL)) and is being restarted");

    let first = port.to_string();
    expect(port, &["kill", "2", "--http-port", &first], 0, "");
    sleep(Duration::from_millis(1_500));
    expect(port, &["pause", "2", "--http-port", &first], 3, "server 2 is down");

    expect(port, &["restart", "2", "--http-port", &first], 0, "");
    until("server 2 serves again", || run(port + 1, &["whereis", "x"]).status.code() == Some(1));
}

#[test]
fn dev_starts_without_a_removed_node_and_can_add_another() {
    let dir = temporary();
    let dev = Dev::start(&dir, free_ports(), &["--nodes", "3"]);
    dev.says("Ctrl-C stops the cluster");
    expect(dev.port, &["register", "x", "--owner", "y"], 0, "x is owned by y");
    expect(dev.port, &["cluster", "remove", "3"], 0, "server 3 is removed");
    dev.says("the others continue without server 3");
    let port = dev.port;
    assert_eq!(dev.end(), Some(0));

    let dev = Dev::start(&dir, port, &["--nodes", "3"]);
    dev.says("server 3 was removed from this cluster permanently");
    dev.says("to add a new server: quorate dev --nodes 4");
    dev.says("Ctrl-C stops the cluster");
    expect(port + 1, &["whereis", "x"], 0, "y");
    assert_eq!(dev.end(), Some(0));

    let dev = Dev::start(&dir, port, &["--nodes", "4"]);
    dev.process(4);
    until("node 4 votes", || {
        let said = run(port, &["cluster"]);
        String::from_utf8_lossy(&said.stdout)
            .lines()
            .any(|line| line.contains("voter") && line.starts_with('4'))
    });
    expect(port + 3, &["whereis", "x"], 0, "y");
    assert_eq!(dev.end(), Some(0));

    let dev = Dev::start(&dir, port, &["--nodes", "1"]);
    dev.says("keeps its 3 servers: for a smaller one, choose another --data directory");
    dev.says("Ctrl-C stops the cluster");
    assert_eq!(dev.end(), Some(0));
}

#[test]
fn a_local_cluster_is_partitioned_healed_killed_paused_and_restarted_by_command() {
    let dir = temporary();
    let port = free_ports();
    let dev = Dev::start(&dir, port, &["--nodes", "3"]);
    dev.says("Ctrl-C stops the cluster");
    let first = port.to_string();
    let local =
        |args: &[&str], code| expect(port, &[args, &["--http-port", &first]].concat(), code, "");
    let register = |node: u16, name: &str, mode: &str| {
        run(port + node - 1, &["register", name, "--owner", "me", "--mode", mode]).status.code()
    };
    assert_eq!(
        local(&["cut", "1"], 0),
        "cut server 1 from servers 2, 3; heal it with: quorate heal\n"
    );
    until("server 1 has no majority", || register(1, "x", "cp") == Some(3));
    assert_eq!((register(1, "leader", "ap"), register(2, "leader", "ap")), (Some(0), Some(0)));
    local(&["heal"], 0);
    until("server 1 has one again", || register(1, "x", "cp") == Some(0));

    // A killed node stays down, a paused node does not respond, and both can be brought back.
    local(&["kill", "2"], 0);
    sleep(Duration::from_millis(1_500));
    assert_eq!(run(port + 1, &["whereis", "x"]).status.code(), Some(3));
    expect(port, &["pause", "2", "--http-port", &first], 3, "server 2 is down; start it with");
    expect(port, &["resume", "all", "--http-port", &first], 3, "server 3 is running again");
    local(&["restart", "2"], 0);
    until("server 2 serves again", || run(port + 1, &["whereis", "x"]).status.code() == Some(0));
    local(&["pause", "2"], 0);
    assert_eq!(run(port + 1, &["whereis", "x", "--timeout-ms", "300"]).status.code(), Some(3));
    // The links of a paused node cannot be changed.
    expect(port, &["heal", "--http-port", &first], 3, "server 2 is paused; resume it first");
    local(&["resume", "2"], 0);
    until("node 2 goes on", || run(port + 1, &["whereis", "x"]).status.code() == Some(0));
    let process = dev.process(3);
    local(&["restart", "3"], 0);
    until("server 3 is another process", || !runs(process));
    until("server 3 serves again", || run(port + 2, &["whereis", "x"]).status.code() == Some(0));

    // Nodes can be named by their role, and several at once.
    assert!(local(&["pause", "leader"], 0).contains("is paused"));
    assert_eq!(local(&["resume", "all"], 0).lines().count(), 3);
    assert_eq!(
        local(&["resume", "1", "3"], 0),
        "server 1 is running again\nserver 3 is running again\n"
    );
    expect(port, &["kill", "first", "--http-port", &first], 64, "or `leader`, or `all`");
    // `QUORATE_DEV_PORT` also changes the default endpoints of client commands.
    for command in ["status", "names", "health"] {
        let mut asking = Command::new(quorate_path());
        asking.arg(command).env("QUORATE_DEV_PORT", &first).env_remove("QUORATE_ENDPOINTS");
        until(command, || asking.output().unwrap().status.success());
    }

    local(&["kill", "9"], 3);
    local(&["cut", "1,2,3"], 3);
    local(&["cut", "1", "1,2"], 3);
    local(&["cut", "one"], 64);
    // A web page must not control the cluster, unless a node has served it.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (origin, status) in
        [("http://evil.example", 403), (&*format!("http://localhost:{port}"), 200)]
    {
        let control = ([127, 0, 0, 1], port - 1).into();
        let headers = [("Origin", origin)];
        let response =
            runtime.block_on(raw::send(control, "POST", "/nodes/1/resume", &headers, b""));
        assert_eq!(response.status, status, "{origin}");
    }
    assert_eq!(dev.end(), Some(0));
    assert_eq!(local(&["heal"], 3), "");
}

/// A script may run `quorate cut` as soon as a node responds, or as soon as `dev` suggests it.
#[test]
fn the_control_port_is_open_before_any_node_is() {
    let dir = temporary();
    let dev = Dev::start(&dir, free_ports(), &["--nodes", "3"]);
    let is_open = |port: u16| TcpStream::connect(("127.0.0.1", port)).is_ok();
    until("node 1 listens", || is_open(dev.port));
    assert!(is_open(dev.port - 1));
    // The command waits for a slow startup, and reports that it is waiting.
    let starting = Pid::from_child(&dev.child);
    kill_process(starting, Signal::STOP).unwrap();
    let mut kill = Command::new(quorate_path());
    kill.args(["kill", "3", "--http-port", &dev.port.to_string()])
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut kill = kill.spawn().unwrap();
    let said = BufReader::new(kill.stderr.as_mut().unwrap()).lines().next();
    kill_process(starting, Signal::CONT).unwrap();
    assert!(kill.wait().unwrap().success(), "{said:?}");
}

#[test]
fn a_port_in_use_is_an_error_that_names_the_flag() {
    let dir = temporary();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let data = dir.path().join("data");
    let args = ["dev", "--http-port", &port.to_string(), "--data", data.to_str().unwrap()];
    let printed = expect(port, &args, 3, "choose another --http-port");
    assert_eq!(printed, "");
    assert!(!data.exists(), "the data directory was made although the cluster could not start");
}

fn without_endpoints(port: u16, args: &str) -> Command {
    let mut command = Command::new(quorate_path());
    command
        .args(args.split(' '))
        .env("QUORATE_DEV_PORT", port.to_string())
        .env_remove("QUORATE_ENDPOINTS");
    command
}

#[test]
fn commands_without_endpoints_work_while_the_first_server_is_down() {
    let dir = temporary();
    let dev = Dev::start(&dir, free_ports(), &["--nodes", "3"]);
    dev.says("Ctrl-C stops the cluster");
    let succeeds =
        |args: &str| without_endpoints(dev.port, args).output().unwrap().status.success();
    for fault in ["pause 1", "kill 1"] {
        assert!(succeeds(fault));
        for args in
            ["names", "register x --owner y", "lock job --no-wait -- true", "cluster", "usage"]
        {
            until(args, || succeeds(args));
        }
    }
    // Endpoints that the user has chosen are never extended.
    expect(dev.port, &["names", "--timeout-ms", "100"], 3, "check --endpoints");
}

#[test]
fn another_program_on_the_control_port_cannot_divert_access_tokens() {
    let dir = temporary();
    let rights =
        Rights::new("root".parse().unwrap(), Permissions { admin: true, ..Permissions::default() });
    let credential = create_credential(&rights);
    let file = dir.path().join("credentials");
    std::fs::write(&file, &credential.line).unwrap();
    let port = free_ports();
    let mut nodes = Nodes::unstarted(
        "127.0.0.1",
        vec![(port, port + 100)],
        &["--credentials", file.to_str().unwrap()],
    );
    nodes.restart(0);
    nodes.wait_ready(0);

    let control = TcpListener::bind(("127.0.0.1", port - 1)).unwrap();
    let body =
        json!([{"node": 1, "url": "http://127.0.0.1:1", "condition": "running"}]).to_string();
    std::thread::spawn(move || {
        for mut stream in control.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ =
                write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
    });
    let error = stderr(&without_endpoints(port, "names").output().unwrap());
    assert!(error.contains("--credential-file"), "{error}");

    nodes.kill(0);
    let is_diverted =
        |command: &mut Command| stderr(&command.output().unwrap()).contains("127.0.0.1:1:");
    let mut names = without_endpoints(port, "names --timeout-ms 100");
    until("the list is well-formed", || is_diverted(&mut names));
    assert!(!is_diverted(names.env("QUORATE_CREDENTIAL", &credential.token)));

    // An agent without its own access token still forwards the access tokens of its clients.
    let mut command = agent::command(&[], &["--timeout-ms", "300"]);
    let agent = Agent::spawn(
        command.env("QUORATE_DEV_PORT", port.to_string()).env_remove("QUORATE_ENDPOINTS"),
    );
    let error = agent.get("/v1/kv/a").body;
    assert!(
        error.contains(&format!("127.0.0.1:{port}")) && !error.contains("127.0.0.1:1:"),
        "{error}"
    );
}

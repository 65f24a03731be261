//! Real node processes for tests: started, killed and restarted, and gone when the test ends.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{LazyLock, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::{profile_directory, temporary, until};

const SOON: Duration = Duration::from_secs(20);

/// Returns the path of the program under test, which Cargo builds before it runs an integration
/// test of the package `quorate`.
pub fn quorate_path() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| profile_directory().join("quorate"));
    PATH.to_str().expect("the path of the target directory is UTF-8")
}

/// Returns a free port that no other test was given.
///
/// The port is left in the state TIME_WAIT, so that the kernel does not assign it to another socket
/// before the server has started. A server can listen on it, because servers set SO_REUSEADDR.
pub fn free_port() -> u16 {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let _client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        // The side that closes first enters TIME_WAIT.
        drop(listener.accept().unwrap());
        if GIVEN.lock().unwrap().insert(port) {
            return port;
        }
    }
}

/// Runs the program until it exits.
pub fn quorate(args: &[&str]) -> Output {
    Command::new(quorate_path()).args(args).stdin(Stdio::null()).output().unwrap()
}

/// Returns a command's standard error.
pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

impl HttpResponse {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.body))
    }

    /// Returns the value of a header, by its name in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Sends one request over a new connection. An error means that no response arrived.
pub fn http(port: u16, method: &str, path: &str, body: &str) -> std::io::Result<HttpResponse> {
    http_with(port, method, path, "", body)
}

/// Sends a request with further headers, each of which ends with CRLF.
pub fn http_with(
    port: u16,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> std::io::Result<HttpResponse> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    // Wait for the request's own timeout plus ten seconds.
    let given =
        path.split_once("timeout_ms=").and_then(|(_, rest)| rest.split('&').next()?.parse().ok());
    stream.set_read_timeout(Some(Duration::from_millis(10_000 + given.unwrap_or(0))))?;
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         {headers}Content-Length: {length}\r\n\r\n{body}"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let status = head
        .get(9..12)
        .and_then(|code| code.parse().ok())
        .ok_or(std::io::ErrorKind::InvalidData)?;
    Ok(HttpResponse { status, head: head.to_owned(), body: body.to_owned() })
}

/// A cluster of node processes on loopback.
pub struct Nodes {
    pub program: PathBuf,
    pub dir: tempfile::TempDir,
    pub ports: Vec<(u16, u16)>,
    children: Vec<Option<Child>>,
    pub extra: Vec<String>,
    /// The nodes' environment variables. `{id}` is replaced by a node's id.
    pub environment: Vec<(&'static str, String)>,
    /// The address on which nodes listen for clients.
    pub http_host: &'static str,
    /// The address on which nodes listen for peers.
    pub peer_host: &'static str,
    /// The host name by which nodes reach each other.
    host: &'static str,
    /// The number of nodes that bootstrap the cluster. Later nodes join through another node,
    /// possibly with extra flags.
    initial_members: usize,
    joiners: Vec<(usize, Vec<String>)>,
}

impl Nodes {
    /// Starts `count` nodes with these extra flags, and waits until all serve both modes.
    pub fn start(count: usize, extra: &[&str]) -> Self {
        Self::named("127.0.0.1", count, extra)
    }

    /// Like `start`, with nodes that know each other by a host name.
    pub fn named(host: &'static str, count: usize, extra: &[&str]) -> Self {
        let ports = (0..count).map(|_| (free_port(), free_port())).collect();
        let mut nodes = Self::unstarted(host, ports, extra);
        for at in 0..count {
            nodes.restart(at);
        }
        for at in 0..count {
            nodes.wait_ready(at);
        }
        nodes
    }

    /// Prepares nodes at these client and peer ports, without starting them.
    pub fn unstarted(host: &'static str, ports: Vec<(u16, u16)>, extra: &[&str]) -> Self {
        let count = ports.len();
        let extra = extra.iter().map(|flag| (*flag).to_owned()).collect();
        Self {
            program: quorate_path().into(),
            dir: temporary(),
            ports,
            children: (0..count).map(|_| None).collect(),
            extra,
            environment: Vec::new(),
            http_host: "127.0.0.1",
            peer_host: "127.0.0.1",
            host,
            initial_members: count,
            joiners: Vec::new(),
        }
    }

    pub fn http_port(&self, at: usize) -> u16 {
        self.ports[at].0
    }

    pub fn data(&self, at: usize) -> PathBuf {
        self.dir.path().join((at + 1).to_string())
    }

    /// Returns the `serve` command of one node.
    pub fn command(&self, at: usize) -> Command {
        let seeds = self.ports[..self.initial_members]
            .iter()
            .map(|(_, peer)| format!("{}:{peer}", self.host));
        let (http, peer) = self.ports[at];
        let mut command = Command::new(&self.program);
        command
            .args(["serve", "--exit-with-stdin", "--name", &format!("node-{}", at + 1)])
            .args([
                "--http",
                &format!("{}:{http}", self.http_host),
                "--peer",
                &format!("{}:{peer}", self.peer_host),
            ])
            .arg("--data")
            .arg(self.data(at))
            // A flag that differs between nodes has a placeholder for the id.
            .args(self.extra.iter().map(|flag| flag.replace("{id}", &(at + 1).to_string())))
            .envs(
                self.environment
                    .iter()
                    .map(|(name, value)| (name, value.replace("{id}", &(at + 1).to_string()))),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::null());
        if !self.extra.iter().any(|flag| flag == "--found-after-ms") {
            // This node cannot belong to an existing cluster, so it need not wait to bootstrap.
            command.args(["--found-after-ms", "0"]);
        }
        match at.checked_sub(self.initial_members).map(|at| &self.joiners[at]) {
            None if self.initial_members == 1 => {
                command.args(["--bootstrap-expect", "1", "--seeds"]).args(seeds)
            }
            None => command.args(["--seeds", &seeds.collect::<Vec<_>>().join(",")]),
            Some((via, flags)) => {
                command.args(["--seeds", &format!("127.0.0.1:{}", self.ports[*via].1)]).args(flags)
            }
        };
        command
    }

    /// Reserves ports for a node that may join later, and returns its index.
    pub fn reserve(&mut self) -> usize {
        self.ports.push((free_port(), free_port()));
        self.children.push(None);
        self.joiners.push((0, Vec::new()));
        self.ports.len() - 1
    }

    /// Starts a node that joins the cluster through another one.
    pub fn start_joiner(&mut self, at: usize, via: usize, flags: &[&str]) {
        self.joiners[at - self.initial_members] =
            (via, flags.iter().map(|flag| (*flag).to_owned()).collect());
        self.restart(at);
    }

    /// Starts one more node, which joins the cluster through another one. Returns its index.
    pub fn join(&mut self, via: usize, flags: &[&str]) -> usize {
        let at = self.reserve();
        self.start_joiner(at, via, flags);
        at
    }

    /// Stops a node gracefully, and waits until it has exited.
    pub fn end(&mut self, at: usize) -> ExitStatus {
        drop(self.children[at].as_mut().unwrap().stdin.take());
        self.wait_ended(at)
    }

    /// Waits until a node has exited.
    pub fn wait_ended(&mut self, at: usize) -> ExitStatus {
        let begun = Instant::now();
        loop {
            if let Some(status) = self.children[at].as_mut().unwrap().try_wait().unwrap() {
                self.children[at] = None;
                return status;
            }
            assert!(
                begun.elapsed() < SOON,
                "server {} does not end; its log:\n{}",
                at + 1,
                self.log(at)
            );
            sleep(Duration::from_millis(20));
        }
    }

    /// Starts a node on its existing directory.
    pub fn restart(&mut self, at: usize) {
        self.restart_by(at, |mut command| command.spawn());
    }

    /// Does the same as [`restart`](Self::restart), with another way to start the process.
    pub fn restart_by(&mut self, at: usize, spawn: impl FnOnce(Command) -> std::io::Result<Child>) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("node-{}.log", at + 1)));
        let mut command = self.command(at);
        command.stderr(log.unwrap());
        self.children[at] = Some(spawn(command).unwrap());
    }

    /// Starts a node whose standard output and standard error go elsewhere.
    pub fn restart_with_output(&mut self, at: usize, output: &dyn Fn() -> Stdio) {
        self.children[at] =
            Some(self.command(at).stdout(output()).stderr(output()).spawn().unwrap());
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self, at: usize) {
        if let Some(mut child) = self.children[at].take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Sends SIGKILL to all nodes at once.
    pub fn kill_all(&mut self) {
        for child in self.children.iter_mut().flatten() {
            child.kill().unwrap();
        }
        for at in 0..self.children.len() {
            self.kill(at);
        }
    }

    /// Returns whether a node's process has exited by itself.
    pub fn has_ended(&mut self, at: usize) -> bool {
        self.children[at].as_mut().is_none_or(|child| child.try_wait().unwrap().is_some())
    }

    pub fn pid(&self, at: usize) -> u32 {
        self.children[at].as_ref().unwrap().id()
    }

    /// Changes the membership through any node, following the redirect to the leader. An error
    /// means that no response arrived.
    pub fn change(
        &self,
        through: usize,
        method: &str,
        path: &str,
        body: &str,
    ) -> std::io::Result<HttpResponse> {
        let response = http(self.http_port(through), method, path, body)?;
        let problem = response.json();
        match problem["leader"].as_u64() {
            Some(leader) if problem["code"] == "not_leader" => {
                self.change(leader as usize - 1, method, path, body)
            }
            _ => Ok(response),
        }
    }

    /// Waits until a node serves both modes.
    pub fn wait_ready(&self, at: usize) {
        let begun = Instant::now();
        loop {
            let ready = |mode| {
                http(self.http_port(at), "GET", &format!("/readyz?mode={mode}"), "")
                    .is_ok_and(|response| response.status == 200)
            };
            if ready("cp") && ready("ap") {
                return;
            }
            assert!(
                begun.elapsed() < SOON,
                "server {} is not ready; its log:\n{}",
                at + 1,
                self.log(at)
            );
            sleep(Duration::from_millis(20));
        }
    }

    /// Waits until a node is sure in `ap`. In a fresh cluster that takes 10 s.
    pub fn wait_sure(&self, at: usize) {
        until(&format!("server {} is sure", at + 1), || {
            http(self.http_port(at), "GET", "/v1/cluster", "")
                .is_ok_and(|response| response.json()["ap"]["sure"] == true)
        });
    }

    pub fn wait_all_sure(&self) {
        (0..self.ports.len()).for_each(|at| self.wait_sure(at));
    }

    /// Isolates a node from all others. Needs `--enable-faults`.
    pub fn isolate(&self, at: usize) {
        self.partition_from(at, (0..self.ports.len()).filter(|peer| *peer != at));
    }

    /// Partitions a node from these peers.
    pub fn partition_from(&self, at: usize, peers: impl Iterator<Item = usize>) {
        let partition = json!({ "incoming": { "drop": true }, "outgoing": { "drop": true } });
        let others = peers.map(|peer| ((peer + 1).to_string(), partition.clone()));
        let faults = json!({ "peers": others.collect::<serde_json::Map<_, _>>() });
        assert_eq!(
            http(self.http_port(at), "PUT", "/v1/faults", &faults.to_string()).unwrap().status,
            200
        );
    }

    /// Clears the faults that were injected at a node.
    pub fn heal(&self, at: usize) {
        assert_eq!(
            http(self.http_port(at), "PUT", "/v1/faults", r#"{"peers":{}}"#).unwrap().status,
            200
        );
    }

    pub fn log(&self, at: usize) -> String {
        fs::read_to_string(self.dir.path().join(format!("node-{}.log", at + 1))).unwrap_or_default()
    }

    pub fn last_log_line(&self, at: usize) -> String {
        self.log(at).lines().last().unwrap_or_default().to_owned()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// Lists a directory tree, so that two listings show whether anything changed.
pub fn listing(dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let entry = entry.unwrap();
            let data = entry.metadata().unwrap();
            if data.is_dir() {
                dirs.push(entry.path());
            } else {
                found.push((entry.path(), data.len()));
            }
        }
    }
    found.sort();
    found
}

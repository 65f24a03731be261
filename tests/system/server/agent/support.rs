//! An agent's process, and clients of its two ports.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use quorate_api::Permissions;
use quorate_server::{Rights, create_credential};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::nodes::{HttpResponse, Nodes, http, quorate_path};
use test_support::{temporary, until};

/// The timeout for a response that a test expects.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
pub const MODES: [&str; 2] = ["cp", "ap"];

/// A running `quorate agent`, which ends with the test.
pub struct Agent {
    pub child: Child,
    pub dns: SocketAddr,
    pub consul: SocketAddr,
    dir: TempDir,
}

/// Returns the command for an agent of the servers at these ports.
pub fn command(ports: &[u16], flags: &[&str]) -> Command {
    let mut command = Command::new(quorate_path());
    command.arg("agent").args(flags).stdin(Stdio::null());
    command.env("QUORATE_DNS", "127.0.0.1:0").env("QUORATE_CONSUL", "127.0.0.1:0");
    if !ports.is_empty() {
        let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}"));
        command.args(["--endpoints", &urls.collect::<Vec<_>>().join(",")]);
    }
    command
}

/// Starts one node, and a `cp` agent whose copy is current.
pub fn node_and_agent(flags: &[&str]) -> (Nodes, Agent) {
    let nodes = Nodes::start(1, &[]);
    let agent = Agent::start(&[nodes.http_port(0)], flags);
    agent.wait_current(true);
    (nodes, agent)
}

impl Agent {
    pub fn start(ports: &[u16], flags: &[&str]) -> Self {
        Self::spawn(&mut command(ports, flags))
    }

    /// Starts an agent, and waits until it listens.
    pub fn spawn(command: &mut Command) -> Self {
        let dir = temporary();
        let log = dir.path().join("log");
        command.env("XDG_STATE_HOME", dir.path());
        let mut child =
            command.stdout(Stdio::piped()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let printed = serde_json::from_str::<Value>(&line);
        let printed =
            printed.unwrap_or_else(|_| panic!("{line}{}", fs::read_to_string(&log).unwrap()));
        // A port that is off gets an address at which nothing listens.
        let [dns, consul] = ["dns", "consul"]
            .map(|port| printed[port].as_str().unwrap_or("127.0.0.1:0").parse().unwrap());
        Self { child, dns, consul, dir }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Returns a metric, by its name and labels after `quorate_agent_`.
    pub fn metric(&self, name: &str) -> Option<u64> {
        let text = self.get("/metrics").body;
        let name = format!("quorate_agent_{name} ");
        text.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
    }

    #[track_caller]
    pub fn wait_current(&self, is_current: bool) {
        until(&format!("copy_current is {is_current}"), || {
            self.metric("copy_current") == Some(is_current.into())
        });
    }

    #[track_caller]
    pub fn wait_blocking(&self, count: u64) {
        until(&format!("{count} queries block"), || self.metric("blocking_queries") == Some(count));
    }
}

/// The Consul port.
impl Agent {
    /// Sends a request. `call` is its method and path, and each header must end with CRLF.
    pub fn send(&self, call: &str, headers: &str, body: &[u8]) -> PendingResponse {
        let mut socket = TcpStream::connect(self.consul).unwrap();
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        let head = format!(
            "{call} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        socket.write_all(&[head.as_bytes(), body].concat()).unwrap();
        PendingResponse(socket)
    }

    pub fn call(&self, call: &str, body: &str) -> HttpResponse {
        self.send(call, "", body.as_bytes()).response()
    }

    pub fn get(&self, path: &str) -> HttpResponse {
        self.call(&format!("GET {path}"), "")
    }

    /// Starts a blocking query at the current index of the path.
    pub fn block(&self, path: &str, wait: &str) -> PendingResponse {
        let separator = if path.contains('?') { '&' } else { '?' };
        self.send(
            &format!("GET {path}{separator}index={}&wait={wait}", index(&self.get(path))),
            "",
            b"",
        )
    }

    /// Sends a request whose response is `true` or `false`.
    #[track_caller]
    pub fn write(&self, call: &str, body: &str) -> bool {
        let response = self.call(call, body);
        assert_eq!(response.status, 200, "{call}: {}", response.body);
        response.json().as_bool().unwrap()
    }

    /// Sends a PUT below `/v1/agent/` that has to succeed.
    #[track_caller]
    pub fn put(&self, path: &str, body: &Value) {
        let response = self.call(&format!("PUT /v1/agent/{path}"), &body.to_string());
        assert_eq!((response.status, response.body.as_str()), (200, ""), "{path}");
    }

    /// Returns the status of a check that is registered with this agent.
    pub fn check_status(&self, id: &str) -> Value {
        self.get("/v1/agent/checks").json()[id]["Status"].take()
    }

    /// Returns the value of a key, unless the key is absent.
    #[track_caller]
    pub fn value(&self, key: &str) -> Option<String> {
        let response = self.get(&format!("/v1/kv/{key}?raw"));
        assert!([200, 404].contains(&response.status), "{key}: {response:?}");
        (response.status == 200).then_some(response.body)
    }

    /// Returns the [`member_ids`] of a service, or the error message of a 500.
    #[track_caller]
    pub fn members(&self, service: &str) -> Result<Vec<String>, String> {
        let response = self.get(&format!("/v1/health/service/{service}"));
        assert!([200, 500].contains(&response.status), "{service}: {response:?}");
        if response.status == 200 { Ok(member_ids(&response)) } else { Err(response.body) }
    }

    #[track_caller]
    pub fn wait_members(&self, service: &str, members: &[&str]) {
        until(&format!("{service} has {members:?}"), || {
            self.members(service).is_ok_and(|listed| listed == members)
        });
    }
}

/// The DNS port.
impl Agent {
    pub fn ask(&self, name: &str, kind: RecordType) -> Message {
        self.by_udp(&query(name, kind))
    }

    pub fn code(&self, name: &str, kind: RecordType) -> ResponseCode {
        self.ask(name, kind).metadata.response_code
    }

    /// Returns the sorted record data of a query that must succeed.
    #[track_caller]
    pub fn records(&self, name: &str, kind: RecordType) -> Vec<String> {
        let response = self.ask(name, kind);
        assert_eq!(response.metadata.response_code, ResponseCode::NoError, "{name} {kind}");
        data(&response.answers)
    }

    /// Returns a socket that sends to the agent.
    pub fn udp_socket(&self) -> UdpSocket {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(self.dns).unwrap();
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        socket
    }

    pub fn by_udp(&self, query: &Message) -> Message {
        let socket = self.udp_socket();
        let mut bytes = vec![0; 1 << 16];
        socket.send(&query.to_vec().unwrap()).unwrap();
        let len = socket.recv(&mut bytes).unwrap();
        assert!(len <= usize::from(query.max_payload()), "{len} bytes");
        response_to(query, &bytes[..len])
    }

    /// Sends all queries over one connection, and then reads their answers.
    pub fn by_tcp(&self, queries: &[Message]) -> Vec<Message> {
        let mut socket = TcpStream::connect(self.dns).unwrap();
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        for query in queries {
            socket.write_all(&framed(&query.to_vec().unwrap())).unwrap();
        }
        let read = |query| {
            let mut len = [0; 2];
            socket.read_exact(&mut len).unwrap();
            let mut bytes = vec![0; u16::from_be_bytes(len).into()];
            socket.read_exact(&mut bytes).unwrap();
            response_to(query, &bytes)
        };
        queries.iter().map(read).collect()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("the log of the agent at {}:\n{}", self.consul, self.log());
        }
    }
}

/// A request that has been sent. Dropping it hangs up.
pub struct PendingResponse(TcpStream);

impl PendingResponse {
    pub fn response(mut self) -> HttpResponse {
        let mut bytes = Vec::new();
        // If the agent has not read the whole body, it resets the connection after responding.
        let ended = self.0.read_to_end(&mut bytes);
        let text = String::from_utf8_lossy(&bytes);
        let (head, body) =
            text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {ended:?}"));
        HttpResponse {
            status: head[9..12].parse().unwrap(),
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }
}

#[track_caller]
pub fn index(response: &HttpResponse) -> u64 {
    response
        .header("X-Consul-Index")
        .unwrap_or_else(|| panic!("no index: {response:?}"))
        .parse()
        .unwrap()
}

/// Returns the instances in a response from `health/service` that have no critical check.
pub fn member_ids(response: &HttpResponse) -> Vec<String> {
    let is_critical = |check: &Value| check["Status"] == "critical";
    response
        .json()
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| !it["Checks"].as_array().unwrap().iter().any(is_critical))
        .map(|it| it["Service"]["ID"].as_str().unwrap().to_owned())
        .collect()
}

/// Asserts that a response is a one-line error that contains this text.
#[track_caller]
pub fn assert_error(response: &HttpResponse, status: u16, text: &str) {
    assert!(
        response.status == status && response.body.contains(text) && !response.body.contains('\n'),
        "{response:?}"
    );
}

pub fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(format!("{name}.")).unwrap(), kind));
    message
}

/// Adds the length prefix that a DNS message needs over TCP.
pub fn framed(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}

fn response_to(query: &Message, bytes: &[u8]) -> Message {
    let mut decoder = BinDecoder::new(bytes);
    let response = Message::read(&mut decoder).unwrap();
    assert!(decoder.is_empty(), "bytes follow the last record");
    assert_eq!(response.metadata.id, query.metadata.id);
    assert!(!response.metadata.recursion_available);
    response
}

/// Returns the data of records as `dig +short` prints it, sorted.
pub fn data(records: &[Record]) -> Vec<String> {
    let mut data = records.iter().map(|record| record.data.to_string()).collect::<Vec<_>>();
    data.sort();
    data
}

/// Sends a request directly to a server, and asserts success. The path is relative to `/v1/`.
#[track_caller]
pub fn at_server(port: u16, method: &str, path: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response = http(port, method, &format!("/v1/{path}"), &body).unwrap();
    assert_eq!(response.status / 100, 2, "{method} {path}: {}", response.body);
    response.json()
}

/// Applies commands at a server, in batches of this length.
#[track_caller]
pub fn apply_all(port: u16, mode: &str, batch_len: usize, commands: impl Iterator<Item = Value>) {
    for batch in commands.collect::<Vec<_>>().chunks(batch_len) {
        at_server(
            port,
            "POST",
            &format!("{mode}/batch?timeout_ms=30000"),
            &json!({ "commands": batch }),
        );
    }
}

/// Writes many keys with one value. All but the first go directly to the server, which is faster.
#[track_caller]
pub fn put_keys(
    agent: &Agent,
    port: u16,
    mode: &str,
    value_len: usize,
    keys: impl Iterator<Item = String>,
) {
    assert!(agent.write("PUT /v1/kv/template", &"x".repeat(value_len)));
    let entry = at_server(port, "GET", &format!("{mode}/names/template"), &Value::Null);
    let register = |name| {
        json!({
            "register": { "name": name, "owner": entry["owner"], "meta": entry["meta"] },
        })
    };
    apply_all(port, mode, 500_000 / (value_len + 500), keys.map(register));
}

/// Lets members join a group, all with these tags. Waits for a leader if there is none.
#[track_caller]
pub fn join(port: u16, mode: &str, group: &str, members: &[&str], tags: &[&str]) {
    let join =
        |member| json!({ "join": { "group": group, "member": member, "meta": { "tags": tags } } });
    let body = json!({ "commands": members.iter().map(join).collect::<Vec<_>>() }).to_string();
    until(&format!("{members:?} have joined {group}"), || {
        http(port, "POST", &format!("/v1/{mode}/batch"), &body)
            .is_ok_and(|response| response.status == 200)
    });
}

#[track_caller]
pub fn leave(port: u16, mode: &str, group: &str, member: &str) {
    at_server(port, "DELETE", &format!("{mode}/groups/{group}/members/{member}"), &Value::Null);
}

/// Returns the body that registers an instance of `web` at 10.0.0.1, with further fields.
pub fn web(id: &str, port: u16, mut fields: Value) -> Value {
    for (name, value) in [
        ("Name", json!("web")),
        ("ID", json!(id)),
        ("Address", json!("10.0.0.1")),
        ("Port", json!(port)),
    ] {
        fields.as_object_mut().unwrap().entry(name).or_insert(value);
    }
    fields
}

/// An access token, and its line for a server's credentials file.
pub struct Credential {
    pub token: String,
    pub line: String,
}

impl Credential {
    pub fn new(name: &str, read: &[&str], write: &[&str]) -> Self {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let rights = Rights::new(
            name.parse().unwrap(),
            Permissions { read: texts(read), write: texts(write), ..Permissions::default() },
        );
        Self::with(&rights)
    }

    pub fn admin() -> Self {
        let permissions = Permissions { admin: true, ..Permissions::default() };
        Self::with(&Rights::new("admin".parse().unwrap(), permissions))
    }

    /// Returns a credential that may write exactly these services.
    pub fn exact(name: &str, services: &[&str]) -> Self {
        let write_exact = services.iter().map(|service| service.parse().unwrap()).collect();
        Self::with(&Rights::new(
            name.parse().unwrap(),
            Permissions { write_exact, ..Permissions::default() },
        ))
    }

    fn with(rights: &Rights) -> Self {
        let created = create_credential(rights);
        Self { token: created.token.to_string(), line: created.line }
    }
}

/// A node that requires access tokens.
pub struct GuardedNode {
    pub nodes: Nodes,
    file: PathBuf,
    _dir: TempDir,
}

impl GuardedNode {
    pub fn start(lines: &[&str]) -> Self {
        let dir = temporary();
        let file = dir.path().join("credentials");
        fs::write(&file, lines.join("\n")).unwrap();
        Self { nodes: Nodes::start(1, &["--credentials", file.to_str().unwrap()]), file, _dir: dir }
    }

    pub fn rewrite(&self, lines: &[&str]) {
        let new = self.file.with_extension("new");
        fs::write(&new, lines.join("\n")).unwrap();
        fs::rename(new, &self.file).unwrap();
    }

    pub fn agent(&self, credential: &Credential, flags: &[&str]) -> Agent {
        Agent::spawn(
            command(&[self.nodes.http_port(0)], flags).env("QUORATE_CREDENTIAL", &credential.token),
        )
    }

    pub fn join(&self, credential: &Credential, mode: &str, group: &str, member: &str) {
        let mut command = Command::new(quorate_path());
        command.args(["join", group, member, "--mode", mode, "--timeout-ms", "30000"]);
        command.env("QUORATE_ENDPOINTS", format!("http://127.0.0.1:{}", self.nodes.http_port(0)));
        let output = command.env("QUORATE_CREDENTIAL", &credential.token).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

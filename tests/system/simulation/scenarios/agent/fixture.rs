//! An agent with simulated servers and a simulated clock, and the clients of its two ports.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use quorate_agent::{Config, Host};
use quorate_api::{Mode, NodeId};
use quorate_client::Client;
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::temporary;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::link::{Link, LinkedProcess};
use crate::credentials::{self, GREEDY, access_token};
use crate::machines::{Machine, Process, Simulation};
use crate::scenarios::nodes::{HttpResponse, Nodes, SOON, until};

/// The timeout of the agent's requests to its servers.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// The credential of the agent itself.
pub const OWN_CREDENTIAL: &str = GREEDY;

pub const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Starts servers, and waits until they are sure. Their own rules are not the subject here.
pub async fn servers(simulation: &Simulation, test: &Process, count: usize) -> Nodes {
    let nodes = Nodes::unstarted(simulation, test, count, |_| {});
    nodes.disable_rules();
    timeout(SOON, nodes.start_all()).await.unwrap().unwrap();
    nodes
}

/// Restarts the only server with credentials, of which one may use only these prefixes.
pub async fn restrict(nodes: &Nodes, credential: &str, prefixes: &[&str]) {
    let restricted = |line: &str| {
        let mut rights = serde_json::from_str::<Value>(line).unwrap();
        if rights["name"] == credential {
            rights["write"] = json!(prefixes);
        }
        rights.to_string()
    };
    let file = Vec::from_iter(credentials::file().lines().map(restricted)).join("\n");

    nodes.kill(1);
    nodes.start_with(1, |config| config.security.fixed_credentials = Some(file));
    nodes.wait_ready(1).await;
}

/// Sends a request that has to succeed to the first server. The path is relative to `/v1/`.
pub async fn at_server(nodes: &Nodes, method: &str, path: &str, body: Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response = nodes.retry_until_known(1, method, &format!("/v1/{path}"), &body).await;
    assert_eq!(response.status / 100, 2, "{method} {path}: {response:?}");
    response.json()
}

pub async fn join(nodes: &Nodes, mode: Mode, group: &str, member: &str) {
    at_server(nodes, "PUT", &format!("{mode}/groups/{group}/members/{member}"), json!({})).await;
}

/// Registers keys that begin with `big/`, and fill a little more than one page.
pub async fn register_two_pages(nodes: &Nodes) {
    for batch in 0..2 {
        let owner = format!("consul:{:032}", 0);
        let register =
            |at| json!({ "register": { "name": format!("big/{batch}/{at:030}"), "owner": owner } });
        let commands = Vec::from_iter((0..501).map(register));
        at_server(nodes, "POST", "cp/batch", json!({ "commands": commands })).await;
    }
}

/// The settings of an agent that has not started yet.
pub struct AgentPlan {
    pub mode: Mode,
    pub servers: Vec<NodeId>,
    pub config: Config,
    pub link: Arc<Link>,
    dir: TempDir,
}

impl AgentPlan {
    pub fn new(mode: Mode) -> Self {
        let dir = temporary();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = Config {
            dns: vec![any_port],
            consul: Some(any_port),
            advertise: Host::Ip([10, 0, 0, 1].into()).into(),
            registrations: Some(dir.path().join("registrations")),
            ..Config::default()
        };
        Self { mode, servers: vec![1], config, link: Arc::default(), dir }
    }

    /// Creates an empty directory for definitions, which the agent will read.
    pub fn add_config_dir(&mut self) -> PathBuf {
        let path = self.dir.path().join("definitions");
        std::fs::create_dir(&path).unwrap();
        self.config.config_dirs.push(path.clone());
        path
    }

    /// Starts the agent, and waits until its ports are open.
    pub async fn start(self, nodes: &Nodes) -> Agent {
        let Self { mode, servers, config, link, dir } = self;
        let builder = Client::builder()
            .endpoints(servers.iter().map(|id| nodes.url(*id)))
            .credential(access_token(OWN_CREDENTIAL))
            .mode(mode)
            .timeout(CALL_TIMEOUT);

        let machine = nodes.simulation.add_machine("agent");
        machine.allow_real_sockets();
        let (sender, opened) = oneshot::channel();
        let own_link = link.clone();
        machine.start(move |process| async move {
            let env = Arc::new(LinkedProcess { process, link: own_link });
            let client = builder.env(env).build().unwrap();
            let agent = quorate_agent::Agent::bind(client, config).await.unwrap();
            let reloader: Box<dyn Fn() + Send> = Box::new(agent.reloader());
            _ = sender.send((agent.dns_addresses()[0], agent.consul_address().unwrap(), reloader));
            agent.run().await;
            "the agent has ended".to_owned()
        });

        let (dns, consul, reloader) = opened.await.unwrap();
        Agent { machine, link, dns, consul, reloader, _dir: dir }
    }

    /// Starts the agent, and waits until its copy is complete.
    pub async fn ready(self, nodes: &Nodes) -> Agent {
        let agent = self.start(nodes).await;
        until("the agent is ready", async || agent.is_ready().await).await;
        agent
    }
}

/// A running agent.
pub struct Agent {
    pub machine: Machine,
    pub link: Arc<Link>,
    dns: SocketAddr,
    consul: SocketAddr,
    reloader: Box<dyn Fn() + Send>,
    _dir: TempDir,
}

impl Agent {
    /// Sends a request. `call` is its method and its path.
    pub fn send(&self, call: &str, body: &str) -> PendingResponse {
        let mut socket = TcpStream::connect(self.consul).unwrap();
        let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
        socket.write_all(format!("{call} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();
        socket.set_nonblocking(true).unwrap();
        PendingResponse { socket, bytes: Vec::new() }
    }

    pub async fn get(&self, path: &str) -> HttpResponse {
        self.send(&format!("GET {path}"), "").response().await
    }

    /// Sends a PUT that has to succeed, and returns the body of its response.
    pub async fn put(&self, path: &str, body: impl ToString) -> String {
        let response = self.send(&format!("PUT {path}"), &body.to_string()).response().await;
        assert_eq!(response.status, 200, "{path}: {response:?}");
        response.body
    }

    /// Returns the request that blocks at the current index of a path.
    pub async fn blocking_call(&self, path: &str) -> String {
        let response = self.get(path).await;
        let index = response.header("X-Consul-Index").unwrap_or_else(|| panic!("{response:?}"));
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("GET {path}{separator}index={index}")
    }

    pub async fn block(&self, path: &str) -> PendingResponse {
        self.send(&self.blocking_call(path).await, "")
    }

    pub async fn is_ready(&self) -> bool {
        self.get("/readyz").await.status == 200
    }

    /// Returns the ids of a service's instances, or the text of an error.
    pub async fn instances(&self, service: &str) -> Result<Vec<String>, String> {
        let response = self.get(&format!("/v1/health/service/{service}")).await;
        if response.status != 200 {
            return Err(response.body);
        }
        let id = |entry: &Value| entry["Service"]["ID"].as_str().unwrap().to_owned();
        let is_up = |entry: &&Value| {
            entry["Checks"].as_array().unwrap().iter().all(|check| check["Status"] != "critical")
        };
        Ok(response.json().as_array().unwrap().iter().filter(is_up).map(id).collect())
    }

    pub async fn wait_instances(&self, service: &str, ids: &[&str]) {
        let is_listed = async || self.instances(service).await.is_ok_and(|listed| listed == ids);
        until(&format!("{service} has {ids:?}"), is_listed).await;
    }

    /// Returns the code of a DNS response. The whole simulation stands still meanwhile, so this
    /// succeeds only because DNS has its own threads (protocol G5).
    pub fn dns_code(&self, name: &str, kind: RecordType) -> ResponseCode {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(format!("{name}.quorate.")).unwrap(), kind));
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(SOON)).unwrap();
        socket.send_to(&query.to_vec().unwrap(), self.dns).unwrap();

        let mut bytes = [0; 512];
        let len = socket.recv(&mut bytes).unwrap();
        Message::from_vec(&bytes[..len]).unwrap().metadata.response_code
    }

    /// Makes the agent read its definitions again, and gives it the time to apply them.
    pub async fn reload(&self) {
        (self.reloader)();
        sleep(seconds(1)).await;
    }
}

/// A request that has been sent. Dropping it hangs up.
pub struct PendingResponse {
    socket: TcpStream,
    bytes: Vec<u8>,
}

impl PendingResponse {
    pub fn has_arrived(&mut self) -> bool {
        match self.socket.read_to_end(&mut self.bytes) {
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => false,
            Err(error) => panic!("{error}"),
        }
    }

    pub async fn response(mut self) -> HttpResponse {
        let began = Instant::now();
        while !self.has_arrived() {
            assert!(began.elapsed() < SOON, "the agent has not responded");
            sleep(millis(5)).await;
        }

        let text = String::from_utf8_lossy(&self.bytes);
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        let status = head[9..12].parse().unwrap();
        HttpResponse { status, head: head.to_owned(), body: body.to_owned() }
    }
}

#[track_caller]
pub fn assert_fails(result: Result<Vec<String>, String>, reason: &str) {
    assert!(result.as_ref().is_err_and(|text| text.contains(reason)), "{result:?}");
}

/// Asserts that something has taken this long, give or take the delays of a few requests.
#[track_caller]
pub fn assert_about(time: Duration, expected: Duration) {
    assert!(time.abs_diff(expected) <= millis(600), "{time:?} instead of {expected:?}");
}

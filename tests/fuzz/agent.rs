//! The targets that need an agent and a server. Both run in this process, so that the fuzzer sees
//! their coverage and their panics. They need a network namespace of their own, because they use
//! the default ports, and because the agent probes any address in a health check.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::LazyLock;
use std::time::Duration;

use clap::Parser;
use hickory_proto::op::Message;
use quorate_agent::{Agent, Config, check_definitions};
use quorate_client::Client;
use quorate_server::{Env, RunningNode, ServeArgs};
use tempfile::TempDir;
use tokio::runtime::Runtime;

static MACHINE: LazyLock<Machine> = LazyLock::new(Machine::start);

struct Machine {
    runtime: Runtime,
    client: Client,
    dir: TempDir,
    _server: RunningNode,
}

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    serve: ServeArgs,
}

impl Machine {
    fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let data = format!("--data={}/data", dir.path().display());
        let flags = Flags::parse_from(["serve", "--http=127.0.0.1:7401", &data]).serve;
        let registrations = Some(dir.path().join("registrations"));
        let config = Config { registrations, memory: Config::MEMORY_MIN, ..Config::default() };

        let runtime = Runtime::new().unwrap();
        let (_server, client) = runtime.block_on(async {
            let server = RunningNode::start(flags.try_into().unwrap(), Env::system()).await;
            let client = Client::builder().endpoints(["http://127.0.0.1:7401"]).build().unwrap();
            for member in ["10.0.0.1:80", "[::1]:80", "web.service.quorate:80"] {
                client.join("web", member).send().await.unwrap();
            }
            tokio::spawn(Agent::bind(client.clone(), config).await.unwrap().run());
            (server.unwrap(), client)
        });
        Self { runtime, client, dir, _server }
    }
}

/// Sends a datagram. Every query must get a response that can be decoded.
pub fn dns(bytes: &[u8]) {
    LazyLock::force(&MACHINE);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(bytes, "127.0.0.1:8600").unwrap();
    let is_query = bytes.len() >= 12 && bytes[2] & 0x80 == 0;
    if is_query {
        let mut response = [0; 8_192];
        // libFuzzer's timer, which detects a missing response, interrupts the call now and then.
        let len = loop {
            match socket.recv(&mut response) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                received => break received.unwrap(),
            }
        };
        Message::from_vec(&response[..len]).unwrap();
    }
}

/// Sends a request of the form `METHOD PATH|HEADER|BODY`.
pub fn consul(bytes: &[u8]) {
    LazyLock::force(&MACHINE);
    let [target, header, body] = bytes.splitn(3, |byte| *byte == b'|').collect::<Vec<_>>()[..]
    else {
        return;
    };
    let framing = format!(" HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
    let mut socket = TcpStream::connect("127.0.0.1:8500").unwrap();
    // A blocking query would wait for minutes.
    socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let _ = socket.write_all(&[target, framing.as_bytes(), header, b"\r\n\r\n", body].concat());
    let _ = socket.read_to_end(&mut Vec::new());
}

/// Validates a file of `--config-dir`.
pub fn definitions(bytes: &[u8]) {
    let Machine { runtime, client, dir, .. } = &*MACHINE;
    fs::write(dir.path().join("services.json"), bytes).unwrap();
    let config = Config { config_dirs: vec![dir.path().to_owned()], ..Config::default() };
    runtime.block_on(check_definitions(client, &config));
}

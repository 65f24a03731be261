//! A client's network that records each request, and lets the test decide what happens to it.
//!
//! The client sees the servers 1, 2, … If the cluster has fewer nodes, its last node is behind all
//! further servers. Connecting takes no time, so the recorded times are the client's decisions.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::BoxFuture;
use quorate_api::{Mode, NodeId};
use quorate_client::internals::{ByteStream, ClientEnv};
use quorate_client::{BootInstant, Client};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream,
};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::HTTP_PORT;
use crate::credentials::{ADMIN, access_token};
use crate::machines::{Process, lock};
use crate::scenarios::nodes::Nodes;

/// The method under which a timeline lists `GET /livez`.
pub const PROBE: &str = "probe";
/// More than a round trip to a node, and less than the delay between two probes.
const TOLERANCE_MS: u64 = 24;
const BUFFER_LEN: usize = 64 << 10;
const UNAUTHORIZED: &str =
    r#"{"title":"","status":401,"code":"unauthorized","outcome":"not_applied","retryable":false}"#;
const NO_SUCH_ROUTE: &str =
    r#"{"title":"","status":404,"code":"no_such_route","outcome":"not_applied","retryable":false}"#;

/// The treatment of a request. A new rule also applies to the rest of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    Forward,
    /// The node gets the request immediately, but its response is this many milliseconds late.
    Delay(u64),
    /// The node gets the request this many milliseconds late.
    Hold(u64),
    /// The response is `no_such_route`, as from an older server.
    NoSuchRoute,
    /// The connection stays open and silent.
    Ignore,
    /// The connection is closed.
    Reset,
    /// The response is `unauthorized`. An open stream is closed.
    Reject,
}

#[derive(Clone, Debug)]
pub struct Request {
    pub at: Instant,
    pub server: NodeId,
    /// The number of connections that the client had opened before this one.
    pub connection: usize,
    pub method: String,
    /// The path with its parameters.
    pub path: String,
}

/// The milliseconds since the first request, the server, and the method of each request.
pub type Timeline<'a> = [(u64, NodeId, &'a str)];

type Rule = Box<dyn Fn(&Request) -> Handling + Send>;

#[derive(Clone)]
pub struct Interceptor {
    env: Arc<dyn ClientEnv>,
    nodes: Vec<IpAddr>,
    state: Arc<Mutex<State>>,
}

struct State {
    rule: Rule,
    requests: Vec<Request>,
    connections: usize,
}

impl Request {
    pub fn is(&self, method: &str, part_of_path: &str) -> bool {
        self.method == method && self.path.contains(part_of_path)
    }

    pub fn is_keep_alive(&self) -> bool {
        self.is("POST", "/keepalive")
    }
}

impl Interceptor {
    /// Returns an interceptor that forwards everything, and its client, whose timeout is 2 s.
    pub fn start(nodes: &Nodes, test: &Process, mode: Mode, servers: NodeId) -> (Self, Client) {
        let rule = Box::new(|_: &Request| Handling::Forward);
        let interceptor = Self {
            env: test.client_env(),
            nodes: nodes.nodes.values().map(|node| node.machine.ip()).collect(),
            state: Arc::new(Mutex::new(State { rule, requests: Vec::new(), connections: 0 })),
        };

        // The port identifies the server.
        let client = Client::builder()
            .endpoints((1..=servers).map(|server| format!("http://127.0.0.1:{server}")))
            .env(Arc::new(interceptor.clone()))
            .credential(access_token(ADMIN))
            .mode(mode)
            .timeout(Duration::from_secs(2));
        (interceptor, client.build().unwrap())
    }

    /// Replaces the rule, and forgets the requests so far.
    pub fn set_rule(&self, rule: impl Fn(&Request) -> Handling + Send + 'static) {
        let mut state = lock(&self.state);
        state.rule = Box::new(rule);
        state.requests.clear();
    }

    /// Sets a rule that forwards all requests but the matching ones.
    pub fn disturb(&self, handling: Handling, matches: impl Fn(&Request) -> bool + Send + 'static) {
        self.set_rule(move |request| if matches(request) { handling } else { Handling::Forward });
    }

    pub fn heal(&self) {
        self.set_rule(|_| Handling::Forward);
    }

    /// Returns the requests since the last call, or since the rule was set.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut lock(&self.state).requests)
    }

    pub fn connections(&self) -> usize {
        lock(&self.state).connections
    }

    /// Takes the requests, and checks the first ones. Returns the number of further requests.
    #[track_caller]
    pub fn assert_begins_with(&self, expected: &Timeline<'_>) -> usize {
        let requests = self.take_requests();
        let timeline = Vec::from_iter(requests.iter().map(|request| {
            let ms = (request.at - requests[0].at).as_millis() as u64;
            let method = if request.is("GET", "/livez") { PROBE } else { request.method.as_str() };
            (ms, request.server, method)
        }));

        let is_expected = timeline.len() >= expected.len()
            && timeline.iter().zip(expected).all(|(actual, (ms, server, method))| {
                actual.0.abs_diff(*ms) <= TOLERANCE_MS && (actual.1, actual.2) == (*server, *method)
            });
        assert!(is_expected, "expected {expected:?}, but the client sent {timeline:?}");
        timeline.len() - expected.len()
    }

    fn handling(&self, request: &Request) -> Handling {
        (lock(&self.state).rule)(request)
    }

    async fn serve(
        self,
        server: NodeId,
        connection: usize,
        stream: DuplexStream,
    ) -> io::Result<()> {
        let (reader, mut writer) = tokio::io::split(stream);
        let mut reader = BufReader::new(reader);
        loop {
            let text = read_request(&mut reader).await?;
            let mut words = text.split(' ').map(str::to_owned);
            let method = words.next().unwrap();
            let path = words.next().unwrap();
            let request = Request { at: Instant::now(), server, connection, method, path };
            lock(&self.state).requests.push(request.clone());

            match self.handling(&request) {
                Handling::Ignore => {}
                Handling::Reset => return Ok(()),
                Handling::Reject => respond(&mut writer, 401, UNAUTHORIZED).await?,
                Handling::NoSuchRoute => respond(&mut writer, 404, NO_SUCH_ROUTE).await?,
                // The response is over when the client closes the connection or uses it again.
                Handling::Forward | Handling::Delay(_) | Handling::Hold(_) => tokio::select! {
                    result = self.forward(&request, &text, &mut writer) => return result,
                    _ = reader.fill_buf() => {}
                },
            }
        }
    }

    /// Sends a request to its node, and passes the response on until the connection has to close.
    async fn forward(
        &self,
        request: &Request,
        text: &str,
        client: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        if let Handling::Hold(ms) = self.handling(request) {
            sleep(Duration::from_millis(ms)).await;
        }
        let ip = self.nodes[self.nodes.len().min(request.server as usize) - 1];
        let mut node = self.env.connect(SocketAddr::new(ip, HTTP_PORT)).await?;
        node.write_all(text.as_bytes()).await?;

        // The queue keeps the delays of a stream's pieces from adding up.
        let (sender, mut queue) = unbounded_channel();
        let receive = async move {
            loop {
                let mut piece = Vec::with_capacity(BUFFER_LEN);
                let Ok(1..) = node.read_buf(&mut piece).await else { return };
                let delay_ms = match self.handling(request) {
                    Handling::Forward | Handling::Hold(_) => 0,
                    Handling::Delay(ms) => ms,
                    Handling::Ignore => continue,
                    Handling::Reset | Handling::Reject | Handling::NoSuchRoute => return,
                };
                let _ = sender.send((Instant::now() + Duration::from_millis(delay_ms), piece));
            }
        };
        let deliver = async {
            while let Some((due, piece)) = queue.recv().await {
                sleep_until(due).await;
                client.write_all(&piece).await?;
            }
            Ok(())
        };
        tokio::join!(receive, deliver).1
    }
}

async fn respond(
    client: &mut (impl AsyncWrite + Unpin),
    status: u16,
    body: &str,
) -> io::Result<()> {
    let head = format!("HTTP/1.1 {status} \r\nContent-Length: {}", body.len());
    client.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await
}

/// Reads the head and the body of a request.
async fn read_request(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    let len = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; len.map_or(0, |len| len.parse().unwrap())];
    reader.read_exact(&mut body).await?;
    Ok(head + str::from_utf8(&body).unwrap())
}

impl ClientEnv for Interceptor {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Pin<Box<dyn ByteStream>>>> {
        let connection = self.connections();
        lock(&self.state).connections += 1;

        let (ours, theirs) = tokio::io::duplex(BUFFER_LEN);
        tokio::spawn(self.clone().serve(to.port().into(), connection, ours));
        Box::pin(async move { Ok(Box::pin(theirs) as Pin<Box<dyn ByteStream>>) })
    }

    fn now(&self) -> BootInstant {
        self.env.now()
    }

    fn random(&self) -> u64 {
        self.env.random()
    }
}

impl fmt::Debug for Interceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Interceptor")
    }
}

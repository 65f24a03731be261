//! A fixture for testing complete nodes through HTTP requests, clients and blockable proxies.

use std::net::SocketAddr;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::internals::ByteStream;
use quorate_client::{Client, ClientEvent};
use quorate_referee::BrokenLinks;
use quorate_server::Config;
use serde_json::Value;
use test_support::stream::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional, join};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, HTTP_PORT, POLL_PERIOD};
use crate::credentials::{ADMIN, access_token, authorization};
use crate::machines::{Machine, Process, Route, Simulation};

pub const SOON: Duration = Duration::from_secs(30);

pub type EventStream = Stream<Pin<Box<dyn ByteStream>>>;

/// A cluster, and the process from which the test sends requests to it.
pub struct Nodes {
    pub cluster: Arc<Cluster>,
    test: Process,
}

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.body))
    }
}

impl Deref for Nodes {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Nodes {
    /// Starts nodes, and waits until all serve both modes. They are not sure yet.
    pub async fn new(simulation: &Simulation, test: &Process, count: usize) -> Self {
        let nodes = Self::unstarted(simulation, test, count, |_| {});
        nodes.start_and_wait().await;
        nodes
    }

    /// Adds the machines of a cluster. `configure` is called before each start.
    pub fn unstarted(
        simulation: &Simulation,
        test: &Process,
        count: usize,
        configure: impl Fn(&mut Config) + Send + Sync + 'static,
    ) -> Self {
        let cluster = Arc::new(Cluster::new(simulation, test, count, configure));
        Self { cluster, test: test.clone() }
    }

    /// Starts nodes, and waits until all are sure.
    pub async fn sure(simulation: &Simulation, test: &Process, count: usize) -> Self {
        let nodes = Self::unstarted(simulation, test, count, |_| {});
        timeout(SOON, nodes.start_all()).await.unwrap().unwrap();
        nodes
    }

    /// Starts all nodes, and waits until they serve both modes.
    pub async fn start_and_wait(&self) {
        self.nodes.keys().for_each(|id| self.start(*id));
        for id in self.nodes.keys() {
            self.wait_ready(*id).await;
        }
    }

    /// Waits until a node serves both modes.
    pub async fn wait_ready(&self, id: NodeId) {
        timeout(SOON, self.nodes[&id].wait_until_ready(None)).await.unwrap().unwrap();
    }

    /// Waits until a node reports that it is not ready for `cp`, with a reason that contains
    /// `reason`.
    pub async fn wait_unready(&self, id: NodeId, reason: &str) {
        until(&format!("node {id} says {reason:?}"), async || {
            self.reports_unready(id, reason).await
        })
        .await;
    }

    pub async fn reports_unready(&self, id: NodeId, reason: &str) -> bool {
        let Some(response) =
            self.try_request(id, "GET", "/readyz?mode=cp&timeout_ms=300", "").await
        else {
            return false;
        };
        response.status == 503
            && response.json()["detail"].as_str().is_some_and(|detail| detail.contains(reason))
    }

    /// Returns the leader of the first `N` nodes, followed by the others in a ring.
    pub async fn roles<const N: usize>(&self) -> [NodeId; N] {
        let leader = self.leader_known_to(1).await;
        std::array::from_fn(|at| (leader - 1 + at as NodeId) % N as NodeId + 1)
    }

    /// Starts one more node, which joins through the others. Returns its id.
    pub fn join(&mut self) -> NodeId {
        Arc::get_mut(&mut self.cluster).expect("no task uses the cluster").grow(&self.test)
    }

    pub fn kill(&self, id: NodeId) {
        self.machine(id).kill();
    }

    pub fn machine(&self, id: NodeId) -> &Machine {
        &self.nodes[&id].machine
    }

    pub fn url(&self, id: NodeId) -> &str {
        self.nodes[&id].caller.url()
    }

    /// Partitions a node from the other nodes, but not from clients.
    pub fn isolate(&self, id: NodeId) {
        let partition = self
            .nodes
            .keys()
            .filter(|peer| **peer != id)
            .flat_map(|peer| [(id, *peer), (*peer, id)]);
        self.set_links(&BrokenLinks { partition: partition.collect(), ..BrokenLinks::default() });
    }

    /// Changes the routes between all nodes, but not those to clients.
    pub fn change_peer_routes(&self, change: impl Fn(&mut Route)) {
        for from in self.nodes.keys() {
            for to in self.nodes.keys().filter(|to| *to != from) {
                self.simulation.change_route(self.machine(*from), self.machine(*to), &change);
            }
        }
    }

    /// Gives every DNS name the addresses of these nodes, on all machines.
    pub fn set_dns(&self, ids: impl IntoIterator<Item = NodeId>) {
        let ips = ids.into_iter().map(|id| self.machine(id).ip()).collect::<Vec<_>>();
        self.nodes.values().for_each(|node| node.machine.set_dns(ips.clone()));
    }

    /// Kills a node and empties its disk.
    pub fn wipe(&self, id: NodeId) {
        self.kill(id);
        self.replace_disk(id, None);
    }

    pub fn heal(&self) {
        self.set_links(&BrokenLinks::default());
    }

    /// Sends one request over a new connection. Returns `None` if that is refused or closed early.
    pub async fn try_request(
        &self,
        id: NodeId,
        method: &str,
        path: &str,
        body: &str,
    ) -> Option<HttpResponse> {
        let line = format!("{method} {path}");
        send_request(&self.test, self.machine(id), &line, &authorization(ADMIN), body).await
    }

    pub async fn call(&self, id: NodeId, method: &str, path: &str, body: &str) -> HttpResponse {
        self.try_request(id, method, path, body)
            .await
            .unwrap_or_else(|| panic!("no response to {method} {path}"))
    }

    /// Retries a request until its outcome is known.
    pub async fn retry_until_known(
        &self,
        id: NodeId,
        method: &str,
        path: &str,
        body: &str,
    ) -> HttpResponse {
        let begun = Instant::now();
        loop {
            match self.try_request(id, method, path, body).await {
                Some(response) if !matches!(response.status, 503 | 504) => return response,
                response => assert!(begun.elapsed() < SOON, "{method} {path}: {response:?}"),
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Changes the membership through any node, following the redirect to the leader.
    pub async fn change(
        &self,
        mut through: NodeId,
        method: &str,
        path: &str,
        body: &str,
    ) -> Option<HttpResponse> {
        loop {
            let response = self.try_request(through, method, path, body).await?;
            match response.json()["leader"].as_u64() {
                Some(leader) if response.json()["code"] == "not_leader" => through = leader,
                _ => return Some(response),
            }
        }
    }

    /// Opens a stream of events, and reads its head.
    pub async fn open(&self, id: NodeId, path: &str, headers: &[(&str, &str)]) -> EventStream {
        let address = SocketAddr::new(self.machine(id).ip(), HTTP_PORT);
        Stream::open_over(
            self.test.client_env().connect(address).await.unwrap(),
            address,
            path,
            headers,
        )
        .await
    }

    pub async fn status(&self, id: NodeId) -> Value {
        self.call(id, "GET", "/v1/cluster", "").await.json()
    }

    /// Waits until a node knows a leader, and returns the leader.
    pub async fn leader_known_to(&self, id: NodeId) -> NodeId {
        let mut leader = None;
        until("there is a leader", async || {
            leader = self.status(id).await["leader"].as_u64();
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    pub fn client_of(&self, urls: &[&str], mode: Mode) -> Client {
        self.client_with_events(urls, mode).0
    }

    pub fn client_with_events(&self, urls: &[&str], mode: Mode) -> (Client, Events) {
        let (sender, receiver) = unbounded_channel();
        let builder = Client::builder().endpoints(urls.iter().copied()).env(self.test.client_env());
        let builder = builder
            .credential(access_token(ADMIN))
            .mode(mode)
            .timeout(Duration::from_secs(10))
            .on_event(move |event| _ = sender.send(event));
        (builder.build().unwrap(), Events(receiver))
    }

    /// Starts a proxy in front of a node.
    pub async fn proxy(&self, id: NodeId) -> Proxy {
        let machine = self.simulation.add_machine("proxy");
        let [own, node] =
            [&machine, self.machine(id)].map(|machine| SocketAddr::new(machine.ip(), HTTP_PORT));
        machine.start(move |process| async move {
            let port = process.env().network.bind(own).await.unwrap();
            loop {
                let caller = port.streams.lock().await.accept().await.unwrap();
                let connecting = process.client_env().connect(node);
                tokio::spawn(async move {
                    copy_bidirectional(
                        &mut join(caller.reader, caller.writer),
                        &mut connecting.await?,
                    )
                    .await
                });
            }
        });
        // The proxy listens after its first turn.
        sleep(POLL_PERIOD).await;
        Proxy { url: format!("http://{own}"), machine }
    }

    /// Starts a proxy that accepts connections, but forwards nothing until it is unblocked.
    pub async fn block_proxy(&self, id: NodeId) -> Proxy {
        let proxy = self.proxy(id).await;
        proxy.set_partitioned(true);
        proxy
    }
}

/// Sends a request, whose `line` has the method and the URL. Of a stream of events, the response
/// has only the beginning.
pub async fn send_request(
    test: &Process,
    server: &Machine,
    line: &str,
    headers: &str,
    body: &str,
) -> Option<HttpResponse> {
    let address = SocketAddr::new(server.ip(), HTTP_PORT);
    let mut stream = test.client_env().connect(address).await.ok()?;
    let common = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}", body.len());
    let request = format!("{line} HTTP/1.1\r\n{headers}{common}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.ok()?;

    let mut bytes = Vec::with_capacity(1_024);
    let reading = async {
        stream.read_buf(&mut bytes).await?;
        let is_endless = String::from_utf8_lossy(&bytes).contains("type: text/event-stream");
        if is_endless { Ok(0) } else { stream.read_to_end(&mut bytes).await }
    };
    timeout(Duration::from_secs(10), reading).await.expect("a response in time").ok()?;
    let response = String::from_utf8_lossy(&bytes);
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head[9..12].parse().unwrap();
    Some(HttpResponse { status, head: head.to_owned(), body: body.to_owned() })
}

/// A proxy between a client and a node. While blocked, it buffers all traffic for later delivery.
pub struct Proxy {
    pub url: String,
    machine: Machine,
}

impl Proxy {
    pub fn set_partitioned(&self, is_partitioned: bool) {
        self.machine.set_paused(is_partitioned);
    }
}

/// The events of a client.
pub struct Events(UnboundedReceiver<ClientEvent>);

impl Events {
    /// Waits for a matching event, and skips those before it.
    pub async fn wait_for(&mut self, is_wanted: impl Fn(&ClientEvent) -> bool) {
        let found = async { while !is_wanted(&self.0.recv().await.unwrap()) {} };
        timeout(SOON, found).await.expect("no such event came");
    }

    pub fn so_far(&mut self) -> Vec<ClientEvent> {
        std::iter::from_fn(|| self.0.try_recv().ok()).collect()
    }
}

pub fn is_restored(event: &ClientEvent) -> bool {
    matches!(event, ClientEvent::Restored(_))
}

/// Waits until the condition holds, and panics on timeout.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !condition().await {
        assert!(begun.elapsed() < SOON, "timed out waiting until {what}");
        sleep(POLL_PERIOD).await;
    }
}

/// Configures a cluster of three so that the first node that joins it stays a learner.
pub fn fourth_is_learner(config: &mut Config) {
    config.is_learner = config.name.as_deref() == Some("node-4");
}

//! A tenant that keeps exceeding the limits of a server, and then drops its connections. The rules
//! check that it gets only its share, and that nothing of it remains. Beside it, a modest tenant
//! must still be served.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_api::{Mode, NodeId};
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, HTTP_PORT};
use crate::credentials::{ADMIN, GREEDY, MODEST, authorization};
use crate::machines::{Machine, Process, Random};
use crate::scenario::pick;
use crate::scenarios::nodes::send_request;
use crate::settings::{ClientLimits, Settings};

/// The time in which a flood usually reaches its limit.
const FILLED_AFTER: Duration = Duration::from_millis(500);
/// The time in which large writes arrive. Their window is full for only a round trip or so.
const ARRIVED_AFTER: Duration = Duration::from_millis(50);
const META_LEN: usize = 16_000;
/// This many large writes exceed a tenant's window of 512 KiB (protocol M7).
const LARGE_WRITES: usize = 40;
/// The requests of a flood exceed its limit by this many.
const EXCESS: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Flood {
    Streams,
    /// Each connection stays open after one request.
    Connections,
    /// Each request waits for a revision that does not come.
    WaitingReads,
    /// Each request sends only half of its body.
    UnfinishedBodies,
    LargeWrites(Mode),
}

/// The servers that are flooded.
struct Target {
    cluster: Arc<Cluster>,
    servers: Vec<NodeId>,
    has_credentials: bool,
}

/// Floods the servers until it is dropped.
pub struct GreedyClient(Machine);

impl GreedyClient {
    /// Returns `None` unless the settings have tiny limits.
    pub fn start(
        cluster: &Arc<Cluster>,
        test: &Process,
        servers: &[NodeId],
        settings: &Settings,
    ) -> Option<Self> {
        let limits = settings.limits?;
        let mut floods = vec![Flood::Streams, Flood::Connections];
        floods.extend(Mode::ALL.map(Flood::LargeWrites));
        // Requests in progress cannot be evicted, and only a credential has a share of them.
        if settings.has_credentials {
            floods.extend([Flood::WaitingReads, Flood::UnfinishedBodies]);
        }

        let target = Target {
            cluster: cluster.clone(),
            servers: servers.to_vec(),
            has_credentials: settings.has_credentials,
        };
        let random = cluster.simulation.fork();
        let machine = cluster.simulation.add_machine("greedy");
        let test = test.clone();
        machine
            .start(move |process| keep_flooding([process, test], target, floods, limits, random));
        Some(Self(machine))
    }
}

impl Drop for GreedyClient {
    fn drop(&mut self) {
        self.0.kill();
    }
}

/// During each flood, the second process writes or opens a watch, for which it must get room.
async fn keep_flooding(
    [process, modest]: [Process; 2],
    target: Target,
    floods: Vec<Flood>,
    limits: ClientLimits,
    mut random: Random,
) -> String {
    loop {
        sleep(Duration::from_millis(random.random_range(1_000..12_000))).await;
        let server = pick(&mut random, &target.servers);
        let address = SocketAddr::new(target.cluster.nodes[&server].machine.ip(), HTTP_PORT);
        let flood = pick(&mut random, &floods);
        process.machine().note(&format!("FLOODS {address} with {flood:?}"));

        let requests = flood.requests(limits, &mut random);
        let sending = join_all(requests.iter().map(|request| send(&process, address, request)));
        let watching = async {
            sleep(FILLED_AFTER).await;
            let request = head(ADMIN, "GET /v1/ap/watch?name=none", 0);
            send(&modest, address, &request).await
        };
        let duration = Duration::from_millis(pick(&mut random, &[30, 1_000, 4_000]));
        let writing = async {
            // Without credentials, the second process is one tenant with all clients of the test.
            if let Flood::LargeWrites(mode) = flood
                && target.has_credentials
            {
                sleep(ARRIVED_AFTER).await;
                target.check_large_write(&modest, server, mode, random.random()).await;
            }
        };
        let _ = join(timeout(duration, join(sending, watching)), writing).await;
    }
}

impl Target {
    /// Checks that a large write of another tenant succeeds on healthy servers, unless the registry
    /// is full or starting. In `ap`, it does not even wait, whatever the faults (protocol M7).
    async fn check_large_write(&self, modest: &Process, server: NodeId, mode: Mode, padding: u32) {
        let Self { cluster, servers, .. } = self;
        let timeout_ms = if mode == Mode::Cp { 5_000 } else { 40 };
        let line = format!("PUT /v1/{mode}/groups/app-modest/members/m?timeout_ms={timeout_ms}");
        let body = format!(r#"{{"meta":{{"x":"{padding:0META_LEN$}"}}}}"#);
        let header = authorization(MODEST);

        let before = (cluster.truth(), cluster.leading_term());
        let sending = send_request(modest, &cluster.nodes[&server].machine, &line, &header, &body);
        let ending = timeout(Duration::from_secs(6), sending).await;
        let has_hung = ending.is_err();
        let response = ending.ok().flatten();
        let is_healthy = before.0.is_faultless(servers)
            && before.1.is_some()
            && before == (cluster.truth(), cluster.leading_term());

        let is_right = match response.as_ref().map(|response| response.status) {
            Some(200 | 201 | 507) => true,
            Some(429) if mode == Mode::Ap => false,
            // A restarted server fetches its state first, however healthy it is (protocol A13).
            Some(503) if response.as_ref().is_some_and(|it| it.json()["code"] == "starting") => {
                true
            }
            // A stopping server closes its port before its process ends.
            None if !has_hung && cluster.nodes[&server].is_stopping() => true,
            _ => !is_healthy,
        };
        assert!(
            is_right,
            "a large write fails beside another tenant's (protocol M7): {response:?}"
        );
    }
}

impl Flood {
    fn requests(self, limits: ClientLimits, random: &mut Random) -> Vec<String> {
        let mode = pick(random, &Mode::ALL);
        let (count, request) = match self {
            Self::Streams => {
                (limits.streams, head(GREEDY, &format!("GET /v1/{mode}/watch?name=none"), 0))
            }
            Self::Connections => (limits.connections, head(GREEDY, "GET /v1/ap/names/none", 0)),
            Self::WaitingReads => {
                (limits.requests, head(GREEDY, "GET /v1/cp/names/none?min_revision=1000000000", 0))
            }
            Self::UnfinishedBodies => {
                (limits.requests, head(GREEDY, &format!("PUT /v1/{mode}/names/none"), 2) + "{")
            }
            Self::LargeWrites(mode) => {
                let write = |_| {
                    let padding = random.random::<u32>();
                    let body = format!(r#"{{"owner":"o","meta":{{"x":"{padding:0META_LEN$}"}}}}"#);
                    head(GREEDY, &format!("PUT /v1/{mode}/names/app-greedy"), body.len()) + &body
                };
                return (0..LARGE_WRITES).map(write).collect();
            }
        };
        vec![request; count + EXCESS]
    }
}

fn head(credential: &str, line: &str, body_len: usize) -> String {
    let authorization = authorization(credential);
    format!(
        "{line} HTTP/1.1\r\nHost: localhost\r\n{authorization}Content-Length: {body_len}\r\n\r\n"
    )
}

/// Sends a request, and keeps its connection open for as long as the server does.
async fn send(process: &Process, address: SocketAddr, request: &str) -> std::io::Result<usize> {
    let mut stream = process.client_env().connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_end(&mut Vec::new()).await
}

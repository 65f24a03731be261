//! A tenant that keeps exceeding the limits of a server, and then drops its connections. The rules
//! check that it gets only its share, and that nothing of it remains.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_api::{Mode, NodeId};
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, HTTP_PORT};
use crate::credentials::{ADMIN, GREEDY, authorization};
use crate::machines::{Machine, Process, Random};
use crate::scenario::pick;
use crate::settings::{ClientLimits, Settings};

/// The time in which a flood usually reaches its limit.
const FILLED_AFTER: Duration = Duration::from_millis(500);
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

/// Floods the servers until it is dropped.
pub struct GreedyClient(Machine);

impl GreedyClient {
    /// Returns `None` unless the settings have tiny limits.
    pub fn start(
        cluster: &Cluster,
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

        let address = |id: &NodeId| SocketAddr::new(cluster.nodes[id].machine.ip(), HTTP_PORT);
        let addresses = servers.iter().map(address).collect();
        let random = cluster.simulation.fork();
        let machine = cluster.simulation.add_machine("greedy");
        let test = test.clone();
        machine.start(move |process| {
            keep_flooding([process, test], addresses, floods, limits, random)
        });
        Some(Self(machine))
    }
}

impl Drop for GreedyClient {
    fn drop(&mut self) {
        self.0.kill();
    }
}

/// During each flood, the second process opens a watch, for which it must get room.
async fn keep_flooding(
    [process, modest]: [Process; 2],
    addresses: Vec<SocketAddr>,
    floods: Vec<Flood>,
    limits: ClientLimits,
    mut random: Random,
) -> String {
    loop {
        sleep(Duration::from_millis(random.random_range(1_000..12_000))).await;
        let address = pick(&mut random, &addresses);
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
        let _ = timeout(duration, join(sending, watching)).await;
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

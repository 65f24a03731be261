//! Two workers, of which only one is active at a time, even during a network partition.
//!
//! The worker that holds the name `nightly-job` writes to a resource with its fencing token. Its
//! server is then partitioned from the others. The worker stops before its lease can expire, and
//! the other worker takes over. The resource rejects a late write from the first worker, because
//! its fencing token is older.
//!
//! ```sh
//! quorate dev &
//! cargo run --example singleton
//! ```

use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{Faults, Mode, PeerFaults, Token};
use quorate_client::{BootInstant, Call, CallOptions, Client, Election, ServerClient};
use tokio::time::{Instant, sleep};

const JOB: &str = "nightly-job";
/// How long a partitioned worker keeps the name. This is short for the example; 10 s or more is
/// usual.
const TTL: Duration = Duration::from_secs(2);
const STEP: Duration = Duration::from_millis(50);
/// How long each step may take.
const TIMEOUT: Duration = Duration::from_secs(30);

type Failure = Box<dyn Error + Send + Sync>;

/// A resource for one writer at a time. It remembers the newest fencing token, and rejects older
/// ones.
///
/// The workers only append and never read, so checking each write is enough. A worker that reads
/// has to record its fencing token first, as "Fencing in SQL" in docs/guides/application.md shows.
#[derive(Debug, Default)]
struct Resource {
    newest: Option<Token>,
    /// The worker of each write.
    written: Vec<String>,
    rejected: usize,
}

impl Resource {
    /// Writes to the resource. Returns false if the fencing token is stale.
    fn write(&mut self, token: Token, worker: &str) -> bool {
        if self.newest.is_some_and(|newest| token < newest) {
            self.rejected += 1;
            return false;
        }
        self.newest = Some(token);
        self.written.push(worker.to_owned());
        true
    }
}

/// Runs a worker that is active only while it holds the name.
async fn worker(
    client: Client,
    me: &'static str,
    resource: Arc<Mutex<Resource>>,
) -> Result<(), Failure> {
    let election = Election::new(&client, JOB, me)?.ttl(TTL);
    loop {
        let held = election.campaign().await?;
        let token = held.token();
        let begun = BootInstant::now();
        println!("{me} holds {JOB}, fencing token {token}");
        let mut acted = begun;
        // Check before each step. The result is correct even after the process or machine was
        // suspended.
        while held.is_held() {
            if !resource.lock().unwrap().write(token, me) {
                println!("{me}: the resource rejected fencing token {token}");
                break;
            }
            acted = BootInstant::now();
            tokio::select! {
                reason = held.lost() => println!("{me} stops: {reason}"),
                () = sleep(STEP) => {}
            }
        }
        println!("{me} acted for {:?}", acted.since(begun));
    }
}

/// Waits for a write by this worker, ignoring the first `after` writes. Returns the newest fencing
/// token.
async fn writes_by(resource: &Mutex<Resource>, me: &str, after: usize) -> Result<Token, Failure> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let newest = {
            let resource = resource.lock().unwrap();
            resource
                .written
                .iter()
                .skip(after)
                .any(|worker| worker == me)
                .then_some(resource.newest)
        };
        if let Some(newest) = newest {
            return newest.ok_or_else(|| "nobody has written".into());
        }
        if Instant::now() > until {
            return Err(format!("{me} did not take over within {TIMEOUT:?}").into());
        }
        sleep(STEP).await;
    }
}

/// Partitions a server from all its peers, or heals that partition.
async fn isolate(node: &ServerClient, partition: bool) -> Result<(), Failure> {
    let mut faults = Faults::default();
    let cluster = node.call(Call::cluster(), &CallOptions::with_timeout(TIMEOUT)).await?;
    for peer in cluster.nodes.iter().filter(|peer| partition && peer.id != cluster.node) {
        let mut links = PeerFaults::default();
        links.incoming.drop = true;
        links.outgoing.drop = true;
        faults.peers.insert(peer.id, links);
    }
    node.call(Call::set_faults(&faults), &CallOptions::with_timeout(TIMEOUT)).await?;
    Ok(())
}

/// Runs the example on three servers with faults enabled. One worker uses the first server, and the
/// other worker uses the other two.
async fn play(endpoints: &[String]) -> Result<(), Failure> {
    let resource = Arc::new(Mutex::new(Resource::default()));
    let client = |urls: &[String]| Client::builder().endpoints(urls).mode(Mode::Cp).build();
    let node = ServerClient::new(&endpoints[0])?;
    let alice = tokio::spawn(worker(client(&endpoints[..1])?, "alice", resource.clone()));
    let old = writes_by(&resource, "alice", 0).await?;
    let bob = tokio::spawn(worker(client(&endpoints[1..])?, "bob", resource.clone()));

    println!("-- alice's server is partitioned from the others");
    isolate(&node, true).await?;
    let before = resource.lock().unwrap().written.len();
    writes_by(&resource, "bob", before).await?;
    // A late write of the first worker arrives.
    let late = resource.lock().unwrap().write(old, "alice");
    println!(
        "-- a late write with fencing token {old}: {}",
        if late { "accepted!" } else { "rejected" }
    );

    println!("-- the partition is healed");
    isolate(&node, false).await?;
    // The second worker keeps the job.
    let before = resource.lock().unwrap().written.len();
    writes_by(&resource, "bob", before + 20).await?;
    alice.abort();
    bob.abort();

    let resource = resource.lock().unwrap();
    println!("{} writes accepted, {} rejected", resource.written.len(), resource.rejected);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let mut endpoints = std::env::args().skip(1).collect::<Vec<_>>();
    if endpoints.is_empty() {
        endpoints = [7401, 7402, 7403].map(|port| format!("http://127.0.0.1:{port}")).to_vec();
    }
    play(&endpoints).await
}

//! Generates closed-loop load, in which each client sends one request at a time, and measures the
//! resources that the nodes use.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::connection::{BATCH_LEN_MAX, Connection, Work};
use super::library;
use super::report::{Metric, Value};
use super::systems::{Cluster, Kind};

/// The time from the first request to the start of the measurement.
pub const WARM_UP: Duration = Duration::from_millis(500);
/// The number of connections that fill a cluster.
const FILLERS: usize = 16;

/// Clients, each of which sends one request at a time.
#[derive(Clone, Copy)]
pub struct Load {
    /// The requests that each client cycles through.
    pub works: &'static [Work],
    pub clients: usize,
    /// True if the clients are callers of one client library. Otherwise each has a connection.
    pub shares_library: bool,
    /// The number of prefilled names, which are the targets of lookups.
    pub names: u64,
    pub time: Duration,
}

/// The requests of one client that completed after the warm-up.
#[derive(Default)]
struct Requests {
    /// The latency of every request. Failed requests count, because the client also waited for
    /// them.
    took: Vec<Duration>,
    errors: Vec<anyhow::Error>,
}

/// Returns the name with this number. Consecutive numbers give names that sort far apart.
pub fn name(number: u64) -> String {
    format!("service-{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Registers the names with these numbers in batches.
pub async fn fill(cluster: &Cluster, numbers: Range<u64>) -> anyhow::Result<()> {
    // The bare HTTP server responds to a lookup of any name.
    if cluster.kind == Kind::Floor {
        return Ok(());
    }
    let mode = cluster.mode;
    let next = Arc::new(AtomicU64::new(numbers.start));
    let mut filling = JoinSet::new();
    for node in cluster.nodes.iter().cycle().take(FILLERS) {
        let kind = cluster.kind;
        let addr = node.addr;
        let next = next.clone();
        filling.spawn(async move {
            let mut connection = Connection::open(kind, addr).await?;
            loop {
                let first = next.fetch_add(BATCH_LEN_MAX, Ordering::Relaxed);
                let batch = first..numbers.end.min(first + BATCH_LEN_MAX);
                if batch.is_empty() {
                    return anyhow::Ok(());
                }
                connection.register_all(mode, &batch.map(name).collect::<Vec<_>>()).await?;
            }
        });
    }
    filling.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;

    cluster.wait_for_snapshots().await?;
    if cluster.kind == Kind::Etcd {
        // Large transactions grow a buffer that some versions of etcd then copy for every request.
        cluster.restart_all().await?;
    }
    Ok(())
}

/// Returns the connections between which each client rotates. One that has to be opened again after
/// a failure comes with its address.
async fn connect(
    cluster: &Cluster,
    load: Load,
) -> anyhow::Result<Vec<Vec<(Option<SocketAddr>, Connection)>>> {
    if load.shares_library {
        let callers = library::connect(cluster, load.clients).await?.into_iter();
        return Ok(callers.map(|own| own.into_iter().map(|it| (None, it)).collect()).collect());
    }

    // With fewer clients than nodes, clients rotate between nodes, because the leader is random.
    let nodes_each = cluster.nodes.len().div_ceil(load.clients);
    let mut connections = Vec::new();
    for at in 0..load.clients {
        let mut own = Vec::new();
        for node in cluster.nodes.iter().cycle().skip(at).take(nodes_each) {
            own.push((Some(node.addr), Connection::open(cluster.kind, node.addr).await?));
        }
        connections.push(own);
    }
    Ok(connections)
}

/// Runs the load and returns the measurements.
pub async fn run(cluster: &Cluster, load: Load) -> anyhow::Result<Vec<Value>> {
    let connections = connect(cluster, load).await?;
    let begin = Instant::now() + WARM_UP;
    let kind = cluster.kind;
    let mode = cluster.mode;
    let mut clients = JoinSet::new();
    for (at, mut own) in connections.into_iter().enumerate() {
        let fresh = cluster.fresh.clone();
        clients.spawn(async move {
            let mut requests = Requests::default();
            let mut newest = 0;
            for count in 0.. {
                let sent = Instant::now();
                if sent >= begin + load.time {
                    break;
                }
                let work = load.works[count % load.works.len()];
                if matches!(work, Work::Register | Work::RegisterUnreserved) {
                    newest = fresh.fetch_add(1, Ordering::Relaxed);
                }
                let number = match work {
                    Work::Register | Work::RegisterUnreserved | Work::Unregister => newest,
                    Work::Lookup | Work::List => (at + count * load.clients) as u64 % load.names,
                };
                let name = name(number);
                let turn = count % own.len();
                let (addr, connection) = &mut own[turn];
                let result = connection.send(mode, work, &name).await;
                let took = sent.elapsed();
                if result.is_err()
                    && let Some(addr) = addr
                {
                    *connection = Connection::open(kind, *addr).await?;
                }
                if sent + took >= begin {
                    requests.took.push(took);
                    requests.errors.extend(result.err());
                }
            }
            anyhow::Ok(requests)
        });
    }
    sleep_until(begin.into()).await;
    let cpu = cluster.cpu()?;
    let written = cluster.sum_counter("io", "write_bytes")?;
    let requests = clients.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let time = begin.elapsed();
    let cpu = cluster.cpu()? - cpu;
    let memory = cluster.memory()?;
    let adds_names = load.works.contains(&Work::Register);
    if adds_names {
        // The bytes of a postponed snapshot count for the writes that caused it.
        cluster.wait_for_snapshots().await?;
    }
    let written = cluster.sum_counter("io", "write_bytes")? - written;

    let mut took = requests.iter().flat_map(|requests| &requests.took).collect::<Vec<_>>();
    took.sort_unstable();
    let errors = requests.iter().flat_map(|requests| &requests.errors).collect::<Vec<_>>();
    if let Some(first) = errors.first() {
        eprintln!("{} of {} requests failed, the first with: {first:#}", errors.len(), took.len());
    }
    ensure!(took.len() > errors.len(), "no request succeeded");
    let count = (took.len() - errors.len()) as f64;
    let within = |share: f64| took[(took.len() as f64 * share) as usize].as_secs_f64() * 1e3;
    let mut values = vec![
        (Metric::Throughput, count / time.as_secs_f64()),
        (Metric::Median, within(0.5)),
        (Metric::P99, within(0.99)),
        (Metric::P999, within(0.999)),
        (Metric::Cpu, cpu.as_secs_f64() * 1e6 / count),
        (Metric::Disk, written as f64 / 1e3 / count),
        (Metric::Failures, errors.len() as f64),
    ];
    // Otherwise a faster system would hold more names.
    if !adds_names || load.works.contains(&Work::Unregister) {
        values.push((Metric::Memory, memory));
    }
    Ok(values)
}

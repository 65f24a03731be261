//! What watchers cost a writer: one writer alone, then beside a thousand watchers of its changes.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use quorate_api::Mode;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, Work};
use super::events::{DIGITS, EventStream, PREFIX};
use super::load::WARM_UP;
use super::report::{EVENT_DELAY, PER_SECOND, PROCESSOR_TIME, Report, Setting, Value, short};
use super::systems::Cluster;

pub const WATCHERS: u64 = 1_000;
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// An event that has not arrived this long after the last write counts as lost.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// The writes of one measurement. A write's number is in its name.
struct Writes {
    /// When each write began, by number.
    starts: Vec<Instant>,
    /// The number of writes during the warm-up. Their events must arrive, but are not timed.
    warm_up_len: usize,
    per_second: f64,
    cpu: Duration,
}

/// When each event reached one watcher, by the number of its write.
type Arrivals = Vec<Option<Instant>>;

/// Measures the writer without and with watchers. A lost event becomes an error in the report.
pub async fn measure(
    report: &mut Report,
    at: usize,
    cluster: &Cluster,
    mode: Mode,
    what: &'static str,
    time: Duration,
) -> anyhow::Result<()> {
    // Another prefix: in `ap`, these names may still be spreading when the watches open.
    let alone = write(cluster, mode, "private-", time).await?;
    report.add(at, setting(what, 0), &alone.values());
    match write_beside_watchers(cluster, mode, time).await {
        Ok(values) => report.add(at, setting(what, WATCHERS), &values),
        Err(why) => report.add_error(at, setting(what, WATCHERS), &why),
    }
    Ok(())
}

pub fn setting(what: &'static str, watchers: u64) -> Setting {
    Setting { what, axis: "watchers of its changes", count: watchers }
}

impl Writes {
    fn values(&self) -> Vec<Value> {
        let count = (self.starts.len() - self.warm_up_len) as f64;
        vec![(PER_SECOND, self.per_second), (PROCESSOR_TIME, self.cpu.as_secs_f64() * 1e6 / count)]
    }
}

/// Registers one name after the other. The writer rotates between nodes, because the leader is
/// random.
async fn write(cluster: &Cluster, mode: Mode, prefix: &str, time: Duration) -> anyhow::Result<Writes> {
    let mut connections = Vec::new();
    for node in &cluster.nodes {
        connections.push(Connection::open(cluster.kind, node.addr).await?);
    }
    let mut starts = Vec::new();
    let mut write_for = async |time| {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let number = starts.len();
            let name = format!("{prefix}{number:0DIGITS$}");
            starts.push(Instant::now());
            connections[number % cluster.nodes.len()].call(mode, Work::Register, &name).await?;
        }
        anyhow::Ok(starts.len())
    };
    let warm_up_len = write_for(WARM_UP).await?;
    let (used, begin) = (cluster.used()?, Instant::now());
    let count = write_for(time).await? - warm_up_len;
    let per_second = count as f64 / begin.elapsed().as_secs_f64();
    Ok(Writes { starts, warm_up_len, per_second, cpu: cluster.used()?.since(used).cpu })
}

async fn write_beside_watchers(cluster: &Cluster, mode: Mode, time: Duration) -> anyhow::Result<Vec<Value>> {
    let (kind, nodes) = (cluster.kind, cluster.nodes.iter().map(|node| node.addr).collect::<Vec<_>>());
    let (opened, all_open) = oneshot::channel();
    let (written, all_written) = oneshot::channel();
    let watch = async move {
        let mut streams = Vec::new();
        for node in nodes.into_iter().cycle().take(WATCHERS as usize) {
            let stream = timeout(OPEN_TIMEOUT, EventStream::open(kind, mode, node)).await;
            streams.push(stream.context("a watch did not open")??);
        }
        let _ = opened.send(());
        receive(streams, all_written).await
    };
    // On a thread of their own, or the writer's answer would queue behind a thousand events.
    let watching = spawn_blocking(|| Builder::new_current_thread().enable_all().build()?.block_on(watch));
    if all_open.await.is_err() {
        return watching.await?.map(|_| Vec::new());
    }
    let writes = write(cluster, mode, PREFIX, time).await?;
    let _ = written.send(writes.starts.len());
    let arrivals = watching.await?.with_context(|| format!("at {} writes per second", short(writes.per_second)))?;

    let timed = arrivals.iter().flat_map(|own| own.iter().flatten().zip(&writes.starts).skip(writes.warm_up_len));
    let mut delays = timed.map(|(arrival, start)| *arrival - *start).collect::<Vec<_>>();
    let rank = delays.len() * 99 / 100;
    let delay = delays.select_nth_unstable(rank).1.as_secs_f64() * 1e3;
    Ok([writes.values(), vec![(EVENT_DELAY, delay)]].concat())
}

/// Reads all streams until each has an event for every write. Fails if an event is missing.
async fn receive(streams: Vec<EventStream>, written: oneshot::Receiver<usize>) -> anyhow::Result<Vec<Arrivals>> {
    let watchers = streams.iter().map(|_| Arc::default()).collect::<Vec<Arc<Mutex<Arrivals>>>>();
    let mut reading = JoinSet::new();
    for (stream, arrivals) in streams.into_iter().zip(&watchers) {
        reading.spawn(record(stream, arrivals.clone()));
    }
    let writes = written.await?;
    let deadline = Instant::now() + EVENT_TIMEOUT;
    let lock = |watcher: usize| watchers[watcher].lock().expect("no watcher panics");
    let missing = |watcher| writes - lock(watcher).iter().take(writes).flatten().count();
    // Watcher by watcher: to count all events at every poll would delay the last ones.
    for watcher in 0..watchers.len() {
        while missing(watcher) > 0 {
            if let Some(ended) = reading.try_join_next() {
                ended?.context("a watcher was cut off")?;
            }
            ensure!(
                Instant::now() < deadline,
                "{} of {} events did not arrive",
                (0..watchers.len()).map(missing).sum::<usize>(),
                writes * watchers.len()
            );
            sleep(POLL_PERIOD).await;
        }
    }
    Ok((0..watchers.len()).map(|watcher| std::mem::take(&mut *lock(watcher))).collect())
}

/// Records when each event arrives, until the stream fails. In `ap`, the events of different nodes
/// arrive in any order.
async fn record(mut stream: EventStream, arrivals: Arc<Mutex<Arrivals>>) -> anyhow::Result<()> {
    let mut numbers = Vec::new();
    loop {
        stream.receive(&mut numbers).await?;
        let now = Instant::now();
        let mut arrivals = arrivals.lock().expect("no watcher panics");
        for number in numbers.drain(..) {
            if arrivals.len() <= number {
                arrivals.resize(number + 1, None);
            }
            arrivals[number].get_or_insert(now);
        }
    }
}

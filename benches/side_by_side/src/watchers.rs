//! Measures how late a thousand watchers learn of changes, at the same rate in every system.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{interval, sleep, timeout};

use super::connection::{Connection, Work};
use super::events::{DIGITS, EventStream, PREFIX, Update};
use super::load::WARM_UP;
use super::report::{Metric, Value, short};
use super::systems::{Cluster, Kind};

pub const WATCHERS: u64 = 1_000;
/// Every system has to sustain this rate. It costs etcd about half of a core.
pub const WRITES_PER_SECOND: u32 = 20;
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// An event that has not arrived this long after the last write counts as lost.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// The writes of one measurement. A write's number is in its name.
struct Writes {
    /// When each write was due, by number.
    starts: Vec<Instant>,
    /// The number of writes during the warm-up. Their events must arrive, but are not timed.
    warm_up_len: usize,
    per_second: f64,
    cpu: Duration,
}

/// What one watcher knows. The lists are indexed by the number of a write.
#[derive(Default)]
struct Watcher {
    /// When the watcher first learned of each name, from an event or from the state.
    arrivals: Vec<Option<Instant>>,
    /// Whether each name is in the watcher's copy of the state, which `resync` empties.
    copy: Vec<bool>,
    resyncs: usize,
}

impl Watcher {
    fn apply(&mut self, update: Update, now: Instant) {
        match update {
            // In `ap`, the events of different nodes arrive in any order.
            Update::Names(numbers) => {
                for number in numbers {
                    if self.copy.len() <= number {
                        self.copy.resize(number + 1, false);
                        self.arrivals.resize(number + 1, None);
                    }
                    self.copy[number] = true;
                    self.arrivals[number].get_or_insert(now);
                }
            }
            Update::Resync => {
                self.copy.fill(false);
                self.resyncs += 1;
            }
        }
    }

    fn missing(&self, writes: usize) -> usize {
        writes - self.copy.iter().take(writes).filter(|is_present| **is_present).count()
    }
}

/// Registers one name after the other. The writer rotates between nodes, because the leader is
/// random.
async fn write(cluster: &Cluster, time: Duration) -> anyhow::Result<Writes> {
    let mut connections = Vec::new();
    for node in &cluster.nodes {
        connections.push(Connection::open(cluster.kind, node.addr).await?);
    }
    let mut starts = Vec::new();
    let mut ticks = interval(Duration::from_secs(1) / WRITES_PER_SECOND);
    let mut write_for = async |time| {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let number = starts.len();
            let name = format!("{PREFIX}{number:0DIGITS$}");
            // The delay counts from when the write was due, so that a slow writer cannot hide it.
            starts.push(ticks.tick().await.into_std());
            connections[number % cluster.nodes.len()]
                .send(cluster.mode, Work::Register, &name)
                .await?;
        }
        anyhow::Ok(starts.len())
    };
    let warm_up_len = write_for(WARM_UP).await?;
    let cpu = cluster.cpu()?;
    let begin = Instant::now();
    let count = write_for(time).await? - warm_up_len;
    let per_second = count as f64 / begin.elapsed().as_secs_f64();
    Ok(Writes { starts, warm_up_len, per_second, cpu: cluster.cpu()? - cpu })
}

/// Measures the writer and the watchers. Fails unless every watcher ends with the right state.
pub async fn measure(cluster: &Cluster, time: Duration) -> anyhow::Result<Vec<Value>> {
    let mode = cluster.mode;
    let kind = cluster.kind;
    let nodes = cluster.nodes.iter().map(|node| node.addr).collect::<Vec<_>>();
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
    // The watchers run on a separate thread, so that the writer's responses do not queue behind a
    // thousand events.
    let watching =
        spawn_blocking(|| Builder::new_current_thread().enable_all().build()?.block_on(watch));
    if all_open.await.is_err() {
        return watching.await?.map(|_| Vec::new());
    }
    let writes = write(cluster, time).await?;
    let _ = written.send(writes.starts.len());
    let watchers = watching
        .await?
        .with_context(|| format!("at {} writes per second", short(writes.per_second)))?;

    let timed = watchers
        .iter()
        .flat_map(|own| own.arrivals.iter().flatten().zip(&writes.starts).skip(writes.warm_up_len));
    let mut delays = timed.map(|(arrival, start)| *arrival - *start).collect::<Vec<_>>();
    let rank = delays.len() * 99 / 100;
    let delay = delays.select_nth_unstable(rank).1.as_secs_f64() * 1e3;

    let count = (writes.starts.len() - writes.warm_up_len) as f64;
    let mut values =
        vec![(Metric::Cpu, writes.cpu.as_secs_f64() * 1e6 / count), (Metric::EventDelay, delay)];
    if kind == Kind::Quorate {
        values.push((Metric::Resyncs, watchers.iter().map(|watcher| watcher.resyncs as f64).sum()));
    }
    Ok(values)
}

/// Reads all streams until the copy of each watcher has exactly the names that were written.
async fn receive(
    streams: Vec<EventStream>,
    written: oneshot::Receiver<usize>,
) -> anyhow::Result<Vec<Watcher>> {
    let watchers = streams.iter().map(|_| Arc::default()).collect::<Vec<Arc<Mutex<Watcher>>>>();
    let mut reading = JoinSet::new();
    for (stream, watcher) in streams.into_iter().zip(&watchers) {
        reading.spawn(record(stream, watcher.clone()));
    }
    let writes = written.await?;
    let deadline = Instant::now() + EVENT_TIMEOUT;
    let lock = |watcher: usize| watchers[watcher].lock().expect("no watcher panics");
    let missing = |watcher| lock(watcher).missing(writes);
    // Check one watcher at a time, because counting all events in every poll would delay the events
    // that are still arriving.
    for watcher in 0..watchers.len() {
        while missing(watcher) > 0 {
            if let Some(ended) = reading.try_join_next() {
                ended?.context("a watcher was disconnected")?;
            }
            ensure!(
                Instant::now() < deadline,
                "the copies of the watchers lack {} of {} names",
                (0..watchers.len()).map(missing).sum::<usize>(),
                writes * watchers.len()
            );
            sleep(POLL_PERIOD).await;
        }
        ensure!(lock(watcher).copy.len() == writes, "a watcher has a name that was never written");
    }
    Ok((0..watchers.len()).map(|watcher| std::mem::take(&mut *lock(watcher))).collect())
}

/// Applies updates until the stream fails.
async fn record(mut stream: EventStream, watcher: Arc<Mutex<Watcher>>) -> anyhow::Result<()> {
    loop {
        let update = stream.receive().await?;
        watcher.lock().expect("no watcher panics").apply(update, Instant::now());
    }
}

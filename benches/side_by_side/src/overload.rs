//! Open-loop load beyond the capacity, beside real lock commands. Requests are sent on a schedule,
//! whether or not the earlier ones have finished.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, LIST_LEN, Mode, Rejected, Work};
use super::load::{self, Load, name};
use super::process::Process;
use super::report::{Metric, short};
use super::systems::{Cluster, Kind, System};

const LOCKS: usize = 6;
/// A later response counts as a failure.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of requests in flight. A request that is due beyond that is not sent.
const IN_FLIGHT_MAX: usize = 6_000;
const CAPACITY_TIME: Duration = Duration::from_secs(3);
/// The time in which a holder acquires its lock, or notices that it has lost it.
const HOLDER_DELAY: Duration = Duration::from_secs(3);
/// Each kind of request, with the multiple of its capacity that is offered.
const CASES: [(&str, &[Work], f64); 3] = [
    ("lists", &[Work::List], 2.0),
    ("lists", &[Work::List], 5.0),
    ("writes", &[Work::Register], 2.0),
];

#[derive(Default)]
struct RequestCounts {
    sent: u32,
    served: u32,
    rejected: u32,
}

/// Prints a table with one row for each case and system. Rates are per second.
pub async fn measure(systems: &[System], time: Duration) -> anyhow::Result<()> {
    println!(
        "| load | system | capacity | sent | served | rejected | locks lost | new terms |\n\
         |---|---|--:|--:|--:|--:|--:|--:|"
    );
    for (label, works, factor) in CASES {
        for system in systems {
            let cluster = system.start(3).await?;
            load::fill(&cluster, 0..LIST_LEN).await?;
            let closed_loop = Load {
                works,
                clients: 64,
                shares_library: false,
                names: LIST_LEN,
                time: CAPACITY_TIME,
            };
            let figures = load::run(&cluster, closed_loop).await?;
            let throughput = figures.iter().find(|(metric, _)| *metric == Metric::Throughput);
            let capacity = throughput.context("the throughput was not measured")?.1;

            let locks = start_locks(system, &cluster).await?;
            let term = cluster.term().await?;
            let counts = flood(&cluster, works[0], capacity * factor, time).await?;
            cluster.wait_until_idle().await?;
            sleep(HOLDER_DELAY).await;

            let rate = |count: u32| short((f64::from(count) / time.as_secs_f64()).round());
            println!(
                "| {label}, {factor} × | {} | {} | {} | {} | {} | {} of {LOCKS} | {} |",
                system.name,
                short(capacity),
                rate(counts.sent),
                rate(counts.served),
                rate(counts.rejected),
                locks.iter().filter(|lock| !lock.is_running()).count(),
                cluster.term().await? - term,
            );
        }
    }
    Ok(())
}

/// Starts the system's own lock commands, each of which exits when it loses its lock.
async fn start_locks(system: &System, cluster: &Cluster) -> anyhow::Result<Vec<Process>> {
    let urls = Vec::from_iter(cluster.nodes.iter().map(|node| format!("http://{}", node.addr)));
    let mut locks = Vec::new();
    for name in (0..LOCKS).map(|number| format!("lock-{number}")) {
        let log = cluster.data.path().join(&name);
        let mut args = vec!["lock".to_owned(), name, format!("--endpoints={}", urls.join(","))];
        let lock = if system.kind == Kind::Etcd {
            Process::new("etcdctl".into(), args, log)
        } else {
            args.extend(["--", "sh", "-c", "echo held; exec sleep infinity"].map(String::from));
            Process::new(system.program.clone(), args, log)
        };
        lock.start().context("cannot start a lock command; etcd needs the package etcd-client")?;
        locks.push(lock);
    }

    sleep(HOLDER_DELAY).await;
    for lock in &locks {
        let line = lock.last_log_line();
        anyhow::ensure!(lock.is_running() && !line.is_empty(), "a lock is not held: {line}");
    }
    Ok(locks)
}

/// Sends `rate` requests per second to the nodes in turn, and counts the responses within `time`.
async fn flood(
    cluster: &Cluster,
    work: Work,
    rate: f64,
    time: Duration,
) -> anyhow::Result<RequestCounts> {
    let mut idle = Vec::from_iter(cluster.nodes.iter().map(|_| Vec::new()));
    let mut in_flight = JoinSet::new();
    let mut counts = RequestCounts::default();
    let mut scheduled = 0;
    let began = Instant::now();
    while began.elapsed() < time {
        let due = (began.elapsed().as_secs_f64() * rate) as usize;
        for _ in 0..(due - scheduled).min(IN_FLIGHT_MAX - in_flight.len()) {
            let node = counts.sent as usize % idle.len();
            let kind = cluster.kind;
            let addr = cluster.nodes[node].addr;
            let reused = idle[node].pop();
            let name = name(cluster.fresh.fetch_add(1, Ordering::Relaxed));
            counts.sent += 1;
            in_flight.spawn(timeout(REQUEST_TIMEOUT, async move {
                let mut connection = match reused {
                    Some(connection) => connection,
                    None => Connection::open(kind, addr).await?,
                };
                let result = connection.send(Mode::Cp, work, &name).await;
                anyhow::Ok((node, connection, result))
            }));
        }
        scheduled = due;

        sleep(Duration::from_millis(1)).await;
        while let Some(finished) = in_flight.try_join_next() {
            let Ok(Ok((node, connection, result))) = finished? else { continue };
            match result {
                Ok(()) => counts.served += 1,
                Err(error) if error.is::<Rejected>() => counts.rejected += 1,
                Err(_) => continue,
            }
            idle[node].push(connection);
        }
    }
    Ok(counts)
}

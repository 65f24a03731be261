//! The round trips that a request takes between distant servers.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::connection::{Connection, Mode, Work};
use super::load::name;
use super::systems::{Cluster, Node, System};

const ROUND_TRIP: Duration = Duration::from_millis(200);

/// Prints a table of median latencies, in round trips.
pub async fn measure(systems: &[System], time: Duration) -> anyhow::Result<()> {
    println!(
        "| system | request | leader, 1 client | leader, 64 | follower, 1 client | follower, 64 |\n\
         |---|---|--:|--:|--:|--:|"
    );
    for system in systems {
        let cluster = System { round_trip: Some(ROUND_TRIP), ..system.clone() }.start(3).await?;
        let leader = cluster.leader().await?;
        let mut connection = Connection::open(cluster.kind, leader.addr).await?;
        connection.send(Mode::Cp, Work::Register, &name(0)).await?;

        for (work, label) in [(Work::Register, "write"), (Work::Lookup, "linearizable read")] {
            let mut row = format!("| {} | {label} |", system.name);
            for node in [leader, cluster.follower().await?] {
                for clients in [1, 64] {
                    let median = median_latency(&cluster, node, work, clients, time).await?;
                    row += &format!(" {:.2} |", median.div_duration_f64(ROUND_TRIP));
                }
            }
            println!("{row}");
        }
    }
    Ok(())
}

async fn median_latency(
    cluster: &Cluster,
    node: &Node,
    work: Work,
    clients: u32,
    time: Duration,
) -> anyhow::Result<Duration> {
    let end = Instant::now() + time;
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let mut connection = Connection::open(cluster.kind, node.addr).await?;
        let fresh = cluster.fresh.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            while Instant::now() < end {
                // Clients that kept in step would all share one batch.
                sleep(ROUND_TRIP * client / clients).await;
                let is_new = work == Work::Register;
                let number = if is_new { fresh.fetch_add(1, Ordering::Relaxed) } else { 0 };
                let sent = Instant::now();
                connection.send(Mode::Cp, work, &name(number)).await?;
                latencies.push(sent.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }

    let latencies = tasks.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let mut latencies = latencies.concat();
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().context("no request was sent")
}

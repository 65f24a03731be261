//! Overlapping faults, with checks of progress and limits while the faults last.
//!
//! The referee injects one fault at a time, and checks the history afterwards. These tests always
//! know which nodes are healthy, and therefore which guarantees apply at each instant.
//!
//! - [`faults`]: the active faults, and the resulting health of each node
//! - [`checks`]: each node's progress, resource limits and unsure state
//! - [`holders`]: programs that never stop renewing their leases, and programs that never start
//! - [`bulk`]: a client that writes megabytes and ignores backpressure

mod bulk;
mod checks;
mod faults;
mod holders;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::bulk::BulkWriter;
use self::faults::{ActiveFaults, Disruption, Outage, Target};
use crate::cluster::Cluster;
use crate::machines::Random;
use crate::scenario::pick;

/// The time that the holders get to notice the effects of the last fault.
const AFTERMATH: Duration = Duration::from_secs(3);
/// Threads are delayed only for this part of a progress check. Each piece of a snapshot needs a
/// thread, so the delays alone could make a large transfer miss the deadline.
const DELAYS_END_AFTER: Duration = Duration::from_secs(7);

/// A part of a run, which begins and ends with a healthy cluster.
#[derive(Clone, Debug)]
pub struct Outages {
    episodes: Vec<Episode>,
    pub has_bulk_writer: bool,
    /// True if a client keeps creating leases, which it never renews.
    abandons_leases: bool,
    /// Longer than a commit, so that requests overtake the work with which a leadership begins.
    thread_delay_ms_max: u64,
}

/// Two overlapping faults.
#[derive(Clone, Copy, Debug)]
struct Episode {
    faults: [Outage; 2],
    /// True if the second fault begins in the first moments of the next leadership.
    hits_new_leader: bool,
    /// The index of the fault that ends first.
    ends_first: usize,
    /// The minimum pause after each of the four events (two starts and two ends), in order.
    pauses_ms: [u64; 4],
}

impl Outages {
    pub fn draw(random: &mut Random) -> Self {
        let episodes = (0..random.random_range(3..=6)).map(|_| Episode::draw(random)).collect();
        Self {
            episodes,
            has_bulk_writer: random.random_ratio(1, 3),
            abandons_leases: random.random_ratio(2, 3),
            thread_delay_ms_max: pick(random, &[0, 200, 200]),
        }
    }

    /// Returns the plans that lack one episode, or the bulk writer.
    pub fn simpler(&self) -> Vec<Self> {
        let without = |at| Self {
            episodes: [&self.episodes[..at], &self.episodes[at + 1..]].concat(),
            ..*self
        };
        let quiet = self.has_bulk_writer.then(|| Self { has_bulk_writer: false, ..self.clone() });
        (0..self.episodes.len()).map(without).chain(quiet).collect()
    }

    /// Runs the episodes on a cluster whose nodes have this memory budget.
    pub async fn check(&self, cluster: &Arc<Cluster>, memory: usize) -> anyhow::Result<()> {
        cluster.simulation.note("THE OUTAGES BEGIN");
        delay_threads(cluster, self.thread_delay_ms_max);
        let mut faults = ActiveFaults::new(cluster);
        self.check_progress(cluster, &faults).await?;

        // These tasks return only when a check fails.
        let mut tasks = JoinSet::new();
        tasks.spawn(holders::hold_in_cp(cluster.clone(), holders::create_in_cp(cluster).await?));
        for id in cluster.nodes.keys() {
            tasks.spawn(holders::hold_in_ap(
                cluster.clone(),
                *id,
                faults.subscribe(),
                cluster.simulation.fork(),
            ));
            tasks.spawn(checks::watch_ap(cluster.clone(), *id, faults.subscribe()));
            tasks.spawn(checks::watch_limits(cluster.clone(), *id, faults.subscribe(), memory));
        }
        let playing = async {
            let bulk = self.has_bulk_writer.then(|| BulkWriter::start(cluster));
            let mut abandoning = JoinSet::new();
            if self.abandons_leases {
                abandoning.spawn(holders::abandon_leases(cluster.clone()));
            }
            for episode in &self.episodes {
                self.play(cluster, &mut faults, episode).await?;
                // A new leader would give every lease a timer again.
                if self.abandons_leases {
                    holders::check_expiry(cluster).await?;
                }
            }
            abandoning.shutdown().await;
            delay_threads(cluster, 0);
            sleep(AFTERMATH).await;
            if let Some(bulk) = bulk {
                bulk.delete_all().await?;
            }
            // The space must be reclaimed without an operator's help.
            try_join_all(cluster.nodes.keys().map(|id| checks::write_in_time(cluster, *id, false)))
                .await
                .map(drop)
        };
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => Err(ended?),
            result = playing => result,
        }
    }

    async fn play(
        &self,
        cluster: &Cluster,
        faults: &mut ActiveFaults,
        episode: &Episode,
    ) -> anyhow::Result<()> {
        for (step, pause_ms) in episode.pauses_ms.into_iter().enumerate() {
            let term = cluster.leading_term();
            match step {
                0 | 1 => faults.begin(episode.faults[step]).await,
                2 => faults.end(episode.ends_first),
                _ => faults.end(0),
            }
            if step == 0 && episode.hits_new_leader {
                cluster.wait_for_event(|| cluster.leading_term() > term).await;
                sleep(Duration::from_millis(pause_ms / 100)).await;
                continue;
            }
            let (progress, ()) = tokio::join!(
                self.check_progress(cluster, faults),
                sleep(Duration::from_millis(pause_ms))
            );
            progress?;
        }
        Ok(())
    }

    /// If there is a healthy quorum, checks that each of its nodes accepts a write in time.
    async fn check_progress(&self, cluster: &Cluster, faults: &ActiveFaults) -> anyhow::Result<()> {
        let quorum = faults.healthy_quorum();
        let write = |id| checks::write_in_time(cluster, id, self.has_bulk_writer);
        let mut writes = pin!(try_join_all(quorum.into_iter().map(write)));
        if let Ok(written) = timeout(DELAYS_END_AFTER, &mut writes).await {
            return written.map(drop);
        }

        delay_threads(cluster, 0);
        writes.await?;
        delay_threads(cluster, self.thread_delay_ms_max);
        Ok(())
    }
}

fn delay_threads(cluster: &Cluster, ms_max: u64) {
    for node in cluster.nodes.values() {
        node.machine.change_disk(|disk| disk.thread_delay_ms_max = ms_max);
    }
}

impl Episode {
    /// Most first faults leave the cluster working, so that some nodes lag when the second one hits
    /// the leader.
    fn draw(random: &mut Random) -> Self {
        use Target::{All, Followers, Leader, Minority};
        let first = pick(
            random,
            &[Minority, Minority, Minority, Minority, Followers, Followers, Leader, All],
        );
        let second =
            pick(random, &[Leader, Leader, Leader, Leader, Leader, Minority, Followers, All]);
        let hits_new_leader = random.random_ratio(1, 5);
        let targets = if hits_new_leader { [Leader, Leader] } else { [first, second] };
        Self {
            hits_new_leader,
            faults: targets.map(|target| Outage { disruption: Disruption::draw(random), target }),
            ends_first: pick(random, &[0, 0, 0, 1]),
            pauses_ms: std::array::from_fn(|_| pick(random, &[200, 1_000, 3_000, 8_000])),
        }
    }
}

impl fmt::Display for Outages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  then outages, with a bulk writer: {}, with abandoned leases: {}, with threads \
             delayed by up to {} ms",
            self.has_bulk_writer, self.abandons_leases, self.thread_delay_ms_max
        )?;
        self.episodes.iter().try_for_each(|episode| writeln!(f, "    {episode:?}"))
    }
}

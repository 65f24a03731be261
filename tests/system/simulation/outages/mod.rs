//! Overlapping faults, with checks of progress and limits while the faults last.
//!
//! The referee injects one fault at a time, and checks the history afterwards. These tests always
//! know which nodes are healthy, and therefore which guarantees apply at each instant.
//!
//! - [`checks`]: each node's progress, resource limits and unsure state

mod checks;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::clients::abandoned::{abandon_leases, check_expiry};
use crate::clients::bulk::BulkWriter;
use crate::cluster::Cluster;
use crate::faults::{ActiveFaults, Disruption, Fault, Routes, Target, Trigger};
use crate::link_fault::Lost;
use crate::machines::Random;
use crate::scenario::pick;

/// The time for which the checks continue after the last fault.
const AFTERMATH: Duration = Duration::from_secs(3);
/// Threads are delayed only for this part of a progress check. Each piece of a snapshot needs a
/// thread, so the delays alone could make a large transfer miss the deadline.
const DELAYS_END_AFTER: Duration = Duration::from_secs(7);
/// About as many files and directories as a server syncs after a start.
const SYNCED_FILES_MAX: u64 = 10;
/// Faults for which a leader soon resigns, although its heartbeats still arrive.
const HANDOVER_CAUSES: [Disruption; 3] =
    [Disruption::HangDisk, Disruption::FillDisk(4), Disruption::Drop(Lost::Ports, Routes::Inbound)];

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

/// The beginnings and the ends of two faults, each with the minimum pause after it in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Episode([(EpisodeStep, u64); 4]);

#[derive(Clone, Copy, Debug)]
enum EpisodeStep {
    Begin(Fault),
    /// Ends the active fault with this index.
    End(usize),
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
    pub async fn check(
        &self,
        cluster: &Arc<Cluster>,
        memory: usize,
        changes_credentials: bool,
    ) -> anyhow::Result<()> {
        cluster.simulation.note("THE OUTAGES BEGIN");
        delay_threads(cluster, self.thread_delay_ms_max);
        self.check_progress(cluster).await?;

        // These tasks return only when a check fails.
        let mut tasks = JoinSet::new();
        for id in cluster.nodes.keys() {
            tasks.spawn(checks::watch_ap(cluster.clone(), *id, changes_credentials));
            tasks.spawn(checks::watch_limits(cluster.clone(), *id, memory));
        }
        let playing = async {
            let bulk = self.has_bulk_writer.then(|| BulkWriter::start(cluster));
            let mut abandoning = JoinSet::new();
            if self.abandons_leases {
                abandoning.spawn(abandon_leases(cluster.clone()));
            }
            for episode in &self.episodes {
                self.play(cluster, episode).await?;
                // A new leader would give every lease a timer again.
                if self.abandons_leases {
                    check_expiry(cluster).await?;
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

    async fn play(&self, cluster: &Cluster, Episode(steps): &Episode) -> anyhow::Result<()> {
        let mut faults = ActiveFaults::new(cluster);
        for (at, (step, pause_ms)) in steps.iter().enumerate() {
            match *step {
                EpisodeStep::Begin(fault) => faults.begin(fault).await,
                EpisodeStep::End(index) => faults.end(index),
            }
            // The next fault waits for an event that this step may cause.
            if let Some((EpisodeStep::Begin(next), _)) = steps.get(at + 1)
                && next.trigger.is_some()
            {
                continue;
            }
            let pause = Duration::from_millis(*pause_ms);
            let (progress, verdict, ()) = tokio::join!(
                self.check_progress(cluster),
                timeout(pause, checks::ask_can_stop(cluster)),
                sleep(pause)
            );
            progress?;
            verdict.unwrap_or(Ok(()))?;
        }
        Ok(())
    }

    async fn check_progress(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let mut writes = pin!(checks::write_at_quorum(cluster, self.has_bulk_writer));
        if let Ok(written) = timeout(DELAYS_END_AFTER, &mut writes).await {
            return written;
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
    fn draw(random: &mut Random) -> Self {
        use EpisodeStep::{Begin, End};
        let at = |target, random: &mut Random| Fault::new(Disruption::draw(random), target);
        let on = |trigger, random: &mut Random| Fault {
            trigger: Some(trigger),
            ..at(Target::Any, random)
        };
        let any = Begin(Fault::draw(random));
        let leader = Begin(at(Target::Leader, random));
        let end = End(pick(random, &[0, 0, 0, 1]));
        let steps = match random.random_range(0..10) {
            // Some followers lag when the leader fails.
            0..3 => [Begin(at(Target::Minority, random)), leader, end, End(0)],
            3..5 => [any, Begin(Fault::draw(random)), end, End(0)],
            // Any fault strikes while the leader hands over.
            5 => {
                let cause = Fault::new(pick(random, &HANDOVER_CAUSES), Target::Leader);
                let meanwhile = Fault { trigger: Some(Trigger::Handover), ..Fault::draw(random) };
                [Begin(cause), Begin(meanwhile), end, End(0)]
            }
            6..8 => {
                let election = pick(random, &[Trigger::Leadership, Trigger::Vote]);
                [leader, Begin(on(election, random)), end, End(0)]
            }
            // The rare kinds of write happen while a server starts and catches up.
            _ => {
                let syncs = Trigger::Syncs(random.random_range(1..=SYNCED_FILES_MAX));
                let crash = Begin(Fault::new(Disruption::Kill, Target::Any));
                [pick(random, &[crash, any]), End(0), Begin(on(syncs, random)), End(0)]
            }
        };
        Self(steps.map(|step| (step, pick(random, &[200, 1_000, 3_000, 8_000]))))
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

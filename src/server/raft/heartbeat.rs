//! The leader's periodic work: it sends heartbeats (protocol C14), and resigns when its disk holds
//! the cluster back (protocol C15).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::disk_budget::DiskRoom;
use super::leadership::{DISK_TIMEOUT, KnownLeader};
use super::registry::RaftRegistry;
use crate::flaws::injected;

/// Most entries whose way to the disk is timed at once.
const SAMPLES_MAX: usize = 64;

impl RaftRegistry {
    /// Sends heartbeats while this node leads. Runs until the node stops.
    pub async fn send_heartbeats(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let own = self.disk.state().room;
            *self.quorum_room.lock().expect("no panic while held") = self.leadership.quorum_room(Some(own));
            if self.leadership.prepare_heartbeat(self.log.stall()) && self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            tokio::select! {
                // A new leader must not wait: its voters would elect another one.
                changed = metrics.changed() => if changed.is_err() { return },
                () = sleep(self.timing.heartbeat) => {}
            }
        }
    }

    /// Hands the lead over when this node's disk is far behind the others. Runs until the node
    /// stops.
    pub async fn resign_when_disk_lags(self: Arc<Self>) {
        let (metrics, durable) = (self.raft.metrics(), self.log.durable());
        let mut lag = DiskLag::default();
        loop {
            sleep(self.timing.heartbeat).await;
            if self.leadership.leader() != KnownLeader::ThisNode {
                lag = DiskLag::default();
                continue;
            }
            let (last, committed) = {
                let metrics = metrics.borrow_watched();
                (metrics.last_log_index, metrics.cluster_committed.map(|committed| committed.index()))
            };
            let durable = *durable.borrow();
            if lag.measure(last, committed, durable, Instant::now()) >= self.timing.election_min * 2 {
                tracing::warn!("this node's disk is far behind the other nodes' disks: it hands the cp lead over");
                self.resign(Instant::now() + self.timing.election_limit()).await;
            } else if let Some(successor) = self.successor_with_better_disk() {
                tracing::warn!("this node's disk hangs or is short of space: it hands the cp lead over");
                self.resign_to(successor, Instant::now() + self.timing.election_limit()).await;
            }
        }
    }

    /// Returns the voter that should lead, if this node's disk hangs or has no room for a snapshot,
    /// and the others are a quorum with better disks.
    ///
    /// The others may be unable to commit anything under this leader, because a follower that lags
    /// needs entries that only this node's disk has.
    fn successor_with_better_disk(&self) -> Option<NodeId> {
        let hangs = self.log.sync_times().stall() >= DISK_TIMEOUT && !injected!(self.flaws, ResignOnlyAfterCommit);
        let own = Some(self.disk.state().room).filter(|room| !hangs || *room == DiskRoom::Full);
        if own.is_some_and(DiskRoom::fits_snapshot) || self.leadership.quorum_room(None) <= own {
            return None;
        }
        // The successor need not be up to date. If it cannot win, the others hold an election,
        // because a leader that has handed over sends no more heartbeats.
        let voters = self.view.roster().borrow().voters();
        let better = voters.into_iter().filter(|id| *id != self.node && self.leadership.follower_room(*id) > own);
        better.min_by_key(|id| self.lag(*id))
    }
}

/// How far the leader's disk is behind a majority without the leader.
///
/// - Only committed entries count. If the others are no majority, nobody could do without this
///   disk, and reads and keep-alives still work under this leader.
/// - The time that the others took does not count. Where all disks are slow, any disk may be one
///   sync behind another, and the lead would circle.
#[derive(Debug, Default)]
struct DiskLag {
    /// Some entries that are not on this node's disk, oldest first.
    samples: VecDeque<EntrySample>,
}

#[derive(Debug)]
struct EntrySample {
    index: u64,
    appended: Instant,
    committed: Option<Instant>,
}

impl DiskLag {
    /// Returns the lag, given the last and the last committed index, and the first index that is
    /// not on disk. Call this at short intervals.
    fn measure(&mut self, last: Option<u64>, committed: Option<u64>, durable: u64, now: Instant) -> Duration {
        let is_new = last > self.samples.back().map(|sample| sample.index) && self.samples.len() < SAMPLES_MAX;
        self.samples.extend(last.filter(|_| is_new).map(|index| EntrySample { index, appended: now, committed: None }));
        self.samples.retain(|sample| sample.index >= durable);
        let committed = self.samples.iter_mut().filter(|sample| Some(sample.index) <= committed);
        let lags = committed.map(|sample| {
            let at = *sample.committed.get_or_insert(now);
            (now - at).saturating_sub(at - sample.appended)
        });
        lags.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the greatest lag in 20 s, in milliseconds. An entry comes every 100 ms, and each
    /// function says how many milliseconds it takes to the others' disks and to the own one.
    fn greatest_lag(others: impl Fn(u64) -> u64, own: impl Fn(u64) -> u64) -> u128 {
        let (began, mut lag) = (Instant::now(), DiskLag::default());
        let lags = (0..200).map(|last| {
            let stored = |took: &dyn Fn(u64) -> u64| (0..=last).rfind(|at| 100 * at + took(*at) <= 100 * last);
            let durable = stored(&own).map_or(0, |index| index + 1);
            lag.measure(Some(last), stored(&others), durable, began + Duration::from_millis(100 * last)).as_millis()
        });
        lags.max().unwrap()
    }

    #[test]
    fn a_disk_lags_only_if_it_is_much_slower_than_those_of_a_majority() {
        const NEVER: u64 = 1 << 40;
        // An entry waits for the sync under way, and then for its own.
        let syncs = |ms: u64, phase: u64| move |at: u64| 2 * ms - (100 * at + phase) % ms;
        assert!(greatest_lag(|_| 1, |_| NEVER) > 19_000);
        assert!(greatest_lag(|_| 1, syncs(1_000, 0)) >= 1_000);
        for phase in [0, 100, 500, 900] {
            assert_eq!(greatest_lag(syncs(1_000, phase), syncs(1_000, 0)), 0);
            assert_eq!(greatest_lag(syncs(3_000, phase), syncs(3_000, 0)), 0);
        }
        assert_eq!(greatest_lag(|_| NEVER, |_| NEVER), 0);
    }
}

//! Reports to watchers whether this node is in contact with a leader (protocol C10).
//!
//! A watcher that receives no events cannot tell a quiet cluster from a node that is partitioned.
//! The node therefore reports when it *stalls*, which means that it has not caught up with a leader
//! for twice `election_max`, and again when it recovers.
//!
//! One task, [`update_leader_status`], publishes the node's [`LeaderStatus`] on a channel. Each
//! watch has a [`LeaderStatusReader`], which turns that status into the changes to report:
//!
//! | `is_stalled` | `stalls` | the reader reports                           |
//! |--------------|----------|----------------------------------------------|
//! | true         | 1        | `Stalled`                                    |
//! | true         | 2        | `Stalled` again: it has missed a recovery    |
//! | false        | 2        | `Recovered`                                  |
//! | false        | 3        | nothing: stall 3 was over before it was read |

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::leadership::Leadership;
use super::timing::Timing;

/// This node's contact with a leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderStatus {
    /// True if this node reaches a majority that has a leader.
    pub has_quorum: bool,
    /// True while this node stalls.
    pub is_stalled: bool,
    /// The number of times that this node has stalled so far, including the current stall.
    pub stalls: u64,
}

/// The leader status as one watcher has seen it.
///
/// The channel keeps only the latest status, so a stall can end and the next one begin between two
/// reads. The reader therefore compares the number of stalls, and reports each at most once.
pub struct LeaderStatusReader {
    leader_status: watch::Receiver<LeaderStatus>,
    /// The number of the last stall that was reported, or that ended before this reader was
    /// created. It never exceeds the status's `stalls`.
    reported_stalls: u64,
    /// True if the last reported change was a stall.
    must_report_recovery: bool,
}

/// A change of the leader status that a watcher needs to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusChange {
    /// A stall has begun.
    Stalled,
    /// The stall that was reported is over.
    Recovered,
}

impl LeaderStatusReader {
    /// Creates a reader, which also reports a stall that has already begun.
    pub fn new(leader_status: watch::Receiver<LeaderStatus>) -> Self {
        let current = *leader_status.borrow();
        let finished_stalls = if current.is_stalled { current.stalls - 1 } else { current.stalls };
        Self { leader_status, reported_stalls: finished_stalls, must_report_recovery: false }
    }

    pub fn has_quorum(&self) -> bool {
        self.leader_status.borrow().has_quorum
    }

    /// Returns a change that was not reported yet. A stall that ended before it could be reported
    /// is not reported.
    pub fn take_change(&mut self) -> Option<StatusChange> {
        let current = *self.leader_status.borrow_and_update();
        debug_assert!(
            self.reported_stalls <= current.stalls,
            "stall {} was reported, but the status is {current:?}",
            self.reported_stalls
        );

        if current.is_stalled && current.stalls > self.reported_stalls {
            self.reported_stalls = current.stalls;
            self.must_report_recovery = true;
            return Some(StatusChange::Stalled);
        }

        if !current.is_stalled && self.must_report_recovery {
            self.must_report_recovery = false;
            return Some(StatusChange::Recovered);
        }
        None
    }

    /// Waits until the status may have changed. Returns false if the node has stopped. This method
    /// is cancel safe.
    pub async fn changed(&mut self) -> bool {
        self.leader_status.changed().await.is_ok()
    }
}

/// Keeps the leader status up to date until the task is cancelled.
pub async fn update_leader_status(
    leadership: Arc<Leadership>,
    timing: Timing,
    leader_status: watch::Sender<LeaderStatus>,
) {
    let mut ticks = interval(timing.election_min / 2);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let started_at = Instant::now();

    loop {
        ticks.tick().await;

        // A node that has never caught up counts as stale since its start.
        let staleness = leadership.staleness().unwrap_or(started_at.elapsed());
        let is_stalled = staleness >= timing.election_max * 2;
        let has_quorum = !is_stalled && leadership.has_quorum();

        // Every watcher waits on this channel, so only a change may wake them.
        leader_status.send_if_modified(|status| {
            let stall_begins = is_stalled && !status.is_stalled;
            let stalls = if stall_begins { status.stalls + 1 } else { status.stalls };
            let current = LeaderStatus { has_quorum, is_stalled, stalls };

            let has_changed = *status != current;
            *status = current;
            has_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stalled(is_stalled: bool, stalls: u64) -> LeaderStatus {
        LeaderStatus { has_quorum: !is_stalled, is_stalled, stalls }
    }

    #[test]
    fn each_stall_and_its_end_are_reported_once() {
        let (sender, leader_status) = watch::channel(LeaderStatus::default());
        let mut reader = LeaderStatusReader::new(leader_status.clone());
        assert_eq!(reader.take_change(), None);
        sender.send_replace(stalled(true, 1));
        assert_eq!(reader.take_change(), Some(StatusChange::Stalled));
        assert_eq!(reader.take_change(), None);
        // A new watcher has to know as well.
        assert_eq!(
            LeaderStatusReader::new(leader_status.clone()).take_change(),
            Some(StatusChange::Stalled)
        );
        sender.send_replace(stalled(false, 1));
        assert_eq!(LeaderStatusReader::new(leader_status).take_change(), None);
        assert_eq!(reader.take_change(), Some(StatusChange::Recovered));
        assert_eq!(reader.take_change(), None);
        // If a stall ends and another begins between two checks, the second stall is reported.
        sender.send_replace(stalled(true, 3));
        assert_eq!(reader.take_change(), Some(StatusChange::Stalled));
    }
}

//! The seconds before a power failure: heavy writes, and then syncs that never happen.
//!
//! The ordinary workload writes so little that a storage engine only ever appends. A power failure
//! can do the most damage once the engine has begun to reuse space. So the referee first writes
//! a few megabytes of filler, the *warm-up*. It then arms the [`SyncBlocker`] of each node that is
//! to lose its power, and keeps writing until those nodes are stuck just before a sync.

use std::time::Duration;

use quorate_api::{Action, Condition, Meta, Mode, NodeId};
use quorate_client::{Call, CallOptions, ServerClient};
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::{POLL_PERIOD, RESPONSE_TIMEOUT};
use crate::systems::power::SyncBlocker;

/// Number of commands in one batch of the heavy writes.
const BATCH_LEN: usize = 32;
/// Number of bytes of metadata in each command.
const META_LEN: usize = 4_000;
/// The number of batches after which syncs are blocked, about 3 MB.
const WARM_UP_BATCHES: usize = 24;
/// The longest time for the warm-up, and again for the nodes to reach their syncs. Another fault
/// may keep the cluster from writing, and the power then fails wherever the nodes are.
const PHASE_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Cluster {
    /// Writes heavily until these nodes are blocked just before a sync. Returns how many are.
    pub(super) async fn write_until_blocked(&self, nodes: &[NodeId]) -> anyhow::Result<usize> {
        let mut blockers = Vec::new();
        for &node in nodes {
            blockers.push(self.node(node)?.sync_blocker()?);
        }

        // Without a leader, any node is as good as another.
        let target = self.cp_leader().await.unwrap_or(1);
        let client = &self.node(target)?.client;
        let batch = filler_batch()?;

        let warm_up = async {
            for _ in 0..WARM_UP_BATCHES {
                write(client, &batch).await;
            }
        };
        let _ = timeout(PHASE_TIMEOUT, warm_up).await;

        for blocker in &blockers {
            blocker.arm();
        }

        // A write hangs once a majority is blocked, so the blockers are watched concurrently.
        let keep_writing = async {
            loop {
                write(client, &batch).await;
            }
        };
        let all_blocked = async {
            while count_blocking(&blockers) < blockers.len() {
                sleep(POLL_PERIOD).await;
            }
        };
        tokio::select! {
            () = keep_writing => {}
            _ = timeout(PHASE_TIMEOUT, all_blocked) => {}
        }
        Ok(count_blocking(&blockers))
    }
}

/// Writes one batch. Pauses after a failure, so that a dead node does not cause a busy loop.
async fn write(client: &ServerClient, batch: &[Action]) {
    let options = CallOptions::with_timeout(RESPONSE_TIMEOUT);
    if client.call(Call::batch(Mode::Cp, batch), &options).await.is_err() {
        sleep(POLL_PERIOD).await;
    }
}

fn count_blocking(blockers: &[&SyncBlocker]) -> usize {
    blockers.iter().filter(|blocker| blocker.is_blocking()).count()
}

/// Returns commands that fill the log and change nothing, so that the history need not have them.
/// Each one requires a name that never exists, and is rejected only when it is applied (protocol
/// C2).
fn filler_batch() -> anyhow::Result<Vec<Action>> {
    let meta = format!(r#"{{"filler":"{}"}}"#, "x".repeat(META_LEN)).parse::<Meta>()?;
    let register = Action::register("filler".parse()?, "referee".parse()?, meta, None);
    Ok(vec![register.with_condition(Condition::Present); BATCH_LEN])
}

//! The seconds before a power failure: heavy writes, and then syncs that never happen.
//!
//! The ordinary workload writes so little that a storage engine only ever appends. A power failure
//! can do the most damage once the engine has begun to reuse space.

use std::time::Duration;

use quorate_api::{Action, Condition, Meta, Mode, NodeId};
use quorate_client::{Call, CallOptions};
use tokio::time::{sleep, timeout};

use super::{Cluster, POLL_PERIOD, RESPONSE_TIMEOUT};

/// Number of commands in one batch of the heavy writes, and bytes of metadata in each command.
const BATCH_LEN: usize = 32;
const META_LEN: usize = 4_000;
/// The number of batches after which syncs are blocked, about 3 MB.
const WARM_UP_BATCHES: usize = 24;
/// The longest time for the warm-up, and again for the nodes to reach their syncs. Another fault
/// may keep the cluster from writing, and the power then fails wherever the nodes are.
const PHASE_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Cluster {
    /// Writes heavily until these nodes are blocked just before a sync. Returns how many are.
    pub(super) async fn write_until_blocked(&self, nodes: &[NodeId]) -> anyhow::Result<usize> {
        let blockers = nodes
            .iter()
            .map(|node| self.node(*node)?.sync_blocker())
            .collect::<Result<Vec<_>, _>>()?;
        let blocked = || blockers.iter().filter(|blocker| blocker.is_blocking()).count();
        let caller = &self.node(self.cp_leader().await.unwrap_or(1))?.caller;
        let batch = filler_batch()?;
        let write = async || {
            let options = CallOptions::with_timeout(RESPONSE_TIMEOUT);
            if caller.call(Call::batch(Mode::Cp, &batch), &options).await.is_err() {
                sleep(POLL_PERIOD).await;
            }
        };

        let warm_up = async {
            for _ in 0..WARM_UP_BATCHES {
                write().await;
            }
        };
        let _ = timeout(PHASE_TIMEOUT, warm_up).await;

        blockers.iter().for_each(|blocker| blocker.arm());
        let write_on = async {
            loop {
                write().await;
            }
        };
        let all_blocked = async {
            while blocked() < nodes.len() {
                sleep(POLL_PERIOD).await;
            }
        };
        tokio::select! {
            () = write_on => {}
            _ = timeout(PHASE_TIMEOUT, all_blocked) => {}
        }
        Ok(blocked())
    }
}

/// Returns commands that fill the log and change nothing, so that the history need not have them.
/// Each one requires a name that never exists, and is rejected only when it is applied (protocol
/// C2).
fn filler_batch() -> anyhow::Result<Vec<Action>> {
    let meta = format!(r#"{{"filler":"{}"}}"#, "x".repeat(META_LEN)).parse::<Meta>()?;
    let register = Action::register("filler".parse()?, "referee".parse()?, meta, None);
    Ok(vec![register.with_condition(Condition::Present); BATCH_LEN])
}

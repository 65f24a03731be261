//! Reads every key once at the end of a run. A write that was lost, or a deleted entry that came
//! back, shows only if somebody reads the key afterwards.
//!
//! The cluster may still be recovering from the last fault, so a failed read is retried. Some
//! faults never end, so the reads go only to the nodes of the majority.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::context::{ClientProcess, RunContext, next_node};
use super::task_context::TaskContext;
use super::used_keys::UsedKeys;
use crate::shared::conventions::{READ_TRIES, RECOVERY_TIMEOUT};
use crate::shared::history::Operation;
use crate::shared::system::{Completion, Guarantees};

/// The pause between two attempts at a read.
const READ_PAUSE: Duration = Duration::from_millis(250);
/// Clients per node that make the final reads. More could overload a cluster that has just
/// recovered.
const READERS_PER_NODE: usize = 5;

/// Waits until some node responds to a read of a register, or until the time for that is up. Does
/// nothing in a system without registers.
pub async fn wait_for_recovery(run: &RunContext, caller: &mut ClientProcess) {
    let Some(read) = run.generator().register_reads().next() else { return };
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while !try_read(run, caller, &read).await && Instant::now() < deadline {
        move_to_next_node(run, caller);
        sleep(READ_PAUSE).await;
    }
}

/// Reads every key that the workload has used. `held` has the keys of the lease holders. Returns
/// the number of keys for which the time ran out.
pub async fn read_everything(
    run: &Arc<TaskContext>,
    mut callers: Vec<ClientProcess>,
    held: UsedKeys,
    guarantees: Guarantees,
) -> usize {
    let majority = run.majority_nodes();
    callers.retain(|caller| majority.contains(&caller.node));
    callers.truncate(READERS_PER_NODE * majority.len());
    if callers.is_empty() {
        return 0;
    }

    // The reads are dealt out to the clients in turn.
    let mut shares = vec![VecDeque::new(); callers.len()];
    for (index, read) in list_reads(run, held).into_iter().enumerate() {
        shares[index % callers.len()].push_back(read);
    }

    let retry_until = Instant::now() + run.settings.agree_within;
    let policy = ReadPolicy {
        retry_until,
        deadline: retry_until + run.settings.agree_within,
        searches_leader: guarantees.leader_only,
    };
    let mut tasks = JoinSet::new();
    for (caller, share) in callers.into_iter().zip(shares) {
        tasks.spawn(read_share(run.clone(), caller, share, policy));
    }
    tasks.join_all().await.into_iter().sum()
}

/// Returns one read of each name, group and register that any part of the workload has used.
fn list_reads(run: &RunContext, mut keys: UsedKeys) -> Vec<Operation> {
    keys.merge(run.contest().agenda.used_keys());
    let generator = run.generator();
    keys.merge(generator.used_keys());

    let names = keys.names.into_iter().map(|name| Operation::Whereis { name, result: None });
    let groups = keys.groups.into_iter().map(|group| Operation::Members { group, result: None });
    names.chain(groups).chain(generator.register_reads()).collect()
}

/// The rules for retrying a read.
#[derive(Clone, Copy)]
struct ReadPolicy {
    /// Until this time, a read is retried any number of times, because healing a partition may
    /// cause another election. Afterwards, a read is given up after [`READ_TRIES`] attempts.
    retry_until: Instant,
    /// No request starts after this time.
    deadline: Instant,
    /// True if only the leader serves, so that a client tries the next node after a failure.
    searches_leader: bool,
}

/// Performs the reads of one client in order. Returns the number that were left at the deadline.
async fn read_share(
    run: Arc<TaskContext>,
    mut caller: ClientProcess,
    mut reads: VecDeque<Operation>,
    policy: ReadPolicy,
) -> usize {
    let mut failures = 0;
    while let Some(read) = reads.front()
        && Instant::now() < policy.deadline
    {
        if !try_read(&run, &mut caller, read).await {
            failures += 1;
            if policy.searches_leader {
                move_to_next_node(&run, &mut caller);
            }
            sleep(READ_PAUSE).await;
            if failures < READ_TRIES || Instant::now() < policy.retry_until {
                continue;
            }
        }

        // The read has succeeded, or is given up.
        reads.pop_front();
        failures = 0;
    }
    reads.len()
}

/// Returns true if the read has succeeded.
async fn try_read(run: &RunContext, caller: &mut ClientProcess, read: &Operation) -> bool {
    matches!(run.call(caller, read).await, Completion::Ok(_))
}

fn move_to_next_node(run: &RunContext, caller: &mut ClientProcess) {
    let node = next_node(&run.majority_nodes(), caller.node);
    run.connect(caller, node);
}

//! Verifies that partitions are real: every node probes all its links, and the results are compared
//! with the active faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use crate::run::workload::context::RunContext;
use crate::run::workload::observer::at_all;
use crate::shared::faults::actions::DirectedLink;
use crate::shared::faults::active::ActiveFaults;
use crate::shared::history::Operation;
use crate::shared::system::Reach;

/// How long one node may take to probe its links. Nodes are busy, and a blocked link has to time
/// out.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long links may take to change. After a partition, nodes have much to exchange.
const CHANGE_TIMEOUT: Duration = Duration::from_millis(2_000);

/// How a partition behaved until the probes confirmed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbedPartition {
    Held,
    /// An earlier probe crossed the partition, so the partition is certain only from now on.
    Leaked,
}

/// Probes all links until they match the active faults, or until shortly after `until`. `cut` lists
/// the links that were just blocked. The error lists the remaining differences.
pub async fn probe(
    run: &Arc<RunContext>,
    partition: &[DirectedLink],
    until: Option<Instant>,
) -> Result<ProbedPartition, String> {
    let mut probed = ProbedPartition::Held;
    let latest = Instant::now() + CHANGE_TIMEOUT;
    let end = until.map_or(latest, |until| until.min(latest));
    loop {
        let active = run.active_faults().clone();
        let try_links = |run: Arc<RunContext>, node| async move {
            run.running.reached(node, Instant::now() + PROBE_TIMEOUT).await
        };
        let responses = at_all(run, try_links).await;
        if responses
            .iter()
            .any(|(node, reach)| reach.as_ref().is_ok_and(|reach| crosses(partition, *node, reach)))
        {
            probed = ProbedPartition::Leaked;
        }
        if *run.active_faults() != active {
            // Another fault began or ended, and its own probe will cover all links.
            if Instant::now() >= latest {
                return Ok(probed);
            }
            continue;
        }
        let differences = responses.iter().filter_map(|(node, reach)| match reach {
            Ok(reach) => difference(&active, *node, reach),
            Err(error) => Some(format!("node {node} did not probe its links: {error:#}")),
        });
        let differences = differences.collect::<Vec<_>>();
        if differences.is_empty() || Instant::now() >= end {
            let reached = responses.into_iter().filter_map(|(node, reach)| {
                let reach = reach.ok()?;
                Some((node, reach.fully.union(&reach.partly).copied().collect()))
            });
            let reached = reached.collect::<BTreeMap<_, _>>();
            run.recorder.nemesis(Operation::Probe { reached, as_intended: differences.is_empty() });
            return if differences.is_empty() { Ok(probed) } else { Err(differences.join("; ")) };
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns whether a node's probe got through one of these links.
fn crosses(partition: &[DirectedLink], node: NodeId, reach: &Reach) -> bool {
    let mut heard_by =
        reach.fully.iter().chain(&reach.partly).chain(reach.heard_by.iter().flatten());
    heard_by.any(|peer| partition.contains(&(node, *peer)))
}

/// Compares the peers that a node reaches with those that it should reach.
fn difference(active: &ActiveFaults, node: NodeId, reach: &Reach) -> Option<String> {
    // A probe of a stopped node, or over a lossy or slow link, may either succeed or fail.
    let counts = |peer: &NodeId| active.is_up(*peer) && active.has_no_loss_or_delay(node, *peer);
    let counted =
        |peers: &BTreeSet<NodeId>| peers.iter().copied().filter(counts).collect::<BTreeSet<_>>();
    let fully = counted(&reach.fully);
    let partly = counted(&reach.partly);
    let wanted = counted(&active.reach(node));
    if !partly.is_empty() || fully != wanted {
        return Some(format!(
            "node {node} reaches {fully:?} fully and {partly:?} partly, but should reach {wanted:?}"
        ));
    }
    let heard_by = counted(reach.heard_by.as_ref()?);
    let wanted = counted(&active.heard_by(node));
    (heard_by != wanted).then(|| {
        format!("node {node} can send to {heard_by:?}, but should be able to send to {wanted:?}")
    })
}

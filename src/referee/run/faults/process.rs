//! Processes that are killed or paused.

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::family::*;
use crate::run::history::NOT_STARTED;
use crate::run::system::StartFailure;

/// Longer than any other fault that may keep killed nodes from serving.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const KILL: FaultSpec = FaultSpec::new(
    "kill",
    "a minority killed",
    One(ByLeader(|nodes, leader, others| Kill { nodes: nodes.minority_with(leader, others) }.into())),
);

pub(super) const KILL_ALL: FaultSpec =
    FaultSpec::new("kill-all", "all killed", One(BySeed(|nodes| Kill { nodes: nodes.all.clone() }.into())));

/// The leader is paused for longer than its followers wait for it.
pub(super) const PAUSE: FaultSpec =
    FaultSpec::new("pause", "the leader paused", One(ByLeader(|_, leader, _| Pause { nodes: vec![leader] }.into())));

/// SIGKILL, and later a start on the same disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kill {
    pub nodes: Vec<NodeId>,
}

impl Action for Kill {
    const EFFECT: NodeEffect = NodeEffect::Ends;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        kill(run, &self.nodes).await
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        restart(run, &self.nodes).await
    }
}

/// SIGSTOP, and later SIGCONT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub nodes: Vec<NodeId>,
}

impl Action for Pause {
    const EFFECT: NodeEffect = NodeEffect::Pauses;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        on_all(&self.nodes, "pausing", TIMEOUT, |node| run.running.pause(node)).await
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        on_all(&self.nodes, "resuming", TIMEOUT, |node| run.running.resume(node)).await
    }
}

/// Kills the nodes concurrently. Otherwise the last ones would have time to save what they lack.
pub(super) async fn kill(run: &RunContext, nodes: &[NodeId]) -> ActionResult {
    try_join_all(nodes.chunks(1).map(|one| on_all(one, "killing", TIMEOUT, |node| run.running.kill(node)))).await?;
    installed("")
}

/// Starts killed nodes again, all at once: a node may need the others before it can serve.
///
/// A node that exits instead stays down for the rest of the run, and the details say so. The others
/// may then never serve, so they get only a few more seconds.
pub(super) async fn restart(run: &RunContext, nodes: &[NodeId]) -> ActionResult {
    let restart = async |node: NodeId| (node, within(RESTART_TIMEOUT, run.running.restart(node)).await);
    let mut restarts = nodes.iter().copied().map(restart).collect::<FuturesUnordered<_>>();
    let (mut failures, mut limit) = (Vec::new(), Duration::MAX);
    while let Ok(Some((node, result))) = timeout(limit, restarts.next()).await {
        let Err(error) = result else { continue };
        let StartFailure(last_message) =
            error.downcast().map_err(|error| NemesisError::new(format!("restarting node {node}"), error))?;
        run.active_faults().set_failed(node);
        failures.push(format!("server {node} {NOT_STARTED}: {last_message}"));
        limit = TIMEOUT;
    }
    installed(failures.join("; "))
}

//! Members that are replaced, and leaders that hand over.

use super::family::*;
use super::process::kill;

/// How long it may take to remove a member and to add another one.
pub(super) const REPLACE_TIMEOUT: Duration = Duration::from_secs(40);

/// A node is removed for good and another one takes its place: once the leader, once another node.
pub(super) const MEMBERSHIP: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new("membership", "one replaced", Alternate([REPLACE_LEADER, REPLACE_FOLLOWER]))
};

const REPLACE_LEADER: Target = ByLeader(|_, leader, _| Replace { nodes: vec![leader] }.into());
pub(super) const REPLACE_FOLLOWER: Target = ByLeader(|_, _, others| Replace { nodes: vec![others[0]] }.into());

pub(super) const TRANSFER: FaultSpec =
    FaultSpec::new("transfer", "the leader changed", One(ByLeader(|_, _, others| Transfer { to: others[0] }.into())));

/// SIGKILL and removal for good, and later a new member with an empty disk in the same place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replace {
    pub nodes: Vec<NodeId>,
}

impl Action for Replace {
    const EFFECT: NodeEffect = NodeEffect::Removes;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        kill(run, &self.nodes).await?;
        match on_all(&self.nodes, "removing", TIMEOUT, |node| run.running.remove(node)).await {
            // The removal needs a majority. Without one, it is repeated when the new member comes.
            Err(error) => installed(format!("not removed yet: {error}")),
            removed => removed,
        }
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        on_all(&self.nodes, "replacing", REPLACE_TIMEOUT, |node| run.running.replace(node)).await
    }
}

/// A change of the leader. There is nothing to undo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    pub to: NodeId,
}

impl Action for Transfer {
    const EFFECT: NodeEffect = NodeEffect::Runs;

    fn nodes(&self) -> Vec<NodeId> {
        vec![self.to]
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        match within(TIMEOUT, run.running.transfer(self.to)).await {
            Ok(()) => installed(""),
            Err(error) => uncertain(format!("{error:#}")),
        }
    }

    async fn end(&self, _: &RunContext, _: &Fault) -> ActionResult {
        installed("")
    }
}

//! Wall clocks that are wrong.

use super::family::*;

/// The jump of Jepsen's clock faults. Both offsets are far longer than any lease here.
const JUMP_MS: i64 = 288_000;
const SWING_MS: i64 = 20_000;
/// How long a swinging clock stays on one side.
const SWING_FOR_MS: u64 = 600;

/// Wall clocks jump, and then swing to and fro.
pub(super) const SKEW: FaultSpec = FaultSpec::new("skew", "with wrong clocks", Several(jump_and_swing));

fn jump_and_swing(from: u64, until: u64, _: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let half = from.midpoint(until);
    let swings = [BySeed(|nodes| skew(nodes, -SWING_MS)), BySeed(|nodes| skew(nodes, SWING_MS))].into_iter().cycle();
    let begins = (0..(until - half) / SWING_FOR_MS).map(|swing| half + swing * SWING_FOR_MS);
    let swings = swings.zip(begins).map(|(target, at)| (target, at, Some(at + SWING_FOR_MS)));
    [(BySeed(|nodes| skew(nodes, JUMP_MS)), from, Some(half))].into_iter().chain(swings).collect()
}

/// Sets a minority off by that much, and one other node by as much in the other direction.
fn skew(nodes: &Candidates, by: i64) -> FaultAction {
    let mut offsets_ms = nodes.shuffled[..nodes.minority].iter().map(|node| (*node, by)).collect::<Vec<_>>();
    offsets_ms.push((nodes.shuffled[nodes.minority], -by));
    offsets_ms.sort_unstable();
    Skew { offsets_ms }.into()
}

/// Wall clocks that are off by some milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skew {
    pub offsets_ms: Vec<(NodeId, i64)>,
}

impl Action for Skew {
    const EFFECT: NodeEffect = NodeEffect::Runs;

    fn nodes(&self) -> Vec<NodeId> {
        self.offsets_ms.iter().map(|(node, _)| *node).collect()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        set_clocks(run, self.nodes()).await
    }

    async fn end(&self, run: &RunContext, fault: &Fault) -> ActionResult {
        run.active_faults().end(fault.id);
        set_clocks(run, self.nodes()).await
    }
}

/// Puts the clocks of these nodes into the state that the active faults give them.
async fn set_clocks(run: &RunContext, nodes: Vec<NodeId>) -> ActionResult {
    // One fault may end while another one begins.
    let _turn = run.turn.lock().await;
    for node in nodes {
        let offset_ms = run.active_faults().clock_offset(node);
        if let Err(error) = within(TIMEOUT, run.running.skew(node, offset_ms)).await {
            return uncertain(format!("the clock of node {node}: {error:#}"));
        }
    }
    installed("")
}

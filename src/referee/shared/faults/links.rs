//! The faults that degrade the network without partitioning it: lossy links, slow links, and
//! responses that never reach the client. Each of them hits the whole cluster.

use super::actions::{Delay, DropResponses, FaultAction, Lose};
use super::spec::FaultSpec;
use super::spec::FaultSteps::One;
use super::target::Candidates;
use super::target::Target::BySeed;

/// Enough loss to have an effect, but not enough to make a link unusable.
const LOSS_PERCENT: u8 = 20;
/// The delay of a message, in each direction.
const DELAY_MS: u32 = 60;
/// The share of responses that are dropped. It is low because each lost response to a write leaves
/// an operation open until the end of the history.
const LOST_RESPONSES_PERCENT: u8 = 10;

/// Some of the messages between the nodes are lost.
pub(super) const LOSS: FaultSpec = FaultSpec::new("loss", One(BySeed(lose_messages)));

pub(super) fn lose_messages(nodes: &Candidates) -> FaultAction {
    Lose { links: nodes.all_links(), percent: LOSS_PERCENT }.into()
}

/// All messages between the nodes arrive late.
pub(super) const DELAY: FaultSpec = FaultSpec::new("delay", One(BySeed(delay_messages)));

fn delay_messages(nodes: &Candidates) -> FaultAction {
    Delay { links: nodes.all_links(), ms: DELAY_MS }.into()
}

/// The clients' requests are executed, but some of the responses are lost.
pub(super) const DROP_RESPONSE: FaultSpec =
    FaultSpec::new("drop-response", One(BySeed(drop_responses)));

fn drop_responses(nodes: &Candidates) -> FaultAction {
    DropResponses { nodes: nodes.all.clone(), percent: LOST_RESPONSES_PERCENT }.into()
}

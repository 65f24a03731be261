//! Lossy links, slow links, and responses that never reach the client.

use super::actions::{Delay, DropResponses, Lose};
use super::spec::FaultSpec;
use super::spec::FaultSteps::One;
use super::target::Target;
use super::target::Target::BySeed;

/// Enough loss to have an effect, but not enough to make a link unusable.
const LOSS_PERCENT: u8 = 20;
const DELAY_MS: u32 = 60;
/// This is low because each lost response to a write leaves an operation open until the end of the
/// history.
const LOST_RESPONSES_PERCENT: u8 = 10;

pub(super) const LOSE: Target =
    BySeed(|nodes| Lose { links: nodes.links(|_| true), percent: LOSS_PERCENT }.into());
pub(super) const LOSS: FaultSpec = FaultSpec::new("loss", One(LOSE));

pub(super) const DELAY: FaultSpec = FaultSpec::new(
    "delay",
    One(BySeed(|nodes| Delay { links: nodes.links(|_| true), ms: DELAY_MS }.into())),
);

/// Requests are executed, but their responses are lost.
pub(super) const DROP_RESPONSE: FaultSpec = FaultSpec::new(
    "drop-response",
    One(BySeed(|nodes| {
        DropResponses { nodes: nodes.all.clone(), percent: LOST_RESPONSES_PERCENT }.into()
    })),
);

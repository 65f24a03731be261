//! Bad links, and answers that never reach the client.

use tokio::time::{Instant, sleep};

use super::family::*;

/// Enough loss to be felt, and too little to stop a link.
const LOSS_PERCENT: u8 = 20;
const DELAY_MS: u32 = 60;
/// Few, because every lost answer to a write leaves a call open to the end of the history.
const LOST_ANSWERS_PERCENT: u8 = 10;
/// How long to retry before the run is given up: a busy node may not accept new links at once.
const RETRY_FOR: Duration = Duration::from_secs(5);

pub(super) const LOSE: Target = BySeed(|nodes| Lose { links: nodes.links(|_| true), percent: LOSS_PERCENT }.into());
pub(super) const LOSS: FaultSpec = FaultSpec::new("loss", "with links that lose messages", One(LOSE));

pub(super) const DELAY: FaultSpec = FaultSpec::new(
    "delay",
    "with slow links",
    One(BySeed(|nodes| Delay { links: nodes.links(|_| true), ms: DELAY_MS }.into())),
);

/// Calls are carried out, and their answers are lost.
pub(super) const DROP_RESPONSE: FaultSpec = FaultSpec::new(
    "drop-response",
    "with answers lost",
    One(BySeed(|nodes| DropAnswers { nodes: nodes.all.clone(), percent: LOST_ANSWERS_PERCENT }.into())),
);

/// Links that lose a part of the messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lose {
    pub links: Vec<DirectedLink>,
    pub percent: u8,
}

/// Links that are slower by some milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delay {
    pub links: Vec<DirectedLink>,
    pub ms: u32,
}

impl LinkAction for Lose {}
impl LinkAction for Delay {}

/// Marks actions that only change links. `ActiveFaults::links` says how.
pub(super) trait LinkAction {}

impl<T: LinkAction> Action for T {
    const EFFECT: NodeEffect = NodeEffect::Runs;

    fn nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        set_links(run, "cutting").await
    }

    async fn end(&self, run: &RunContext, fault: &Fault) -> ActionResult {
        run.active_faults().end(fault.id);
        let result = set_links(run, "healing").await;
        if result.is_err() {
            // The links are still broken, and can be repaired at the end of the run.
            run.active_faults().begin(fault);
        }
        result
    }
}

/// Nodes of which a part of the answers never reaches the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropAnswers {
    pub nodes: Vec<NodeId>,
    pub percent: u8,
}

impl Action for DropAnswers {
    const EFFECT: NodeEffect = NodeEffect::Runs;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        // The referee's clients drop the answers themselves. This begins a new count.
        run.answers_dropped();
        installed("")
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        match run.answers_dropped() {
            0 => uncertain("no answer came that could have been dropped"),
            _ => installed(""),
        }
    }
}

/// Puts the links into the state that the active faults give them.
pub(super) async fn set_links(run: &RunContext, doing: &str) -> ActionResult {
    // Each call sets all links, so two at once could undo each other.
    let _turn = run.turn.lock().await;
    let end = Instant::now() + RETRY_FOR;
    loop {
        let links = run.active_faults().links();
        match within(TIMEOUT, run.running.set_links(&links)).await {
            Ok(()) => return installed(""),
            Err(_) if Instant::now() < end => sleep(Duration::from_millis(100)).await,
            Err(error) => return Err(NemesisError::new(doing, error)),
        }
    }
}

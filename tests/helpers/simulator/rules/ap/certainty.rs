//! A node is sure exactly when protocol A15 allows it, and says so to clients and peers.

use anyhow::{Result, ensure};
use quorate_api::NodeId;
use quorate_gossip::Message;
use quorate_gossip::insight::{Observation, StepInsight};

use super::{Check, Context};

const UNSURE_FOR_MS: u64 = 10_000;
/// A node was paused if it has taken no step for this long.
const PAUSE_MS: u64 = 1_500;

/// The situation at the end of the last step.
#[derive(Default)]
pub struct Certainty {
    stepped_ms: u64,
    has_majority: bool,
    serves_clients: bool,
    /// True if the node has the state of a sure peer, and has not been cut off since.
    has_sure_state: bool,
    sure_from_ms: Option<u64>,
}

impl Check for Certainty {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Updated { .. } => {
                for change in at.node.changed_peers.iter().filter(|change| change.after.is_alive) {
                    let end = at.node.pull_ends.get(&change.after.node);
                    self.has_sure_state |= end.is_some_and(|end| end.is_sure);
                }
            }
            Observation::Stepped(step) => {
                self.update(at, step);
                self.check(step.is_sure, at.node.now_ms)?;
            }
            Observation::Provenance(provenance, now) => {
                self.check(provenance.is_sure == Some(true), now.ms)?;
                ensure!(
                    provenance.peers == Some(at.node.alive_voters()),
                    "counts the wrong voters in {provenance:?} (protocol A15)"
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn observe_sent(&mut self, at: &Context, _to: NodeId, message: &Message) -> Result<()> {
        match message {
            Message::Operations(page) => self.check(page.is_sure, at.node.now_ms),
            _ => Ok(()),
        }
    }
}

impl Certainty {
    fn update(&mut self, at: &Context, step: &StepInsight) {
        let now_ms = at.node.now_ms;
        let was_paused = now_ms >= self.stepped_ms + PAUSE_MS;
        let has_majority = at.node.has_majority();
        if was_paused || (self.has_majority && !has_majority) {
            self.has_sure_state = false;
        }

        if was_paused || !has_majority {
            self.sure_from_ms = Some(now_ms + UNSURE_FOR_MS);
        } else if !self.serves_clients {
            self.sure_from_ms = Some(now_ms + if self.has_sure_state { 0 } else { UNSURE_FOR_MS });
        }
        self.stepped_ms = now_ms;
        self.has_majority = has_majority;
        self.serves_clients = at.node.is_serving && step.is_open_to_clients;
    }

    fn check(&self, says_sure: bool, now_ms: u64) -> Result<()> {
        let is_sure = self.serves_clients
            && self.sure_from_ms.is_some_and(|from_ms| now_ms >= from_ms)
            && now_ms < self.stepped_ms + PAUSE_MS;
        ensure!(
            says_sure == is_sure,
            "says that it is {} at {now_ms} ms of its clock, but may be sure from {:?} ms \
             (protocol A15)",
            if says_sure { "sure" } else { "unsure" },
            self.sure_from_ms
        );
        Ok(())
    }
}

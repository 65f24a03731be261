//! A node is sure exactly when protocol A15 allows it, and says so to clients and peers.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::NodeId;
use quorate_gossip::Message;
use quorate_gossip::insight::{Observation, StepInsight};

use super::{Check, Context};

const UNSURE_FOR_MS: u64 = 10_000;
/// A node was paused if it has taken no step for this long.
const PAUSE_MS: u64 = 1_500;
const STUCK_AFTER_MS: u64 = 3_000;

/// A node learns of its peers' progress in several ways, and this check follows only one of them.
/// It therefore keeps two bounds, which are equal while the peers confirm all pushes.
#[derive(Default)]
pub struct Certainty {
    /// The certainty if no peer is stuck. The node must not be sure any sooner.
    best_case: Bound,
    /// The certainty if every peer with an overdue confirmation is stuck. The node must not be
    /// unsure any longer.
    worst_case: Bound,
    /// The time of the first push to each peer since it last confirmed all operations.
    unconfirmed_since_ms: BTreeMap<NodeId, u64>,
}

/// One bound of the certainty, as of the last step.
#[derive(Default)]
struct Bound {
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
                    let has_sure_state = end.is_some_and(|end| end.is_sure);
                    self.best_case.has_sure_state |= has_sure_state;
                    self.worst_case.has_sure_state |= has_sure_state;
                }
            }
            Observation::Received(from, Message::Confirmed { last }) => {
                let me = at.node.me;
                if last.incarnation == me && last.number >= at.table.version().get(me) {
                    self.unconfirmed_since_ms.remove(from);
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

    fn observe_sent(&mut self, at: &Context, to: NodeId, message: &Message) -> Result<()> {
        match message {
            Message::Operations(page) => self.check(page.is_sure, at.node.now_ms),
            Message::Push { .. } => {
                self.unconfirmed_since_ms.entry(to).or_insert(at.node.now_ms);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl Certainty {
    fn update(&mut self, at: &Context, step: &StepInsight) {
        let may_be_stuck = |peer| {
            let since_ms = self.unconfirmed_since_ms.get(&peer);
            since_ms.is_some_and(|since_ms| at.node.now_ms >= since_ms + STUCK_AFTER_MS)
        };
        self.best_case.update(at, step, at.node.has_majority());
        self.worst_case.update(at, step, at.node.has_majority_without(may_be_stuck));
    }

    fn check(&self, says_sure: bool, now_ms: u64) -> Result<()> {
        let bound = if says_sure { &self.best_case } else { &self.worst_case };
        ensure!(
            says_sure == bound.is_sure(now_ms),
            "says that it is {} at {now_ms} ms of its clock, but may be sure from {:?} ms \
             (protocol A15)",
            if says_sure { "sure" } else { "unsure" },
            bound.sure_from_ms
        );
        Ok(())
    }
}

impl Bound {
    fn update(&mut self, at: &Context, step: &StepInsight, has_majority: bool) {
        let now_ms = at.node.now_ms;
        let was_paused = now_ms >= self.stepped_ms + PAUSE_MS;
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

    fn is_sure(&self, now_ms: u64) -> bool {
        self.serves_clients
            && self.sure_from_ms.is_some_and(|from_ms| now_ms >= from_ms)
            && now_ms < self.stepped_ms + PAUSE_MS
    }
}

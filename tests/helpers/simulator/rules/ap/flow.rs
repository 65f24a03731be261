//! A node pushes its operations immediately, compares vectors once a second, and never sends more
//! than its window allows (protocol "Replication", "State transfer", "Flow control").

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use quorate_api::NodeId;
use quorate_gossip::insight::{DialProgress, Observation, Operation, StepInsight};
use quorate_gossip::{Message, OpId};

use super::{Check, Context, own_messages};

const BATCH_BYTES: usize = 128 << 10;
const WINDOW_MAX: usize = 16;
/// A window doubles only if it has added less than this to a round trip.
const PROMPT_MS: u64 = 100;
const WINDOW_IDLE_MS: u64 = 5_000;
const TIMEOUT_MS_MIN: u64 = 500;
const COMPARE_PERIOD_MS: u64 = 1_000;

#[derive(Default)]
pub struct Flow {
    peers: BTreeMap<NodeId, PeerFlow>,
    /// The first operation that this step has created.
    created: Option<OpId>,
    has_ticked: bool,
    has_received: bool,
    /// True if this step has sent pushes or pages.
    has_sent: bool,
    /// The last time at which the node compared vectors, or had nobody to compare them with.
    compared_ms: u64,
}

#[derive(Default)]
struct PeerFlow {
    /// The pushes of this step by their last operation, because relays get copies.
    pushes: BTreeSet<u64>,
    pages: usize,
    unconfirmed: usize,
    pushed_ms: u64,
    /// True if the node may have given up its last pushes, because of a new connection or a pause.
    was_interrupted: bool,
    /// The largest window that the node can have, as a power of two, and when it was last timed.
    doublings: u32,
    timed_ms: u64,
    round_trip_ms: u64,
    /// When a full window was sent and, for pushes, its last operation.
    full_push: Option<(u64, u64)>,
    full_page_ms: Option<u64>,
    pull_id: Option<u64>,
}

impl Check for Flow {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Created(operation) => _ = self.created.get_or_insert(operation.id()),
            Observation::Ticking => self.has_ticked = true,
            // The rest of the step can make a peer reachable, but too late for this tick.
            Observation::Ticked { .. } if at.node.reachable().next().is_none() => {
                self.compared_ms = at.node.now_ms;
            }
            Observation::Dialled(node, DialProgress::Connected) => {
                self.peer(*node).was_interrupted = true;
            }
            Observation::Updated { .. } => {
                for change in at.node.changed_peers.iter().filter(|it| it.is_coming_or_going()) {
                    self.peer(change.after.node).was_interrupted = true;
                }
            }
            Observation::Received(from, message) => {
                self.has_received = true;
                self.peer(*from).receive(at, message);
            }
            Observation::Stepped(step) => return self.check_step(at, step),
            _ => {}
        }
        Ok(())
    }

    fn observe_sent(&mut self, at: &Context, to: NodeId, message: &Message) -> Result<()> {
        let now_ms = at.node.now_ms;
        let is_full_page = match message {
            Message::Compare { .. } => {
                self.compared_ms = now_ms;
                return Ok(());
            }
            Message::Push { operations } => return self.check_push(at, to, operations),
            Message::Operations(page) => page.more,
            Message::State(page) => page.delta.upto.is_some(),
            _ => return Ok(()),
        };

        self.has_sent = true;
        let peer = self.peer(to);
        peer.pages += 1;
        if is_full_page {
            peer.full_page_ms = Some(now_ms);
        }
        Ok(())
    }
}

impl Flow {
    fn peer(&mut self, node: NodeId) -> &mut PeerFlow {
        self.peers.entry(node).or_default()
    }

    fn check_push(&mut self, at: &Context, to: NodeId, operations: &[Operation]) -> Result<()> {
        ensure!(at.node.reaches(to), "pushes to node {to}, which is down (protocol A1)");
        let bytes = operations.iter().map(Operation::weight).sum::<usize>();
        ensure!(
            operations.len() == 1 || bytes <= BATCH_BYTES,
            "pushes {bytes} bytes in one message (protocol \"Flow control\")"
        );
        self.has_sent = true;
        self.peer(to).pushes.extend(operations.last().map(|last| last.id().number));
        Ok(())
    }

    fn check_step(&mut self, at: &Context, step: &StepInsight) -> Result<()> {
        let has_ticked = std::mem::take(&mut self.has_ticked);
        // After a pause, one step sends the messages of a tick and then handles a response.
        let was_paused = std::mem::take(&mut self.has_received) && has_ticked;
        ensure!(
            !has_ticked || at.node.now_ms < self.compared_ms + COMPARE_PERIOD_MS,
            "has not compared its vector for a second (protocol \"Replication\")"
        );

        // An operation that the log has already dropped reaches the peers in a state transfer.
        if let Some(created) = self.created.take().filter(|id| at.table.is_in_log(*id)) {
            for node in at.node.reachable() {
                let peer = self.peer(node);
                ensure!(
                    !peer.pushes.is_empty() || peer.unconfirmed > 0 || peer.was_interrupted,
                    "does not push {created} to node {node} (protocol \"Replication\")"
                );
            }
        }

        if std::mem::take(&mut self.has_sent) {
            let mut sent = own_messages(step.effects, at.node.me.node);
            ensure!(
                !step.is_merging || !sent.any(|(_, message)| matches!(message, Message::State(_))),
                "sends a page of its state while it is merging (protocol \"State transfer\")"
            );
            for (node, peer) in &mut self.peers {
                peer.check_window(at, *node, was_paused)?;
            }
        }
        Ok(())
    }
}

impl PeerFlow {
    fn receive(&mut self, at: &Context, message: &Message) {
        let now_ms = at.node.now_ms;
        let full_ms = match message {
            Message::Pong { ping, .. } if ping.incarnation == at.node.me.bits => {
                self.round_trip_ms = now_ms - ping.sent_ms;
                None
            }
            Message::Confirmed { last } if last.incarnation == at.node.me => {
                self.unconfirmed = self.unconfirmed.saturating_sub(1);
                self.full_push.take_if(|(_, number)| last.number >= *number).map(|(ms, _)| ms)
            }
            // A peer repeats a request only after a timeout.
            Message::Pull { id, .. } if self.pull_id.replace(*id) == Some(*id) => {
                self.doublings = 0;
                None
            }
            Message::Pull { .. } => self.full_page_ms.take(),
            _ => None,
        };

        if let Some(full_ms) = full_ms {
            self.doublings += u32::from(now_ms < full_ms + self.round_trip_ms + PROMPT_MS);
            self.doublings = self.doublings.min(WINDOW_MAX.ilog2());
            self.timed_ms = now_ms;
        }
    }

    fn check_window(&mut self, at: &Context, node: NodeId, was_paused: bool) -> Result<()> {
        let now_ms = at.node.now_ms;
        let pushes = std::mem::take(&mut self.pushes);
        let batches = std::mem::take(&mut self.pages).max(pushes.len());
        if batches > 0 && now_ms >= self.timed_ms + WINDOW_IDLE_MS {
            self.doublings = 0;
        }
        ensure!(
            batches <= 1 << self.doublings || was_paused,
            "sends node {node} {batches} batches, more than its window (protocol \"Flow control\")"
        );

        let Some(last) = pushes.last() else { return Ok(()) };
        let waited_ms = now_ms - self.pushed_ms;
        ensure!(
            self.unconfirmed == 0 || self.was_interrupted || waited_ms >= TIMEOUT_MS_MIN,
            "pushes to node {node} again after {waited_ms} ms without a confirmation (protocol \
             \"Flow control\")"
        );
        self.unconfirmed = pushes.len();
        self.pushed_ms = now_ms;
        self.was_interrupted = was_paused;
        self.full_push = (*last < at.table.version().get(at.node.me)).then_some((now_ms, *last));
        Ok(())
    }
}

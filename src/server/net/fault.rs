//! Network faults that a test injects into this node's links, for each peer and direction. They
//! apply equally to gossip, Raft and all other peer traffic.
//!
//! A fault imitates what a program would see over TCP, which retransmits lost packets. No message
//! is therefore ever skipped:
//!
//! | fault   | effect on a message                             |
//! |---------|-------------------------------------------------|
//! | `drop`  | waits until the fault is removed (*healed*)     |
//! | `delay` | arrives later by that time                      |
//! | `loss`  | with that probability, arrives 200 ms later too |
//!
//! This file decides the effect on each message, and `connection.rs` applies it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::NodeId;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::sync::watch;

/// The delay of a frame that a lossy link drops. TCP retransmits lost bytes, so a loss appears as a
/// delay of Linux's minimum retransmission timeout.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// The fault on one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct InjectedFault {
    /// True if all packets are dropped, as in a partition.
    pub drop: bool,
    pub delay: Duration,
    /// The fraction of messages that are lost, from 0 to 1.
    pub loss: f64,
}

/// A direction of a link, as seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Outgoing,
    Incoming,
}

type Faults = BTreeMap<(NodeId, Direction), InjectedFault>;

/// The active faults. Clones share them, and a change also affects messages in flight.
#[derive(Clone)]
pub struct FaultTable {
    faults: watch::Sender<Arc<Faults>>,
    rng: Arc<Mutex<StdRng>>,
}

/// The effect of the faults on one message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FaultEffect {
    Pass,
    Delay(Duration),
    /// The frame waits until the link is healed.
    Partition,
}

impl FaultTable {
    /// Returns a table without faults. `seed` decides which messages a lossy link will lose.
    pub fn new(seed: u64) -> Self {
        Self {
            faults: watch::Sender::default(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
        }
    }

    /// Replaces all faults.
    pub fn set(&self, faults: impl IntoIterator<Item = ((NodeId, Direction), InjectedFault)>) {
        let faults = faults.into_iter().filter(|(_, fault)| *fault != InjectedFault::default());
        self.faults.send_replace(Arc::new(faults.collect()));
    }

    /// Returns all active faults.
    pub fn all(&self) -> BTreeMap<(NodeId, Direction), InjectedFault> {
        self.faults.borrow().as_ref().clone()
    }

    /// Decides the effect on a message that is sent or received now. On a lossy link, each call
    /// draws a random number.
    pub(super) fn effect(&self, peer: NodeId, direction: Direction) -> FaultEffect {
        let fault = self.faults.borrow().get(&(peer, direction)).copied().unwrap_or_default();
        if fault.drop {
            return FaultEffect::Partition;
        }

        let loss = fault.loss.clamp(0.0, 1.0);
        let is_lost = loss > 0.0 && self.rng.lock().expect("no panic while held").random_bool(loss);
        if is_lost {
            FaultEffect::Delay(fault.delay + RETRANSMISSION_DELAY)
        } else if !fault.delay.is_zero() {
            FaultEffect::Delay(fault.delay)
        } else {
            FaultEffect::Pass
        }
    }

    /// Waits until none of these directions is partitioned.
    pub(super) async fn wait_until_healed(&self, peer: NodeId, directions: &[Direction]) {
        let mut faults = self.faults.subscribe();
        let is_healed = |faults: &Arc<Faults>| {
            let mut on_link =
                directions.iter().filter_map(|&direction| faults.get(&(peer, direction)));
            on_link.all(|fault| !fault.drop)
        };

        // This fails only if the table has been dropped, and `self` keeps the table alive.
        let _ = faults.wait_for(is_healed).await;
    }
}

//! The settings of one node.

use std::collections::BTreeSet;

use quorate_api::NodeId;
use quorate_api::injected_bugs::InjectedBugs;

use crate::crdt::rank::RankPolicy;
use crate::crdt::version_vector::Incarnation;
use crate::message::BATCH_BYTES_MAX;

/// The default for [`CoreConfig::kept_bytes`]: 32 MiB.
const KEPT_BYTES_DEFAULT: usize = 32 << 20;

/// The settings of a [`Core`](crate::Core). Start from [`CoreConfig::new`].
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The id of this process: the node's id, and random bits that are new at each start.
    pub incarnation: Incarnation,
    /// The other members of the cluster.
    pub peers: Vec<NodeId>,
    /// Nodes that were permanently removed from the cluster.
    pub removed: BTreeSet<NodeId>,
    /// True if the cluster has not accepted this node as a member yet. Until it has, no peer sends
    /// its state, so the node does not serve requests.
    pub is_joining: bool,
    /// True if clients can reach this node from the start. Otherwise, call
    /// [`crate::Core::open_to_clients`] once they can.
    pub is_open_to_clients: bool,
    /// The rule that resolves conflicts. It must be the same on all nodes.
    pub policy: RankPolicy,
    /// Maximum number of operations retained for lagging peers. A peer that needs an older
    /// operation gets a copy of the whole state instead.
    pub kept_operations: usize,
    /// Maximum size of the retained operations in bytes. The same limit applies separately to
    /// conflict records.
    pub kept_bytes: usize,
    /// The approximate size in bytes of one batch of the operations or state that a lagging peer
    /// fetches. A response has up to 16 batches.
    pub page_bytes: usize,
    /// The seed for the random choice of peers with which to compare state, or through which to
    /// relay.
    pub seed: u64,
    /// The bugs that a test injects.
    #[doc(hidden)]
    pub bugs: InjectedBugs,
}

impl CoreConfig {
    /// Returns the default settings for a member of a cluster.
    pub fn new(incarnation: Incarnation, peers: Vec<NodeId>) -> Self {
        Self {
            incarnation,
            peers,
            removed: BTreeSet::new(),
            is_joining: false,
            is_open_to_clients: true,
            policy: RankPolicy::default(),
            kept_operations: usize::MAX,
            kept_bytes: KEPT_BYTES_DEFAULT,
            page_bytes: BATCH_BYTES_MAX,
            seed: incarnation.bits,
            bugs: Default::default(),
        }
    }
}

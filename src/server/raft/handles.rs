//! The shared state of a `cp` node.
//!
//! A node consists of *parts*, such as the elector, the RPC server and the registry. Most of them
//! need openraft, the log or the network. Startup bundles the handles to those in [`RaftHandles`],
//! and passes the bundle to the constructor of each part.

use std::sync::Arc;

use quorate_api::NodeId;
use quorate_api::injected_bugs::InjectedBugs;

use super::election::contacts::Contacts;
use super::election::leadership::Leadership;
use super::election::timing::Timing;
use super::lease::timers::LeaseClock;
use super::replication::pool::PeerPool;
use super::state_machine::{Raft, StateView};
use super::storage::disk_budget::DiskBudget;
use super::storage::log::store::LogStore;
use super::storage::trim::SlowFollowers;
use crate::env::Env;
use crate::net::transport::PeerTransport;

/// openraft, and the state that its log, its state machine and its network share with the node.
///
/// - Only the node keeps all of these. A part clones those that it needs, so that its fields show
///   what it can touch.
/// - No handle refers to a part that is built from it. The log closes when its last handle is
///   dropped, so a reference cycle would keep the data directory locked.
pub struct RaftHandles {
    /// This node's id.
    pub node: NodeId,
    pub raft: Raft,
    /// The leader, as far as this node knows.
    pub leadership: Arc<Leadership>,

    pub log: LogStore,
    /// The space on the data disk, and how much of it is in use.
    pub disk: DiskBudget,
    /// The table and the membership, as far as this node has applied the log.
    pub view: StateView,
    /// The timers by which a leader expires leases.
    pub lease_clock: Arc<LeaseClock>,

    pub transport: PeerTransport,
    /// The shared connections to every peer.
    pub pool: Arc<PeerPool>,
    /// This node's recent contact with each peer.
    pub contacts: Arc<Contacts>,
    /// Decides which followers are so far behind that they get a snapshot instead of log entries.
    pub slow_followers: Arc<SlowFollowers>,

    /// The clock, the disk and the randomness, which the simulation replaces.
    pub env: Env,
    pub timing: Timing,
    /// The bugs that a test has switched on deliberately.
    pub bugs: InjectedBugs,
}

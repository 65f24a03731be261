//! The handles from which the parts of a `cp` node are built.

use std::sync::Arc;

use quorate_api::NodeId;
use quorate_api::injected_bugs::InjectedBugs;

use super::election::contacts::Contacts;
use super::election::leadership::{Leadership, Timing};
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
    pub node: NodeId,
    pub raft: Raft,
    pub leadership: Arc<Leadership>,

    // The log and the state machine.
    pub log: LogStore,
    pub disk: DiskBudget,
    pub view: StateView,
    pub lease_clock: Arc<LeaseClock>,

    // The network.
    pub transport: PeerTransport,
    pub pool: Arc<PeerPool>,
    pub contacts: Arc<Contacts>,
    pub slow_followers: Arc<SlowFollowers>,

    pub env: Env,
    pub timing: Timing,
    pub bugs: InjectedBugs,
}

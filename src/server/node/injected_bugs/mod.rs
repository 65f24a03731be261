//! Injects bugs from outside the registries. Only test builds compile this directory.
//!
//! - [`registry`]: corrupted requests and responses
//! - [`wall_clock`]: leases that expire when the clock jumps forward
//! - [`disk`]: syncs that do nothing

pub mod disk;
pub mod registry;
pub mod wall_clock;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use self::disk::UnsyncedLog;
use self::registry::BuggyRegistry;
use super::config::Config;
use super::cp_slot::CpSlot;
use crate::env::Env;
use crate::env::sled::KEEPS_RANGE_SYNCS;
#[cfg(feature = "injected-bugs")]
use crate::gossip::{GossipBugs, GossipConfig, LeaseBug};
use crate::injected_bugs::InjectedBug;
use crate::service::Backends;

/// Returns the environment as a node with these injected bugs sees it.
pub fn wrap_env(config: &Config, env: Env) -> Env {
    if config.bugs.contains(&InjectedBug::RangeSyncs)
        || config.bugs.contains(&InjectedBug::LostFsync)
    {
        KEEPS_RANGE_SYNCS.store(true, Ordering::Relaxed);
    }
    if !config.bugs.contains(&InjectedBug::LostFsync) {
        return env;
    }
    Env {
        disk: Arc::new(UnsyncedLog { disk: env.disk, directory: config.data.join("raft") }),
        ..env
    }
}

/// Returns `cp` and `ap` as the clients of a node with these injected bugs see them.
pub fn wrap_registries(
    bugs: &[InjectedBug],
    env: &Env,
    cp: &Arc<CpSlot>,
    backends: Backends,
) -> Backends {
    let Some(cp) = cp.get().filter(|_| !bugs.is_empty()).map(|cp| cp.registry.clone()) else {
        return backends;
    };
    if bugs.contains(&InjectedBug::WallClockLeases) {
        tokio::spawn(wall_clock::end_leases(Arc::downgrade(&cp), env.clock.clone()));
    }
    Backends {
        cp: Arc::new(BuggyRegistry::cp(cp, bugs)),
        ap: Arc::new(BuggyRegistry::ap(backends.ap, bugs)),
        ..backends
    }
}

/// Passes on the bugs that have their hooks in the core of `ap`. That crate has them only with the
/// feature, so the unit tests of this crate cannot inject them.
#[cfg(feature = "injected-bugs")]
pub fn inject_into_gossip(config: &Config, gossip: &mut GossipConfig) {
    gossip.bugs = GossipBugs {
        never_resolve: config.bugs.contains(&InjectedBug::NeverResolve),
        transfer_without_version: config.bugs.contains(&InjectedBug::ForgetContext),
        remote_wins: config.bugs.contains(&InjectedBug::RemoteWins),
        mute_losers: config.bugs.contains(&InjectedBug::MuteLosers),
        forget_records: config.bugs.contains(&InjectedBug::ForgetRecords),
        sure_with_majority: config.bugs.contains(&InjectedBug::SureWithMajority),
        leases: [
            (InjectedBug::DoubtAbsentHome, LeaseBug::DoubtsAbsentHome),
            (InjectedBug::CollectAtOnce, LeaseBug::CollectsAtOnce),
        ]
        .into_iter()
        .find_map(|(bug, of_leases)| config.bugs.contains(&bug).then_some(of_leases)),
        ..GossipBugs::default()
    };
}

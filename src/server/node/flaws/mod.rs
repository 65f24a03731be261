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
use self::registry::FlawedRegistry;
use super::config::Config;
use super::cp_slot::CpSlot;
use crate::env::Env;
use crate::env::sled::KEEPS_RANGE_SYNCS;
use crate::flaws::Flaw;
#[cfg(feature = "flaws")]
use crate::gossip::{GossipConfig, GossipFlaws, LeaseFlaw};
use crate::service::Backends;

/// Returns the environment as a node with these injected bugs sees it.
pub fn wrap_env(config: &Config, env: Env) -> Env {
    if config.flaws.contains(&Flaw::RangeSyncs) || config.flaws.contains(&Flaw::LostFsync) {
        KEEPS_RANGE_SYNCS.store(true, Ordering::Relaxed);
    }
    if !config.flaws.contains(&Flaw::LostFsync) {
        return env;
    }
    Env {
        disk: Arc::new(UnsyncedLog { disk: env.disk, directory: config.data.join("raft") }),
        ..env
    }
}

/// Returns `cp` and `ap` as the clients of a node with these injected bugs see them.
pub fn wrap_registries(
    flaws: &[Flaw],
    env: &Env,
    cp: &Arc<CpSlot>,
    backends: Backends,
) -> Backends {
    let Some(cp) = cp.get().filter(|_| !flaws.is_empty()).map(|cp| cp.registry.clone()) else {
        return backends;
    };
    if flaws.contains(&Flaw::WallClockLeases) {
        tokio::spawn(wall_clock::end_leases(Arc::downgrade(&cp), env.clock.clone()));
    }
    Backends {
        cp: Arc::new(FlawedRegistry::cp(cp, flaws)),
        ap: Arc::new(FlawedRegistry::ap(backends.ap, flaws)),
        ..backends
    }
}

/// Passes on the bugs that have their hooks in the core of `ap`. That crate has them only with the
/// feature, so the unit tests of this crate cannot inject them.
#[cfg(feature = "flaws")]
pub fn inject_into_gossip(config: &Config, gossip: &mut GossipConfig) {
    gossip.flaws = GossipFlaws {
        never_resolve: config.flaws.contains(&Flaw::NeverResolve),
        transfer_without_version: config.flaws.contains(&Flaw::ForgetContext),
        remote_wins: config.flaws.contains(&Flaw::RemoteWins),
        mute_losers: config.flaws.contains(&Flaw::MuteLosers),
        forget_records: config.flaws.contains(&Flaw::ForgetRecords),
        sure_with_majority: config.flaws.contains(&Flaw::SureWithMajority),
        leases: [
            (Flaw::DoubtAbsentHome, LeaseFlaw::DoubtsAbsentHome),
            (Flaw::CollectAtOnce, LeaseFlaw::CollectsAtOnce),
        ]
        .into_iter()
        .find_map(|(flaw, of_leases)| config.flaws.contains(&flaw).then_some(of_leases)),
        ..GossipFlaws::default()
    };
}

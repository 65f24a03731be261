//! Deliberate bugs, with which the tests show that their checkers detect real violations.
//!
//! A test starts a node with a bug (`--inject-bug`), and expects a checker to fail. The bugs here
//! are added by wrapping a correct registry or disk, so that the wrapped code stays free of them.
//! Other bugs are `injected!` branches in the code that they break. Only test builds compile this
//! directory.
//!
//! - [`registry`]: corrupted requests and responses
//! - [`wall_clock`]: leases that expire when the clock jumps forward
//! - [`disk`]: syncs that do nothing

pub mod disk;
pub mod registry;
pub mod wall_clock;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_api::injected;
use quorate_api::injected_bugs::InjectedBugs;

use self::disk::UnsyncedLog;
use self::registry::BuggyRegistry;
use super::config::Config;
use super::cp_slot::CpSlot;
use crate::env::Env;
use crate::env::sled::KEEPS_RANGE_SYNCS;
use crate::service::Backends;

/// Returns the environment as a node with these injected bugs sees it.
pub fn wrap_env(config: &Config, env: Env) -> Env {
    // The sled database syncs ranges of its files by itself, and Quorate normally turns those calls
    // into real syncs. `RangeSyncs` switches that off. `LostFsync` has to do the same, or the real
    // syncs could make the log durable after all.
    if injected!(config.bugs, RangeSyncs) || injected!(config.bugs, LostFsync) {
        KEEPS_RANGE_SYNCS.store(true, Ordering::Relaxed);
    }

    if injected!(config.bugs, LostFsync) {
        let disk = UnsyncedLog { disk: env.disk, directory: config.data.join("raft") };
        return Env { disk: Arc::new(disk), ..env };
    }
    env
}

/// Returns `cp` and `ap` as the clients of a node with these injected bugs see them.
pub fn wrap_registries(
    bugs: InjectedBugs,
    env: &Env,
    cp: &Arc<CpSlot>,
    backends: Backends,
) -> Backends {
    if bugs.is_empty() {
        return backends;
    }

    // A node that has started on a full disk has no `cp` to wrap, and gets none of these bugs.
    let Some(cp) = cp.get().map(|node| node.registry.clone()) else { return backends };

    if injected!(bugs, WallClockLeases) {
        tokio::spawn(wall_clock::expire_leases(Arc::downgrade(&cp), env.clock.clone()));
    }

    Backends {
        cp: Arc::new(BuggyRegistry::cp(cp, bugs)),
        ap: Arc::new(BuggyRegistry::ap(backends.ap, bugs)),
        ..backends
    }
}

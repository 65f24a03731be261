//! Planted flaws that are played from outside the registries. Without [`crate::FLAWS`] nothing is
//! wrapped, and the compiler drops the wrappers.
//!
//! - [`registry`]: wrong calls and wrong answers
//! - [`wall_clock`]: leases that end when the clock is set forward
//! - [`disk`]: syncs that do nothing

pub mod disk;
pub mod registry;
pub mod wall_clock;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use self::disk::UnsyncedLog;
use self::registry::FlawedRegistry;
use super::config::{Config, Flaw};
use super::cp_slot::CpSlot;
use crate::registry::Registry;
use crate::world::World;
use crate::world::sled::KEEPS_RANGE_SYNCS;

/// Returns the world as a node with these flaws sees it.
pub fn wrap_world(config: &Config, world: World) -> World {
    if config.has_flaw(Flaw::RangeSyncs) || config.has_flaw(Flaw::LostFsync) {
        KEEPS_RANGE_SYNCS.store(true, Ordering::Relaxed);
    }
    if !config.has_flaw(Flaw::LostFsync) {
        return world;
    }
    World { disk: Arc::new(UnsyncedLog { disk: world.disk, directory: config.data.join("raft") }), ..world }
}

/// Returns `cp` and `ap` as the callers of a node with these flaws see them.
pub fn wrap_registries(
    flaws: &[Flaw],
    world: &World,
    cp: &Arc<CpSlot>,
    ap: Arc<dyn Registry>,
) -> (Arc<dyn Registry>, Arc<dyn Registry>) {
    let Some(cp) = cp.get().filter(|_| crate::FLAWS && !flaws.is_empty()).map(|cp| cp.registry.clone()) else {
        return (cp.clone(), ap);
    };
    if flaws.contains(&Flaw::WallClockLeases) {
        tokio::spawn(wall_clock::end_leases(Arc::downgrade(&cp), world.clock.clone()));
    }
    (Arc::new(FlawedRegistry::cp(cp, flaws)), Arc::new(FlawedRegistry::ap(ap, flaws)))
}

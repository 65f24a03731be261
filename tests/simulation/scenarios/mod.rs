//! Tests that are written by hand and run in simulated time. A wait costs nothing here, and a bound
//! on a time holds however busy the real machine is.
//!
//! - [`raft`], [`gossip`]: the nodes of one mode in the test's own process, called directly
//! - [`nodes`]: whole nodes on machines of their own, called over HTTP, for all the others
//! - [`founding`], [`old_copies`], [`starts`]: lost disks, old disks, and nodes that cannot start
//! - [`ill_nodes`], [`lease_nodes`], [`hidden_entries`], [`watches`]: slow disks, pauses and cuts
//! - [`membership`]: a cluster that grows and shrinks under load
//! - [`replacing`], [`upgrades`]: nodes that replace their former selves, and a second version
//! - [`one_cluster`]: bootstrap by DNS, stray clusters of one, and newcomers beside dead voters
//! - [`memory`]: full tables, and histories that end by age
//! - [`disks`], [`lease_outages`]: small, full and hanging disks, and leases without a quorum
//! - [`calls`], [`elections`], [`recovery`], [`recipes`]: the real client

mod calls;
mod disks;
mod elections;
mod founding;
mod gossip;
mod hidden_entries;
mod ill_nodes;
mod lease_nodes;
mod lease_outages;
mod membership;
mod memory;
pub mod nodes;
mod old_copies;
mod one_cluster;
mod raft;
mod recipes;
mod recovery;
mod replacing;
mod starts;
mod upgrades;
mod watches;

use quorate_server::World;

use crate::machines::{Ending, Process, Simulation, simulate};
use crate::seeds::setting;

/// The lines from the end of a trace that a failed test prints.
const LINES_SHOWN: usize = 60;

/// Runs a test from the seed 1, or from `QUORATE_FIRST_SEED`.
#[track_caller]
fn simulated(test: impl AsyncFnOnce(Simulation, Process)) {
    let seed = setting("QUORATE_FIRST_SEED").unwrap_or(1);
    let Ending { result, simulated, trace, .. } = simulate(seed, test);
    if let Err(why) = result {
        println!("{}", trace[trace.len().saturating_sub(LINES_SHOWN)..].join("\n"));
        panic!("seed {seed} fails after {simulated:?}: {why}");
    }
}

/// Returns the world for nodes within the test's own process. A fatal error fails the test.
fn world_of(test: &Process) -> World {
    test.world().on_fatal(|line| panic!("{line}"))
}

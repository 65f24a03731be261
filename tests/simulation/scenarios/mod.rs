//! Tests that are written by hand and run in simulated time. A wait costs nothing here, and a bound
//! on a time holds however busy the real machine is.
//!
//! - [`raft`], [`gossip`]: the nodes of one mode in the test's own process, called directly
//! - [`nodes`]: whole nodes on machines of their own, called over HTTP, for all the others
//! - [`founding`], [`ill_nodes`], [`lease_nodes`]: lost disks, slow disks and links, pauses
//! - [`elections`], [`recovery`]: the real client

mod elections;
mod founding;
mod gossip;
mod ill_nodes;
mod lease_nodes;
mod nodes;
mod raft;
mod recovery;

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

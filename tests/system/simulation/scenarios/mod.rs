//! Handwritten tests that run in simulated time. Waiting is free here, and timing assertions do not
//! depend on the load of the real machine.
//!
//! - [`raft`], [`gossip`]: the nodes of one mode in the test's own process, called directly
//! - [`nodes`]: the fixture for the other tests, with complete nodes that are accessed over HTTP
//! - [`bootstrap`], [`old_copies`], [`starts`]: lost disks, old disks, and nodes that cannot start
//! - [`degraded_nodes`], [`lease_nodes`], [`hidden_entries`], [`watches`]: slow disks, pauses and
//!   partitions
//! - [`cp_decisions`]: rare situations in `cp`, which the rules of the protocol judge
//! - [`gray_failures`]: faults that heartbeats do not notice
//! - [`silent_leaders`]: quick failovers, and no needless ones on a jittery network
//! - [`handovers`]: faults that begin while a leader hands over
//! - [`successors`]: the voter that a leader chooses, by its disk and its lag
//! - [`regions`]: the round trips that requests take between distant servers
//! - [`queues`]: clients that wait for a name of `cp`
//! - [`contests`]: busy names of `ap`, and contested ones while a server restarts
//! - [`busy_ap`]: contested names and leases of `ap` under each kind of fault
//! - [`thin_links`]: small requests beside another tenant's flood of large ones
//! - [`lingering`]: leases with terms under changing leaders, and in a full table
//! - [`membership`]: a cluster that grows and shrinks under load
//! - [`autopilot`], [`can_stop`]: each condition of a promotion, a removal and a safe stop
//! - [`replacing`], [`upgrades`]: automatic replacement after disk loss, and rolling upgrades
//! - [`one_cluster`]: bootstrap by DNS, stray single-node clusters, and joins while voters are down
//! - [`scripted_seeds`]: one node among seeds whose responses the test dictates
//! - [`memory`]: full tables, and watch histories that are trimmed by age
//! - [`disks`], [`lease_outages`]: small, full and hanging disks, and leases without a quorum
//! - [`requests`], [`elections`], [`recovery`], [`recipes`]: the real client
//! - [`holders`]: each decision of that client, with faults of single requests
//! - [`agent`]: the real agent

#[cfg(target_os = "linux")]
mod agent;
mod autopilot;
mod bootstrap;
mod busy_ap;
mod can_stop;
mod contests;
mod cp_decisions;
mod degraded_nodes;
mod disks;
mod elections;
mod gossip;
mod gray_failures;
mod guards;
mod handovers;
mod hidden_entries;
mod holders;
mod lease_nodes;
mod lease_outages;
mod lingering;
mod membership;
mod memory;
pub mod nodes;
mod old_copies;
mod one_cluster;
mod queues;
mod raft;
mod recipes;
mod recovery;
mod regions;
mod replacing;
mod requests;
mod scripted_seeds;
mod silent_leaders;
mod starts;
mod successors;
mod thin_links;
mod upgrades;
mod watches;

use quorate_server::Env;

use crate::machines::{Ending, Process, Simulation, simulate};
use crate::seeds::setting;

/// The number of trailing trace lines that a failed test prints.
const LINES_SHOWN: usize = 60;

/// Runs a test from the seed 1, or from `QUORATE_FIRST_SEED`.
#[track_caller]
fn simulated(test: impl AsyncFnOnce(Simulation, Process)) {
    let seed = setting("QUORATE_FIRST_SEED").unwrap_or(1);
    let Ending { result, simulated, trace, .. } = simulate(seed, test);
    if let Err(error) = result {
        println!("{}", trace[trace.len().saturating_sub(LINES_SHOWN)..].join("\n"));
        panic!("seed {seed} fails after {simulated:?}: {error}");
    }
}

/// Returns the environment for nodes within the test's own process. A fatal error fails the test.
fn env_of(test: &Process) -> Env {
    test.env().on_fatal(|line| panic!("{line}"))
}

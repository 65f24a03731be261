//! Deterministic simulation of whole clusters, on one thread and in simulated time.
//! `docs/internals/testing.md` explains how to run more seeds, and what they check.
//!
//! The crate [`simulator`] has the simulated machines, and the checks of the protocol's rules.
//!
//! - [`cluster`]: real nodes on those machines
//! - [`settings`], [`faults`]: what all families of seeds draw
//! - [`clients`]: the applications and other clients that use a cluster meanwhile
//! - [`scenario`], [`system`]: the faults of a seed under the referee, and the cluster for it
//! - [`outages`]: overlapping faults, with checks of progress and limits while they last
//! - [`full_registry`]: the check that locks and members fit into a full registry
//! - [`failover`]: the liveness check at the end of some runs
//! - [`run`], [`seeds`]: running and checking one seed, and a range of seeds
//! - [`lifecycle`]: random starts and replacements, in which only one cluster may ever serve
//! - [`gray`]: routine restarts between regions, under faults that heartbeats do not notice
//! - [`link_fault`], [`matrix`]: every way in which links can be half broken, under one oracle
//! - [`recipes`]: the client's semaphore, shards and configuration under random faults
//! - [`yields`]: holders that are asked to yield, under random faults
//! - [`scenarios`]: tests that are written by hand, one file for each subject
//! - [`openraft_assumptions`]: the undocumented behaviour that our elections rely on
//! - [`feed`]: the timing of a watcher's wakeups
//! - [`injected_bugs`]: injected bugs, which these checks must detect

mod clients;
mod cluster;
mod failover;
mod faults;
mod feed;
mod full_registry;
mod gray;
mod injected_bugs;
mod lifecycle;
mod link_fault;
mod matrix;
mod openraft_assumptions;
mod outages;
mod recipes;
mod run;
mod scenario;
mod scenarios;
mod seeds;
mod settings;
mod system;
mod yields;

use simulator::{credentials, machines, rules, truth};

/// The allocator of the real program, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

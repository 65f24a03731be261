//! Whole clusters in one thread and in simulated time, each from one seed. `docs/reliability.md`
//! says how to run more seeds, and what they have found.
//!
//! - [`machines`]: the simulated world
//! - [`cluster`], [`safety`]: real nodes in it, and what is checked inside them all the time
//! - [`scenario`]: what a seed decides
//! - [`system`], [`candidates`], [`metas`]: the cluster under the referee, and under real clients
//! - [`outages`]: overlapping faults, with checks of progress and limits while they last
//! - [`full_registry`]: the check that locks and members fit into a full registry
//! - [`failover`]: the check of progress with which a run may end
//! - [`run`], [`seeds`]: one run with its verdict, and many
//! - [`lifecycle`]: random starts and replacements, in which only one cluster may ever serve
//! - [`recipes`]: the client's semaphore, shards and configuration under random faults
//! - [`scenarios`]: tests that are written by hand, one file for each subject
//! - [`clusters`]: nodes of one mode, whose registries some of those tests call directly
//! - [`flaws`]: planted flaws, which all this has to find

mod candidates;
mod cluster;
#[path = "../clusters/mod.rs"]
mod clusters;
mod failover;
mod flaws;
mod full_registry;
mod lifecycle;
mod machines;
mod metas;
mod outages;
mod recipes;
mod run;
mod safety;
mod scenario;
mod scenarios;
mod seeds;
mod system;

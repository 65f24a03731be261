//! Tests of the protocol. Most of them run a cluster of cores in the seeded simulation of
//! `cluster`. A name that begins with a rule, such as `a5_`, refers to docs/internals/protocol.
//!
//! The harness, in reading order:
//!
//! - `cluster`: the simulated network, clock and faults
//! - `requests`: the requests that a test sends to a node
//! - `final_check`: the model with which the nodes are compared in the end
//! - `views`: watchers that are compared with their node after every step
//!
//! Start with `scenarios` and `lease_scenarios`, which tell one story in each test. `simulation`,
//! `lease_storms`, `watchers` and `reservations` also search with random requests and faults.

mod bounded_steps;
mod bridge;
mod catch_ups;
mod certainty;
mod charges;
mod clocks;
mod cluster;
mod final_check;
mod formats;
mod garbage;
mod hostile;
mod laws;
mod lease_restarts;
mod lease_scenarios;
mod lease_storms;
mod leases;
mod lists;
mod liveness;
mod losers;
mod members;
mod requests;
mod reservations;
mod scenarios;
mod script;
mod simulation;
mod startup;
mod transfers;
mod views;
mod waits;
mod watchers;
mod weights;

use std::alloc::System;

use test_kit::allocations::Recording;

#[global_allocator]
static ALLOCATOR: Recording<System> = Recording(System);

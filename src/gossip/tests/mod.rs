//! Tests of the protocol. Most of them run a cluster of cores in the seeded simulation of
//! `cluster`.

mod bounded_steps;
mod bridge;
mod certainty;
mod charges;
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

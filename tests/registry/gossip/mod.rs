//! The `ap` registry: its core in seeded simulations, and whole nodes over real links.

mod bounded_steps;
mod bridge;
mod certainty;
mod final_check;
pub mod formats;
mod garbage;
mod hostile;
mod laws;
mod lease_scenarios;
mod lease_storms;
mod leases;
mod liveness;
mod losers;
mod members;
mod nodes;
mod scenarios;
mod script;
mod simulation;
mod watchers;
mod world;

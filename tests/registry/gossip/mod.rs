//! The `ap` registry: its core in seeded simulations, and whole nodes over real links.

mod bridge;
mod calls;
mod garbage;
mod hostile;
mod laws;
mod lease_runs;
mod lease_storms;
mod leases;
mod losers;
mod members;
mod nodes;
mod runs;
mod script;
mod simulation;
mod slices;
mod verdict;
mod watchers;
mod watches;
mod world;

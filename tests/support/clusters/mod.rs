//! Clusters in the test's own process, in the real world or in a simulated one.

pub mod gossip;
pub mod raft;
pub mod raft_leases;
pub mod raft_watches;

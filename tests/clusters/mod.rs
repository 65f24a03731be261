//! Clusters in the test's own process, in the real world or in a simulated one.
//!
//! Each test program includes this directory as a module. It cannot be a crate, because the
//! server's unit tests would then see a second copy of the server's types.

#![allow(dead_code, reason = "each test program uses only a part")]

pub mod gossip;
pub mod links;
pub mod raft;
pub mod raft_leases;
pub mod raft_watches;

use quorate_api::{Action, Condition, Meta};

/// Returns the real world for a node within a test's process. A fatal error fails the test.
pub fn test_world() -> quorate_server::World {
    quorate_server::World::system().on_fatal(|line| panic!("{line}"))
}

pub fn register(name: &str, owner: &str) -> Action {
    let name = name.parse().unwrap();
    let owner = owner.parse().unwrap();
    Action::Register { name, owner, meta: Meta::empty(), lease: None, condition: Condition::Free }
}

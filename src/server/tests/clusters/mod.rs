//! Clusters in the test's own process, in the real environment or in a simulated one.
//!
//! The unit tests and the system suites share these helpers. They cannot be a separate crate,
//! because the unit tests would then see a second copy of the server's types.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this is test code")]

pub mod gossip;
pub mod raft;
pub mod raft_leases;
pub mod raft_watches;
pub mod transport;

use quorate_api::{Action, Condition, Meta};
use tempfile::TempDir;

use crate::Env;

/// Returns the real environment for a node within a test's process. A fatal error fails the test.
pub fn test_env() -> Env {
    Env::system().on_fatal(|line| panic!("{line}"))
}

/// Returns an empty directory beside the test program, because `/tmp` is often not a real disk.
fn temporary() -> TempDir {
    let program = std::env::current_exe().unwrap();
    TempDir::new_in(program.parent().unwrap()).unwrap()
}

pub fn register(name: &str, owner: &str) -> Action {
    let name = name.parse().unwrap();
    let owner = owner.parse().unwrap();
    Action::Register { name, owner, meta: Meta::empty(), lease: None, condition: Condition::Free }
}

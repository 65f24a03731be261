//! The part of the simulation that runs in every step. It is a crate of its own, because the test
//! suites themselves are built without optimisation. `tests/system/simulation/` has the tests.
//!
//! - [`machines`]: the simulated environment
//! - [`truth`]: which of its servers, disks and links work
//! - [`rules`]: the rules of the protocol, which are checked after each step of every cluster
//! - [`credentials`]: the access tokens of the simulated clients

#![cfg(feature = "system-tests")]

#[cfg(not(tokio_unstable))]
compile_error!(
    "the simulation needs `--cfg tokio_unstable`: run `cargo test-system`. If you have set \
     rustflags in the environment or in your Cargo configuration, add that flag there"
);

pub mod credentials;
pub mod machines;
pub mod rules;
pub mod truth;

/// The port on which every simulated server listens for clients.
pub const HTTP_PORT: u16 = 7401;

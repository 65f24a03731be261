//! The part of the simulation that runs in every step. It is a crate of its own, because the test
//! suites themselves are built without optimisation. `tests/system/simulation/` has the tests.

#![cfg(feature = "system-tests")]

#[cfg(not(tokio_unstable))]
compile_error!(
    "the simulation needs `--cfg tokio_unstable`: run `cargo test-system`. If you have set \
     rustflags in the environment or in your Cargo configuration, add that flag there"
);

pub mod machines;

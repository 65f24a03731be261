//! The decisions of the Rust client, one condition at a time (protocol H2 to H13).
//!
//! - [`interceptor`]: the fixture, which records a client's requests and injects faults into them
//! - [`attempts`]: which server is asked when, and over which connection
//! - [`batches`]: what concurrent calls share
//! - [`shared_streams`]: what many watches share
//! - [`entries`]: restoring entries, and choosing the server of an `ap` lease
//! - [`releases`]: shutdowns, and releases that fail
//! - [`permits`]: when the work under a permit or a shard may begin, and when it has to end

mod attempts;
mod batches;
mod entries;
mod interceptor;
mod permits;
mod releases;
mod shared_streams;

use std::time::Duration;

use super::nodes::Nodes;
use super::simulated;
use crate::machines::Process;

const SECOND: Duration = Duration::from_secs(1);
/// Longer than any test waits, so that lease expiry cannot affect the result.
const LONG_TTL: Duration = Duration::from_secs(120);

/// Runs a test against a cluster of one node.
#[track_caller]
fn with_one_node(test: impl AsyncFnOnce(&Nodes, &Process)) {
    simulated(async |simulation, process| {
        test(&Nodes::new(&simulation, &process, 1).await, &process).await;
    });
}

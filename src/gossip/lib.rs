#![doc = include_str!("README.md")]
#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]
// `clippy.toml` forbids I/O, to keep the protocol deterministic. Unit tests may read files.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

/// Reports an `insight::Observation` to the simulation, for example `observe!(replica, Started)`.
/// Without the feature `injected-bugs`, the arguments are not evaluated.
macro_rules! observe {
    ($replica:expr, $observation:expr) => {
        #[cfg(feature = "injected-bugs")]
        crate::insight::report(&$replica, || {
            #[allow(unused_imports, reason = "each call needs only some of these")]
            use crate::insight::{ContactsInsight, DialProgress, Observation::*};
            $observation
        });
    };
}

// The README lists these modules in reading order, under "Reading the code".
mod catch_up;
mod certainty;
mod clock;
mod commands;
mod competitors;
mod config;
mod conflicts;
mod contacts;
mod core;
#[cfg_attr(feature = "injected-bugs", allow(missing_docs, reason = "`insight` exports parts"))]
mod crdt;
mod effects;
mod entry_scan;
mod events;
mod garbage;
mod heartbeats;
#[cfg(any(test, feature = "injected-bugs"))]
mod injected_bugs;
#[cfg(feature = "injected-bugs")]
#[doc(hidden)]
pub mod insight;
mod leases;
mod message;
mod operation_log;
mod pages;
mod past_incarnations;
mod peers;
mod progress;
mod pushes;
mod replica;
mod reservations;
mod revision;
mod round;
mod startup;
mod sync;
#[cfg(test)]
mod tests;
mod validate;
mod view;
mod window;

// A node, its settings, and the inputs and outputs of a step.
pub use crate::catch_up::{catch_up_ms_max, must_catch_up};
pub use crate::clock::{HybridClock, Now};
pub use crate::config::CoreConfig;
pub use crate::core::Core;
pub use crate::crdt::rank::RankPolicy;
pub use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};
pub use crate::effects::{ArbiterResponse, Effect, Effects, Executed};
pub use crate::reservations::{Attempt, Inquiry};

// For the transport between nodes.
pub use crate::heartbeats::PING_PERIOD_MS;
pub use crate::message::{BATCH_BYTES_MAX, Channel, Envelope, Message, Ping, Relay};

// Read-only views, for a server that offers quorums, watches and a memory limit.
pub use crate::contacts::PeerContacts;
pub use crate::crdt::charges::GROUP_BYTES;
pub use crate::crdt::map::ReplicatedMap;
pub use crate::entry_scan::EntryScan;
pub use crate::revision::{EventPosition, RevisionParts};
pub use crate::view::View;

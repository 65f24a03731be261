//! The table of `cp`, and its stored formats. Every replica applies the same log commands in the
//! same order, and must get the same table, so this crate has no I/O, clock or randomness.
//!
//! Read in this order:
//!
//! - [`command`]: the inputs of the table
//! - [`state`]: the table, its rules, and what it charges for
//! - [`credentials`]: the access tokens, which are replicated with it
//! - [`proposal`], [`snapshot`]: a log command and a table as bytes
//! - [`formats`]: the encodings of each cluster version

#![forbid(unsafe_code)]

mod command;
mod credentials;
mod formats;
mod proposal;
pub mod snapshot;
mod state;
#[cfg(any(test, feature = "model"))]
mod tests;

pub use crate::command::{
    ActionOptions, Author, Command, CommandResult, Dependence, EXPIRE_LEN_MAX, EXPIRE_RELEASES_MAX,
    LINGER_TICK_MS, LogCommand, VERSION_MAX, Write, Yield,
};
pub use crate::credentials::{
    Admission, ClusterCredentials, CredentialEdit, IssuedToken, Rights, TOKEN_ID_LEN, TokenHash,
};
pub use crate::formats::Damage;
pub use crate::formats::pieces::PIECE_LEN_MAX;
pub use crate::formats::v4::credentials::{decode_copy, encode_copy};
pub use crate::formats::v4::results;
pub use crate::proposal::{
    COMMANDS_WEIGHT_MAX, LOG_COMMAND_LEN_MAX, Proposal, SMALL_COMMAND_BYTES,
};
pub use crate::state::{
    DescribedParts, Events, FIRST_REVISION_MAX, GROWTH_FACTOR_MAX, Lease, LeaseEvent, LeaseFacts,
    Place, Places, QueryScope, RemovedNodes, Row, SnapshotContent, Standing, Table, Turn,
    entry_bytes, is_linger_timer, limit_of, queue_of, semaphore_of,
};
#[cfg(feature = "model")]
#[doc(hidden)]
pub use crate::tests::model;

//! The data model of both registries.
//!
//! Nothing here reads a clock, draws a random number or does I/O. Read in this order:
//!
//! - [`ident`]: names, ids, metadata, fencing tokens, revisions
//! - [`entry`]: registrations, memberships, conflict records
//! - [`command`], [`outcome`]: writes and their results
//! - [`query`]: reads and their results
//! - [`lease`]: leases as clients see them
//! - [`event`]: what a watch reports
//! - [`message`]: what is sent to owners and members
//! - [`call`]: consistency levels, watch options, and failure reasons
//! - [`committed`]: decoding data from the log

pub mod call;
pub mod command;
pub mod committed;
pub mod entry;
pub mod event;
pub mod ident;
pub mod lease;
pub mod message;
pub mod outcome;
pub mod query;

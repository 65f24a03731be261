//! The data model of both registries.
//!
//! Nothing here reads a clock, draws a random number or does I/O. Read in this order:
//!
//! - [`ident`]: names, ids, metadata
//! - [`token`]: fencing tokens, revisions, positions
//! - [`entry`]: registrations, memberships, conflict records
//! - [`command`], [`outcome`]: writes and their results
//! - [`guard`]: conditions of a write on other names
//! - [`query`]: reads and their results
//! - [`lease`]: leases as clients see them
//! - [`epoch`]: the order of the attempts of writes under a lease
//! - [`event`]: what a watch reports
//! - [`history`]: the past holders of a name
//! - [`value`]: names that store data for many writers
//! - [`message`]: what is sent to owners and members
//! - [`call`]: consistency levels, watch options, and failure reasons
//! - [`committed`]: decoding data from the log
//!
//! # Frozen types
//!
//! No type with fields that may grow, such as an entry or a command, is also a format. Servers
//! convert those to types of their own for the log, for snapshots and for messages to each other.
//! The JSON of the HTTP API has its own types too, in `wire`.
//!
//! Only plain values, such as names and fencing tokens, implement `Serialize`. They appear as they
//! are in postcard, which is positional, so their encoding is *frozen*.

pub mod call;
pub mod command;
pub mod committed;
pub mod entry;
pub mod epoch;
pub mod event;
pub mod guard;
pub mod history;
pub mod ident;
pub mod lease;
pub mod message;
pub mod outcome;
pub mod query;
pub mod token;
pub mod value;

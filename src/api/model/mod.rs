//! The data model of both registries.
//!
//! Nothing here reads a clock, draws a random number or does I/O. Read in this order:
//!
//! - [`ident`]: names, ids, metadata
//! - [`token`]: fencing tokens, revisions, positions
//! - [`entry`]: registrations, memberships, conflict records
//! - [`command`], [`outcome`]: writes and their results
//! - [`query`]: reads and their results
//! - [`lease`]: leases as clients see them
//! - [`event`]: what a watch reports
//! - [`message`]: what is sent to owners and members
//! - [`call`]: consistency levels, watch options, and failure reasons
//! - [`committed`]: decoding data from the log
//!
//! # Frozen types
//!
//! Servers store many of these types, or send them to each other, in postcard. That format is
//! positional: it has no field names, and a variant is only a number. Adding, removing or moving a
//! field therefore makes old logs unreadable, or breaks a cluster of mixed releases. Such types are
//! *frozen*, and the header of each file says which of its types are.
//!
//! A frozen enum can gain a variant at its end, together with a new protocol version (protocol V1,
//! protocol V2). `CONTRIBUTING.md` lists the steps.
//!
//! The JSON of the HTTP API is a separate format with its own types, in `wire`. A field that only
//! clients need belongs there. [`lease::KeepAliveReply`] shows how a frozen type can carry it.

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
pub mod token;

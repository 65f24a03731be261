//! The data model of both registries.
//!
//! Nothing here reads a clock, draws a random number or does I/O. Read in this order:
//!
//! - [`ident`]: names, ids, metas, tokens, revisions
//! - [`entry`]: registrations, memberships, conflict records
//! - [`command`], [`outcome`]: what callers change, and the result
//! - [`query`]: what callers ask, and the answer
//! - [`lease`]: leases as callers see them
//! - [`event`]: what a watch reports
//! - [`message`]: what is sent to owners and members
//! - [`call`]: the consistency of a read, the beginning of a watch, and why a call has no result
//! - [`committed`]: how data of the log is read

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

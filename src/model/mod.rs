//! The data model of both registries, and the table of `cp`.
//!
//! Nothing here reads a clock, draws a random number or does I/O. Read in this order:
//!
//! - [`ident`]: names, ids, metas, tokens, revisions
//! - [`entry`]: registrations, memberships, conflict records
//! - [`command`], [`outcome`]: what callers change, and the result
//! - [`query`]: what callers ask, and the answer
//! - [`lease`]: leases as callers see them
//! - [`event`]: what a watch reports
//! - [`step`]: one entry of the replicated log
//! - [`table`]: applies steps, the same on every replica
//! - [`committed`]: how data of the log is read

pub mod command;
pub mod committed;
pub mod entry;
pub mod event;
pub mod ident;
pub mod lease;
pub mod outcome;
pub mod query;
pub mod step;
pub mod table;

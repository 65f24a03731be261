//! Keeps a lease and its entries alive, and detects when they are lost. Comments such as "protocol
//! H1" refer to the rules in `docs/internals/protocol/`. In reading order:
//!
//! - [`lease`]: the handle that a program holds
//! - [`validity`]: the deadline until which the program may rely on the lease
//! - [`renewer`]: the background task, which sends the keep-alives
//! - [`bindings`]: the entries that the lease should have, compared with those that it has
//! - [`repair`]: writes entries again, one request at a time thanks to [`entry_locks`]
//! - [`ending`]: revokes a lease or deletes an entry despite faults
//! - [`requests`]: the single lease requests, without a background task

pub(crate) mod bindings;
pub(crate) mod ending;
mod entry_locks;
pub(crate) mod lease;
mod renewer;
mod repair;
pub(crate) mod requests;
mod validity;

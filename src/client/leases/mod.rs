//! Keeps a lease and its entries alive, and detects when they are lost. Comments such as "protocol
//! H1" refer to the rules in `docs/internals/protocol/`. In reading order:
//!
//! - [`lease`]: the handle that a program holds
//! - [`validity`]: the deadline until which the program may rely on the lease
//! - [`renewer`]: the state that the handle shares with its background task
//! - [`keep_alive`]: renews the lease, and replaces it when it is lost
//! - [`moving`]: moves an `ap` lease to a better server
//! - [`status`]: the states of an entry, from its grant to its loss
//! - [`bindings`]: the entries that the lease should have, compared with those that it has
//! - [`repair`]: writes entries again, one request at a time thanks to [`entry_locks`]
//! - [`ending`]: revokes a lease or deletes an entry despite faults
//! - [`requests`]: the single lease requests, without a background task
//! - [`borrowed`]: the epoch of a lease that another process keeps alive

mod bindings;
pub(crate) mod borrowed;
pub(crate) mod ending;
mod entry_locks;
mod keep_alive;
pub(crate) mod lease;
mod moving;
mod renewer;
mod repair;
pub(crate) mod requests;
pub(crate) mod status;
mod validity;

pub(crate) use self::renewer::lacks_lease;
pub(crate) use crate::transport::epoch::OwnLease;
pub(crate) use crate::transport::response::PermitOutcome;

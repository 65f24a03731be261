//! The limits of a server on its clients. Each limit is shared among [`Tenant`]s.
//!
//! A request meets the limits in this order. [`budget`] divides the memory among them.
//!
//! | limit | module | who gives way | protocol |
//! |---|---|---|---|
//! | connections, their memory, streams | [`connections`] | the largest tenant loses one | M5 |
//! | requests in progress | [`requests`] | a tenant gets half of what the others leave | M5 |
//! | CPU time | [`cpu`] | tenants take turns | M6 |
//! | bytes of request bodies | [`requests`] | as for requests | M5 |
//! | commands and relays in progress | [`windows`] | each tenant has its own window | M7 |
//! | memory and disk for entries | [`table`], [`growth`] | as for requests, in the reserve | M2 |
//! | the leader's unapplied entries | [`backlog`] | large commands wait for small ones | C17 |
//! | bytes of unsent responses | [`requests`] | as for requests | M5 |
//!
//! A full table rejects a request with 507, and all other limits with 429.

mod backlog;
mod budget;
mod connections;
mod cpu;
mod growth;
mod requests;
mod table;
mod tenant;
mod windows;

pub use quorate_api::memory::{LeaseLedger, LeaseUsage, SizedTable, TableUsage, text_len};

pub use self::backlog::{BACKLOG_BYTES_MAX, Backlog, ProposalPermit};
pub use self::budget::{
    BUDGET_DEFAULT, BUDGET_MIN, Budget, ConnectionLimits, MemoryUsed, bytes_for_connections,
};
pub use self::connections::{ConnectionTicket, OpenConnections, StreamTicket};
pub use self::cpu::{ConnectionTurns, CpuJob, CpuScheduler, WorkClass};
pub use self::growth::Growth;
pub use self::requests::{Permit, RequestLimits, Resource, Usage};
pub use self::table::{Reservation, TableAdmission, TableLimits};
pub use self::tenant::Tenant;
pub use self::windows::{SMALL_COMMAND_BYTES, TenantWindows, WindowKind, WindowPermit};

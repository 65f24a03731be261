//! Keeps one client from exhausting a server, or from crowding out the other clients.
//!
//! Clients are grouped into [`Tenant`]s, by credential or else by address. Normally nothing is
//! scarce, and anybody may use what is free. When a resource runs out, the tenant that uses too
//! much of it has to give way. [`budget`] divides a node's memory among the resources.
//!
//! A request meets the limits in this order:
//!
//! | resource | module | what happens at the limit | protocol |
//! |---|---|---|---|
//! | connections and streams | [`connections`] | the largest tenant loses one | M5 |
//! | requests in progress | [`requests`] | a tenant gets half of what the others leave | M5 |
//! | CPU time | [`cpu`] | tenants take turns | M6 |
//! | bytes of request bodies | [`requests`] | a tenant gets half of what the others leave | M5 |
//! | commands and relays in progress | [`windows`] | a tenant waits for its own earlier ones | M7 |
//! | stored entries | [`table`], [`growth`], [`loans`] | a tenant gets half of what is left | M2 |
//! | the leader's unapplied entries | [`backlog`] | commands wait, large ones separately | C17 |
//! | bytes of unsent responses | [`requests`] | a tenant gets half of what the others leave | M5 |
//!
//! A request that is rejected gets 507 from a full table, and 429 from the other limits.

mod backlog;
mod budget;
mod connections;
mod cpu;
mod growth;
mod loans;
mod requests;
mod table;
mod tenant;
mod windows;

pub use quorate_api::memory::{SizedTable, TableUsage};

pub use self::backlog::{BACKLOG_BYTES_MAX, Backlog, ProposalPermit};
pub use self::budget::{
    BUDGET_DEFAULT, BUDGET_MIN, Budget, ConnectionLimits, MemoryUsed, bytes_for_connections,
};
pub use self::connections::{ConnectionTicket, OpenConnections, StreamTicket};
pub use self::cpu::{ConnectionTurns, CpuJob, CpuScheduler, WorkClass};
pub use self::growth::growth_of;
pub use self::requests::{Permit, RequestLimits, Resource, Usage};
pub use self::table::{Reservation, TableAdmission, TableLimits};
pub use self::tenant::Tenant;
pub use self::windows::{TenantWindows, WindowKind, WindowPermit};

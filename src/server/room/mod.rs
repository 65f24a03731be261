//! The room in the table of a registry, and the rule by which tenants share it (protocol M2). Both
//! modes use it.
//!
//! - [`usage`]: the bytes that each account holds
//! - [`growth`]: the bytes that commands would add
//! - [`admission`]: the rule that admits or rejects them

mod admission;
mod growth;
mod usage;

pub use self::admission::{Reservation, TableAdmission, TableLimits};
pub use self::growth::{Growth, SizedTable, text_len};
pub use self::usage::{LeaseLedger, LeaseUsage, TableUsage};

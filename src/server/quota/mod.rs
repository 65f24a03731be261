//! The room in the table of a registry, and the rule by which tenants share it (protocol M2). Both
//! modes use it.
//!
//! - `quorate_api::memory`: the bytes that each account holds
//! - [`growth`]: the bytes that commands would add
//! - [`admission`]: the rule that admits or rejects them

mod admission;
mod growth;

pub use quorate_api::memory::{LeaseLedger, LeaseUsage, SizedTable, TableUsage, text_len};

pub use self::admission::{Reservation, TableAdmission, TableLimits};
pub use self::growth::Growth;

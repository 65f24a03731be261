//! The built-in specifications. In reading order:
//!
//! - [`registers`]: a register with read, write and compare-and-set
//! - [`transactions`]: several registers with atomic transactions
//! - [`mutex`]: a lock
//! - [`kv`]: a key-value store with get, put and append
//! - [`names`], [`groups`]: a registry that issues fencing [`token`]s. These share no code with
//!   Quorate's servers, because they would share the mistakes as well.

pub mod groups;
pub mod kv;
pub mod mutex;
pub mod names;
pub mod registers;
pub mod token;
pub mod transactions;

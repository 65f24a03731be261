//! The Raft log, in memory and on disk.
//!
//! - [`store`]: openraft's log storage
//! - [`cache`]: the log in memory, which answers nearly every read
//! - [`writer`]: the thread that makes every write durable
//! - [`journal`]: a small file in which entries become durable before sled has them
//! - [`layout`]: keys and values in sled
//! - [`durable`]: a sled database whose commits survive a power cut
//! - [`gap_check`]: notices at the start when the end of the log is missing
//! - [`fault`]: makes the disk hang or slow, for tests

pub mod cache;
pub mod durable;
pub mod fault;
pub mod gap_check;
pub mod journal;
pub mod layout;
pub mod store;
pub mod writer;

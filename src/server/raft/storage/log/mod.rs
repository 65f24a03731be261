//! The Raft log, in memory and on disk.
//!
//! - [`store`]: openraft's log storage
//! - [`cache`]: the log in memory, which serves nearly every read
//! - [`writer`]: the thread that makes every write durable
//! - [`wal`]: the write-ahead log (WAL), in which entries become durable before sled has them
//! - [`layout`]: keys and values in sled
//! - [`chunks`]: reads, truncates and purges the entries in sled
//! - [`durable`]: a sled database whose commits survive a power failure
//! - [`startup`]: reads the log from disk, and verifies it
//! - [`gap_check`]: detects at startup that the tail of the log is missing
//! - [`database_copy`]: keeps a copy of sled's file until the log has been verified
//! - [`sync_times`]: measures how long syncs take
//! - [`fault`]: makes syncs hang or slows them down, for tests

pub mod cache;
pub mod chunks;
pub mod database_copy;
pub mod durable;
pub mod fault;
pub mod gap_check;
pub mod layout;
pub mod startup;
pub mod store;
pub mod sync_times;
pub mod wal;
pub mod writer;

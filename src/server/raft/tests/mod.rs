//! The `cp` registry: its log, its snapshots, and whole nodes over real TCP and disks.
//!
//! Storage, in reading order:
//!
//! - [`log_helpers`]: opens, fills and kills a log for the other files
//! - [`storage`]: what the log guarantees, and which damage it reports
//! - [`wal`], [`long_entries`]: crashes in the middle of a write
//! - [`snapshots`], [`restore`]: snapshots and backups
//! - [`formats`], [`stored_formats`]: the golden bytes of everything that is stored or sent
//!
//! Single parts of a node:
//!
//! - [`applying`]: when a committed entry takes effect
//! - [`reads`], [`watch`], [`lease_time`]: read rounds, watches, and lease expiry
//! - [`network`], [`peers`]: connections to peers, and messages from hostile peers
//! - [`openraft_assumptions`]: the behaviour of openraft that the rest relies on
//!
//! Whole clusters:
//!
//! - [`cluster`], [`scenarios`]: restarts, and a node that lags
//! - [`batch`], [`leases`], [`watch_cluster`]: large batches, and leases with many entries
//! - [`old_version`]: a cluster whose version this release only reads
//! - [`load`]: performance targets

mod applying;
mod batch;
mod cluster;
mod formats;
mod lease_time;
mod leases;
mod load;
mod log_helpers;
mod long_entries;
mod network;
mod old_version;
mod openraft_assumptions;
mod peers;
mod reads;
mod restore;
mod scenarios;
mod snapshots;
mod storage;
mod stored_formats;
mod wal;
mod watch;
mod watch_cluster;

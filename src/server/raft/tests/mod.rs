//! The `cp` registry: its log, its snapshots, and whole nodes over real TCP and disks.

mod batch;
mod cluster;
mod formats;
mod lease_time;
mod leases;
mod load;
mod log_helpers;
mod long_entries;
mod network;
mod openraft_assumptions;
mod peers;
mod reads;
mod restore;
mod scenarios;
mod snapshots;
mod storage;
mod wal;
mod watch;
mod watch_cluster;

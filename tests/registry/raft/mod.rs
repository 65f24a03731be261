//! The `cp` registry: its table, its log, and whole nodes over real links and disks.

mod batch;
pub mod cluster;
mod failover;
mod formats;
mod journal;
mod lease_time;
mod leases;
mod load;
mod long_entries;
mod members;
mod network;
mod openraft_assumptions;
mod peers;
mod reads;
mod restore;
mod scenarios;
mod snapshots;
mod storage;
mod table;
mod watch;
mod watch_cluster;

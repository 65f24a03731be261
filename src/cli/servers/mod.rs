//! The commands that run and operate servers.
//!
//! - [`serve`]: one server
//! - [`agent`]: DNS and Consul's API for the programs of one machine
//! - [`systemd`]: the reports of a server or an agent to its service manager
//! - [`process_limits`]: the check that they have enough threads, files and memory to start
//! - [`health`]: the check that a server is alive, or ready
//! - [`cluster`]: changes to the cluster's members, leader and version
//! - [`status`]: the cluster's status
//! - [`survey`]: the check that all endpoints belong to one cluster
//! - [`differences`]: the settings in which servers differ
//! - [`can_stop`]: the check that a server may be taken down
//! - [`tenants`]: the usage of the registries, and revoking the leases of a credential
//! - [`backup`], [`backup_directory`], [`restore`]: backups, their retention, and a new cluster
//! - [`provision`]: creates the certificates, secrets and settings of a cluster
//! - [`credential`]: creates access tokens
//! - [`completions`]: the completion scripts for shells

pub mod agent;
pub mod backup;
mod backup_directory;
pub mod can_stop;
pub mod cluster;
pub mod completions;
pub mod credential;
mod differences;
pub mod health;
pub mod process_limits;
pub mod provision;
pub mod restore;
pub mod serve;
mod status;
pub mod survey;
pub mod systemd;
pub mod tenants;

//! Builds and runs one node from its configuration.
//!
//! A node is one server of a cluster. It runs two registries, `cp` (replicated by Raft) and `ap`
//! (replicated by gossip), over one transport to its peers, and serves both over HTTP. It starts by
//! opening its data directory. If the directory is in no cluster yet, the node first asks its
//! *seeds*, the peer addresses in `--seeds`, for a cluster to join or bootstrap.
//!
//! To follow the start of a node, read in this order:
//!
//! - [`config`], [`flags`]: flags and environment variables
//! - [`security`], [`reload`]: certificates, credentials and keys, and how they are reloaded
//! - [`credential_copy`], [`credential_sync`]: this node's copy of the cluster's credentials, and
//!   how it is kept current
//! - [`startup`], [`opening`], [`start_error`]: the stages of the start, and how they fail
//! - [`settings`]: what the configuration means for the transport and the registries
//! - [`node`]: the running node, and its stop
//! - [`cp_slot`]: the `cp` part, which waits for room on a full disk
//! - [`identity`]: the data directory's node and cluster
//! - [`identity_store`]: how a running node updates that identity, and which peers it admits
//! - [`directory`]: the files of the data directory, which must stay in place while the node runs
//! - [`starts`]: the ids by which peers detect an outdated copy of the data directory
//! - [`joining`]: how a node finds its cluster, or bootstraps one
//! - [`restore`]: a new cluster from a backup
//! - [`cluster`]: the node's view of its cluster
//! - [`membership_task`]: passes membership changes on, and detects the node's own removal
//! - [`self_check`]: tests whether the node could keep the cluster running
//! - [`relay`]: carries requests about a member over the peer port
//! - [`status_changes`], [`monitor`]: find and log the changes of the node's status
//! - [`usage`]: who uses the registries
//! - [`client_limits`]: the limits of connections and streams
//! - [`memory`]: the memory limit of the process, and how freed memory goes back to the system
//! - `injected_bugs`: wrappers that inject bugs, only in test builds

mod client_limits;
mod cluster;
pub mod config;
mod cp_slot;
mod credential_copy;
mod credential_sync;
mod directory;
pub mod flags;
pub mod identity;
pub mod identity_store;
#[cfg(any(test, feature = "injected-bugs"))]
pub mod injected_bugs;
pub mod joining;
mod membership_task;
pub mod memory;
mod monitor;
#[expect(clippy::module_inception, reason = "the file is named after its type")]
pub mod node;
mod opening;
mod relay;
mod reload;
pub mod restore;
pub mod security;
mod self_check;
mod settings;
mod start_error;
mod starts;
mod startup;
mod status_changes;
mod usage;

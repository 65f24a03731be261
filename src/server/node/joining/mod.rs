//! How a node finds its cluster, in reading order:
//!
//! - [`seeds`]: the requests that a node sends to its seeds
//! - [`poll`]: what a node with an empty disk learns from the responses
//! - [`bootstrap`]: how such a node looks for a cluster, and joins it
//! - [`new_cluster`]: how such nodes agree on a new cluster if they find none
//! - [`cluster_id_file`]: the record that keeps such a node from bootstrapping a second time
//! - [`newcomers`]: how members add such a node, or let it replace a member
//! - [`seed_check`]: how a member finds peers that have moved, and other clusters

pub(super) mod bootstrap;
pub(super) mod cluster_id_file;
pub(super) mod new_cluster;
pub(super) mod newcomers;
pub(super) mod poll;
pub(super) mod seed_check;
pub mod seeds;

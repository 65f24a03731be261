//! The replicated state of the `ap` (gossip) mode. This module knows nothing about peers or time.
//!
//! Any node accepts writes without asking a majority, so nodes learn of the same writes in
//! different orders. To make them agree anyway, the state is a conflict-free replicated data type
//! (CRDT): its grants and timers depend only on the set of applied operations, not on their order.
//!
//! A *grant* is one registration of a name or one membership in a group. An *entry* is what clients
//! see for a name or member: the best of its grants. In reading order:
//!
//! - [`version_vector`]: incarnations, operation ids and version vectors
//! - [`operation`]: the changes that nodes send each other
//! - [`map`]: applies operations, and explains why a deleted entry cannot return
//! - [`state`], [`merge`]: send the whole map to another node, and merge it there
//! - [`grants`], [`lease_timers`], [`losses`]: the tables of grants, timers and conflict records
//! - [`lease_grants`]: the grants of one lease, and the digests that keep-alives report
//! - [`visibility`], [`rank`]: which of several grants a node shows
//! - [`entries`], [`queries`]: the map as clients see it
//! - [`change_log`]: the changed keys, for watchers
//! - [`charges`]: the memory that each credential takes

pub mod change_log;
pub mod charges;
pub mod entries;
pub mod grants;
#[cfg(any(test, feature = "injected-bugs"))]
pub mod injected_bugs;
pub mod lease_grants;
pub mod lease_timers;
pub mod losses;
pub mod map;
pub mod merge;
pub mod operation;
pub mod queries;
pub mod rank;
pub mod state;
pub mod version_vector;
pub mod visibility;

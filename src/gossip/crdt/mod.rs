//! The replicated state of `ap`. This module knows nothing about peers or time.
//!
//! The state is an add-wins observed-remove map. Its content depends only on the set of applied
//! operations, regardless of their route and order of arrival. In reading order:
//!
//! - [`version_vector`]: incarnations, operation ids and version vectors
//! - [`operation`]: the changes that nodes send each other
//! - [`map`]: applies operations, and explains why a deleted entry cannot return
//! - [`state`]: state transfer between nodes
//! - [`grants`], [`lease_timers`], [`losses`]: the tables of the map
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
pub mod operation;
pub mod queries;
pub mod rank;
pub mod state;
pub mod version_vector;
pub mod visibility;

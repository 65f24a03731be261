//! The replicated state of `ap`: knows no peers and no time.
//!
//! An add-wins observed-remove map. Its content depends only on the set of operations that were
//! applied, whichever way and in whichever order they came. In reading order:
//!
//! - [`version_vector`]: runs, numbered operations, and how much of them was applied
//! - [`operation`]: the changes that nodes send each other
//! - [`map`]: applies operations
//! - [`state`]: how one node gets another's state
//! - [`grants`], [`lease_timers`], [`losses`]: what the map consists of
//! - [`visibility`], [`rank`]: which of several grants a node shows
//! - [`entries`], [`queries`]: what callers see of it
//! - [`change_log`]: which keys were changed, for those who watch
//! - [`charges`]: the memory that each credential takes

pub mod change_log;
pub mod charges;
pub mod entries;
#[cfg(any(test, feature = "flaws"))]
pub mod flaws;
pub mod grants;
pub mod lease_timers;
pub mod losses;
pub mod map;
pub mod operation;
pub mod queries;
pub mod rank;
pub mod state;
pub mod version_vector;
pub mod visibility;

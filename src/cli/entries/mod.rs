//! The commands on entries. An *entry* is a registered name, or a membership in a group.
//!
//! - [`registry`]: registering, joining, looking up and deleting
//! - [`flags`]: the flags that several of these commands share
//! - [`hold`]: holding an entry for as long as the command runs
//! - [`keep_meta`]: registering and joining without erasing metadata
//! - [`guarded`]: writes with guards
//! - [`delete_prefix`]: the deletion of many names or members

pub mod delete_prefix;
pub mod flags;
pub mod guarded;
pub mod hold;
pub mod keep_meta;
pub mod registry;

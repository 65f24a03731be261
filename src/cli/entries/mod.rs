//! The commands on entries, which the sections for names and for groups of `--help` share.
//!
//! - [`registry`]: registering, joining, looking up and deleting
//! - [`hold`]: holding an entry for as long as the command runs
//! - [`keep_meta`]: registering and joining without erasing metadata
//! - [`delete_prefix`]: the deletion of many names or members

pub mod delete_prefix;
pub mod hold;
pub mod keep_meta;
pub mod registry;

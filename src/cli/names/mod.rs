//! `conflicts` and `lock`. The other commands for names are in [`super::entries`].
//!
//! - [`conflicts`]: the names that had two owners
//! - [`lock`]: holds a name while a program runs
//! - [`lock_wait`]: the wait of `lock` for its name

pub mod conflicts;
pub mod lock;
mod lock_wait;

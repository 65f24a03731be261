//! `conflicts`, `history` and `lock`. The other commands for names are in [`super::entries`].
//!
//! - [`conflicts`]: the names that had two owners
//! - [`history`]: the past holders of a name
//! - [`lock`]: holds a name while a program runs
//! - [`lock_wait`]: the wait of `lock` for its name

pub mod conflicts;
pub mod history;
pub mod lock;
mod lock_wait;

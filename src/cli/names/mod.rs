//! The further commands for names.
//!
//! - [`conflicts`]: the names that had two owners
//! - [`lock`]: holds a name while a program runs

pub mod conflicts;
pub mod lock;

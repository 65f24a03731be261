//! The commands that explain and hold names. The others are in [`super::entries`].
//!
//! - [`conflicts`]: the names that had two owners
//! - [`history`]: the past holders of a name
//! - [`describe`]: the holders and waiters of a lock, a semaphore or a pool
//! - [`yielding`]: moves a name on to its next holder
//! - [`lock`]: holds a name while a program runs
//! - [`lock_wait`]: the wait of `lock` for its name

pub mod conflicts;
pub mod describe;
pub mod history;
pub mod lock;
mod lock_wait;
pub mod yielding;

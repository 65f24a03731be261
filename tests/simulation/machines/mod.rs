//! Machines in simulated time, all in one thread. Nothing here knows what a node is.
//!
//! - [`stepper`]: gives each process its turns, and lets the time pass
//! - [`machine`]: one machine with its clock and its process
//! - [`network`], [`sockets`]: TCP between machines, and its two ends as programs see them
//! - [`disk`], [`database`]: files that lose what was not synced, and a model of sled
//! - [`threads`]: blocking work, on stacks of its own
//! - [`trace`]: the log of a run, and a digest of all its bytes

mod database;
mod disk;
mod machine;
mod network;
mod sockets;
mod stepper;
mod threads;
mod trace;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::disk::Files;
pub use self::machine::{Machine, Process};
pub use self::network::LinkState;
pub use self::stepper::{Ending, Simulation, simulate};
pub use self::threads::wait_for;

/// The source of all chance. Each part has its own, so that a change in one moves little else.
pub type Random = rand::rngs::Xoshiro256PlusPlus;

/// Takes a lock. There is only one thread, and a killed process leaves its locks poisoned.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Machines that run in simulated time on one thread, independently of the programs on them.
//!
//! - [`stepper`]: schedules the processes and advances time
//! - [`machine`]: one machine with its clock and its process
//! - [`network`], [`sockets`]: TCP between machines, and the sockets that programs use
//! - [`disk`], [`database`]: files that lose what was not synced, and a model of sled
//! - [`threads`]: blocking work, run as coroutines
//! - [`activity`]: what the programs did during a step, for the checks that follow it
//! - [`trace`]: the log of a run, and a digest of all its bytes

mod activity;
mod database;
mod disk;
mod machine;
mod network;
mod sockets;
mod stepper;
mod threads;
mod trace;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::activity::{Activity, DiskActivity, Step};
pub use self::disk::Files;
pub use self::machine::{Health, Machine, Process};
pub use self::network::{
    Dialler, EndId, LinkState, NameServers, Passage, PathState, RequestFault, Route,
};
pub use self::stepper::{Ending, STEP_MS_MAX, Simulation, simulate};
pub use self::threads::wait_for;

/// The random number generator. Each component has its own, so that changing one component has
/// little effect on the others' random choices.
pub type Random = rand::rngs::Xoshiro256PlusPlus;

/// Locks a mutex and ignores poisoning, because killing a process poisons its locks.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

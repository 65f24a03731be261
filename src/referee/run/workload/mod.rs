//! Everything that happens in a run beside the faults, and how it is recorded.
//!
//! - [`context`]: what the tasks of a run share
//! - [`clients`]: the processes that call, and when
//! - [`generator`], [`contest`], [`holders`]: which calls they make: random ones, ones planned for
//!   the faults, and ones of lease holders
//! - [`lin_kv`]: the random requests for a system that has registers, paced by [`throttle`]
//! - [`resources`]: what names guard, and lease holders write to
//! - [`observer`], [`watchers`]: look at every node, and follow its changes
//! - [`recorder`]: writes the history

pub mod clients;
pub mod contest;
pub mod context;
pub mod generator;
pub mod holders;
mod lin_kv;
pub mod observer;
pub mod recorder;
pub mod resources;
mod throttle;
pub mod watchers;

//! The workload of a run, and its recording.
//!
//! - [`context`]: what the tasks of a run share
//! - [`clients`]: the client processes and their timing
//! - [`generator`], [`contest`], [`holders`]: random operations, operations that are planned around
//!   faults, and the operations of lease holders
//! - [`lin_kv`]: the random requests for a system that has registers, paced by [`throttle`]
//! - [`immediate_reads`]: the reads that look for replicas that lag behind a write
//! - [`resources`]: the fenced resources that lease holders write to
//! - [`observer`], [`watchers`]: read the local state of every node, and watch its changes
//! - [`recorder`]: writes the history

pub mod clients;
pub mod contest;
pub mod context;
pub mod generator;
pub mod holders;
mod immediate_reads;
mod lin_kv;
pub mod observer;
pub mod recorder;
pub mod resources;
mod throttle;
pub mod watchers;

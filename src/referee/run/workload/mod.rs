//! The workload of a run, and its recording.
//!
//! - [`context`]: the state that the tasks of a run share
//! - [`task_context`]: lends that state to the tasks
//! - [`recorder`]: writes the history
//! - [`clients`]: the client processes and their timing
//! - [`generator`]: chooses random operations on names and groups
//! - [`lin_kv`]: chooses the random requests for a system that has registers, paced by [`throttle`]
//! - [`contest`]: plans operations around the faults, and puts them on the [`agenda`]
//! - [`holders`]: the clients that hold leases, and write to the fenced [`resources`]
//! - [`immediate_reads`]: the reads that look for replicas that lag behind a write
//! - [`observer`], [`watchers`]: read the local state of every node, and watch its changes
//! - [`final_reads`]: reads all [`used_keys`] at the end of the run

pub mod agenda;
pub mod clients;
pub mod contest;
pub mod context;
pub mod final_reads;
pub mod generator;
pub mod holders;
mod immediate_reads;
mod lin_kv;
pub mod observer;
pub mod recorder;
pub mod resources;
pub mod task_context;
mod throttle;
pub mod used_keys;
pub mod watchers;

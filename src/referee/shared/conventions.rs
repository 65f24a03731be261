//! The names and limits that the workload and the readers of a history have to agree on.
//!
//! A history does not record these values. The analysis and the report rely on them nevertheless,
//! so changing one of them also changes how saved runs are read.

use std::time::Duration;

/// The names that two clients compete for, from opposite sides of the first partition. Later
/// partitions add a number, as in `scheduler-2`.
pub const CONTESTED: [&str; 4] = ["scheduler", "mailer", "cleaner", "indexer"];

/// A name that is registered before the first fault, and is never released. The report uses it as
/// its example if no name was contested.
pub const FIRST_KEPT: &str = "kept-1-c";

/// The prefix of a message in a broadcast workload. A history records such a message as a member
/// that joins a group and never leaves: `message-0`, `message-1`, and so on.
pub const MESSAGE_PREFIX: &str = "message-";

/// Minimum number of attempts at each of the reads that end a run, unless their time runs out.
pub const READ_TRIES: usize = 8;

/// The time that a cluster gets to work off its backlog after the last fault.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

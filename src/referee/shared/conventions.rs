//! The names and limits of the workload that a history does not record, but that its readers rely
//! on.

use std::time::Duration;

/// Contested names of the first partition. Later partitions add a number.
pub const CONTESTED: [&str; 4] = ["scheduler", "mailer", "cleaner", "indexer"];

/// The name that is registered before the first fault, and is never released.
pub const FIRST_KEPT: &str = "kept-1-c";

/// Members that never leave are the messages of a broadcast, and are numbered from 0.
pub const MESSAGE_PREFIX: &str = "message-";

/// Minimum number of attempts at a final read.
pub const READ_TRIES: usize = 8;

/// The time that a cluster gets to work off its backlog after the last fault.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

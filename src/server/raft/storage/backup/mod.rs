//! Backup and restore.
//!
//! - [`mod@format`]: the backup file, and how it is written, verified and read
//! - [`offline`]: reads the data directory of a stopped node, and creates one from a table

mod format;
mod offline;

pub use self::format::{BackupCheck, BackupDefect, BackupDraft, BackupError, BackupHeader, read};
pub use self::offline::{Survivor, read_survivor, restore};

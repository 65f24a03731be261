//! Reads the end of a server's log, so that an error can quote it. A log can be very large, so only
//! its last bytes are read.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

const LOG_END_BYTES: u64 = 64 << 10;

/// Returns the last lines of a log that are not empty. An unreadable log has no lines.
pub fn last_lines(log: &Path, count: usize) -> Vec<String> {
    let mut bytes = Vec::new();
    let _ = read_log_end(log, &mut bytes);

    let text = String::from_utf8_lossy(&bytes);
    let mut lines: Vec<String> =
        text.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect();
    lines.split_off(lines.len().saturating_sub(count))
}

fn read_log_end(log: &Path, bytes: &mut Vec<u8>) -> io::Result<usize> {
    let mut file = File::open(log)?;
    let start = file.metadata()?.len().saturating_sub(LOG_END_BYTES);
    file.seek(SeekFrom::Start(start))?;
    file.take(LOG_END_BYTES).read_to_end(bytes)
}

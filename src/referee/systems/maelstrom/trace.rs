//! Writes `messages.ndjson`, which lists every message between nodes with its times and its fate
//! (delivered, or why it was dropped), so that the author of a node can debug a violation.
//!
//! Times are seconds on the clock of the history, so they are negative while the cluster starts.
//! File size and memory use are bounded, regardless of what the nodes send.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::Instant;

pub const TRACE_FILE: &str = "messages.ndjson";
const FILE_BYTES_MAX: usize = 256 << 20;
/// A longer body is truncated and saved as a string. Some nodes send their whole log.
const BODY_BYTES_MAX: usize = 4 << 10;
/// An upper estimate of the bytes in a line apart from its body.
const LINE_OVERHEAD_BYTES: usize = 110;

/// The way in which a message ended.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum MessageFate {
    Delivered,
    /// A partition dropped the message.
    Partitioned,
    /// The fault `loss` dropped the message.
    Lost,
    /// The sender or the receiver was killed.
    Killed,
    /// Too many bytes were already waiting.
    Overflow,
}

/// A line of the file. `Time` is an `Instant` in memory, and a number of seconds in the file.
#[derive(Serialize)]
struct TraceLine<Time> {
    sent: Time,
    /// The time at which the message was delivered or dropped.
    ended: Time,
    fate: MessageFate,
    src: String,
    dest: String,
    body: Box<RawValue>,
}

/// The writer of the file. A problem with the file does not end the run, and is reported only by
/// [`flush`](Self::flush).
pub struct MessageTrace {
    /// The file, or its first error. After an error, nothing more is written.
    file: io::Result<BufWriter<File>>,
    /// The start of the history. Lines wait in `unwritten` until it is known.
    epoch: Option<Instant>,
    unwritten: Vec<TraceLine<Instant>>,
    /// The estimated size and the number of all messages, including those that did not fit.
    total_bytes: usize,
    message_count: u64,
}

impl MessageTrace {
    pub fn create(dir: &Path) -> Self {
        let file = File::create(dir.join(TRACE_FILE)).map(BufWriter::new);
        Self { file, epoch: None, unwritten: Vec::new(), total_bytes: 0, message_count: 0 }
    }

    /// Makes this instant the time zero, and writes the lines that have waited for it.
    pub fn start_clock(&mut self) {
        self.epoch = Some(Instant::now());
        self.write_lines();
    }

    /// Records a message that has just been delivered or dropped.
    pub fn record(
        &mut self,
        sent: Instant,
        fate: MessageFate,
        src: String,
        dest: String,
        body: Box<RawValue>,
    ) {
        self.message_count += 1;
        self.total_bytes += LINE_OVERHEAD_BYTES + body.get().len().min(BODY_BYTES_MAX);
        if self.total_bytes > FILE_BYTES_MAX {
            return;
        }

        let body = truncate(body);
        self.unwritten.push(TraceLine { sent, ended: Instant::now(), fate, src, dest, body });
        self.write_lines();
    }

    fn write_lines(&mut self) {
        let Some(epoch) = self.epoch else { return };
        for TraceLine { sent, ended, fate, src, dest, body } in self.unwritten.drain(..) {
            // Returning drops the drain, which discards the remaining lines too.
            let Ok(file) = &mut self.file else { return };

            let sent = seconds_since(epoch, sent);
            let ended = seconds_since(epoch, ended);
            let line = TraceLine { sent, ended, fate, src, dest, body };
            let json = serde_json::to_string(&line).expect("a message is JSON");
            if let Err(error) = writeln!(file, "{json}") {
                self.file = Err(error);
            }
        }
    }

    /// Flushes the file, and describes it for the report. The error says why it is incomplete.
    pub fn flush(&mut self) -> Result<String, String> {
        let incomplete = |error: &io::Error| format!("{TRACE_FILE} is incomplete: {error}");
        let file = self.file.as_mut().map_err(|error| incomplete(error))?;
        file.flush().map_err(|error| incomplete(&error))?;

        if self.total_bytes > FILE_BYTES_MAX {
            return Err(format!(
                "{TRACE_FILE} has only the first {} MiB of {} messages",
                FILE_BYTES_MAX >> 20,
                self.message_count
            ));
        }
        Ok(format!("{}, saved in {TRACE_FILE}", self.message_count))
    }
}

/// Replaces a body that is too long with a JSON string that holds its beginning.
fn truncate(body: Box<RawValue>) -> Box<RawValue> {
    if body.get().len() <= BODY_BYTES_MAX {
        return body;
    }

    // Only half of the limit is kept, because escaping can double the length.
    let beginning = String::from_utf8_lossy(&body.get().as_bytes()[..BODY_BYTES_MAX / 2]);
    to_raw_value(&format!("{beginning}…")).expect("a string is JSON")
}

/// Returns the seconds from `epoch` to `time`, which are negative if `time` is earlier.
fn seconds_since(epoch: Instant, time: Instant) -> f64 {
    let micros_after = time.saturating_duration_since(epoch).as_micros() as f64;
    let micros_before = epoch.saturating_duration_since(time).as_micros() as f64;
    (micros_after - micros_before) / 1e6
}

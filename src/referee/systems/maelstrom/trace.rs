//! `messages.ndjson`: every message between nodes, with its times and what became of it.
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
const LINE_BYTES: usize = 110;

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum MessageFate {
    Delivered,
    Partitioned,
    /// The fault `loss` dropped the message.
    Lost,
    /// The sender or the receiver was killed.
    Killed,
    /// Too many bytes were already waiting.
    Overflow,
}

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

pub struct MessageTrace {
    /// After an error, nothing more is written.
    file: io::Result<BufWriter<File>>,
    /// The start of the history. Lines wait in `unwritten` until it is known.
    epoch: Option<Instant>,
    unwritten: Vec<TraceLine<Instant>>,
    bytes: usize,
    count: u64,
}

impl MessageTrace {
    pub fn create(dir: &Path) -> Self {
        let file = File::create(dir.join(TRACE_FILE)).map(BufWriter::new);
        Self { file, epoch: None, unwritten: Vec::new(), bytes: 0, count: 0 }
    }

    /// Makes this instant the time zero.
    pub fn start_clock(&mut self) {
        self.epoch = Some(Instant::now());
        self.write_lines();
    }

    pub fn record(
        &mut self,
        sent: Instant,
        fate: MessageFate,
        src: String,
        dest: String,
        mut body: Box<RawValue>,
    ) {
        self.count += 1;
        self.bytes += LINE_BYTES + body.get().len().min(BODY_BYTES_MAX);
        if self.bytes > FILE_BYTES_MAX {
            return;
        }
        if body.get().len() > BODY_BYTES_MAX {
            // Escaping can double the length.
            let beginning = String::from_utf8_lossy(&body.get().as_bytes()[..BODY_BYTES_MAX / 2]);
            body = to_raw_value(&format!("{beginning}…")).expect("a string is JSON");
        }
        self.unwritten.push(TraceLine { sent, ended: Instant::now(), fate, src, dest, body });
        self.write_lines();
    }

    fn write_lines(&mut self) {
        let Some(epoch) = self.epoch else { return };
        let seconds =
            |at: Instant| ((at - epoch).as_micros() as f64 - (epoch - at).as_micros() as f64) / 1e6;
        for TraceLine { sent, ended, fate, src, dest, body } in self.unwritten.drain(..) {
            let Ok(file) = &mut self.file else { return };
            let line =
                TraceLine { sent: seconds(sent), ended: seconds(ended), fate, src, dest, body };
            if let Err(error) =
                writeln!(file, "{}", serde_json::to_string(&line).expect("a message is JSON"))
            {
                self.file = Err(error);
            }
        }
    }

    /// Flushes the file, and describes it for the report. The error says why it is incomplete.
    pub fn flush(&mut self) -> Result<String, String> {
        let incomplete = |error: &io::Error| format!("{TRACE_FILE} is incomplete: {error}");
        self.file
            .as_mut()
            .map_err(|error| incomplete(error))?
            .flush()
            .map_err(|error| incomplete(&error))?;
        if self.bytes > FILE_BYTES_MAX {
            return Err(format!(
                "{TRACE_FILE} has only the first {} MiB of {} messages",
                FILE_BYTES_MAX >> 20,
                self.count
            ));
        }
        Ok(format!("{}, saved in {TRACE_FILE}", self.count))
    }
}

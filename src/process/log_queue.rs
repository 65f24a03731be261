//! Standard error and standard output for threads that must not wait (protocol H3).
//!
//! A write to a pipe blocks when the program at its other end stops reading. A stuck log shipper
//! would thus stop every thread that logs, and with them the node's heartbeats. Threads therefore
//! only put their lines into a queue, and a dedicated thread writes them. If the queue fills up,
//! the node loses log lines but keeps running.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;

/// Maximum bytes of queued output.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// The pause after a write to a full pipe that another process has made non-blocking.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub static STDERR: LogQueue = LogQueue::new(|text| write_all(io::stderr(), text));
pub static STDOUT: LogQueue = LogQueue::new(|text| write_all(io::stdout(), text));

/// A queue of lines that a dedicated thread writes. Invariants:
///
/// - The thread holds no lock while it writes, so queueing a line never waits for the output.
/// - A line that does not fit, or cannot be written, is dropped and counted. A warning gives the
///   number once the output works again.
/// - The queue holds at most [`QUEUED_BYTES_MAX`] bytes, apart from the last lines of a process, so
///   a stuck reader cannot exhaust the memory.
pub struct LogQueue {
    /// Writes one line to the output, and may block.
    write: fn(&[u8]) -> io::Result<()>,
    state: Mutex<State>,
    /// Signalled when a line is queued, for the thread, and when one is written, for `flush`.
    changed: Condvar,
}

struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`, plus that of the line that is being written.
    bytes: usize,
    /// The number of lines that did not fit or could not be written.
    dropped: u64,
    /// The number of dropped lines that a warning has reported.
    reported: u64,
    has_thread: bool,
}

impl LogQueue {
    /// The time that an exiting process waits for its last lines to be written.
    pub const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

    const fn new(write: fn(&[u8]) -> io::Result<()>) -> Self {
        let state =
            State { lines: VecDeque::new(), bytes: 0, dropped: 0, reported: 0, has_thread: false };
        Self { write, state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Queues a line, or drops it if the queue is full.
    pub fn line(&'static self, text: &str) {
        self.push(format!("{text}\n").into_bytes(), QUEUED_BYTES_MAX);
    }

    /// Queues the line that explains why the process exits, even if the queue is full.
    pub fn last_line(&'static self, text: &str) {
        self.push(format!("{text}\n").into_bytes(), usize::MAX);
    }

    /// Waits until all lines are written, but no longer than the timeout.
    pub fn flush(&self, timeout: Duration) {
        // Without a thread, nobody would ever write the lines.
        let is_writing = |state: &mut State| state.has_thread && state.bytes > 0;
        self.changed.wait_while_for(&mut self.state.lock(), is_writing, timeout);
    }

    /// Returns the number of lines that were dropped since the process began.
    pub fn dropped(&self) -> u64 {
        self.state.lock().dropped
    }

    /// Queues a line, or drops it if the queue would then exceed `bytes_max`.
    fn push(&'static self, line: Vec<u8>, bytes_max: usize) {
        let mut state = self.state.lock();
        if state.bytes + line.len() > bytes_max {
            state.dropped += 1;
            return;
        }

        state.bytes += line.len();
        state.lines.push_back(line);

        // The first line starts the thread. If that fails, the next line tries again.
        if !state.has_thread {
            let builder = thread::Builder::new().name("log".to_owned());
            let spawned = builder.spawn(|| self.write_lines());
            state.has_thread = spawned.is_ok();
        }
        self.changed.notify_all();
    }

    /// Writes the queued lines in order, forever. This is the body of the dedicated thread.
    fn write_lines(&self) {
        loop {
            let mut state = self.state.lock();
            let Some(line) = state.lines.pop_front() else {
                self.changed.wait(&mut state);
                continue;
            };

            // The write may block for any length of time, so the lock is not held here.
            drop(state);
            match (self.write)(&line) {
                Ok(()) => self.report_dropped(),
                Err(_) => self.state.lock().dropped += 1,
            }

            // The line has counted as queued until now, so that `flush` waits for its write.
            self.state.lock().bytes -= line.len();
            self.changed.notify_all();
        }
    }

    /// Logs how many lines were dropped, once there is room for that line.
    fn report_dropped(&self) {
        let mut state = self.state.lock();
        let count = state.dropped - state.reported;
        if count == 0 || state.bytes >= QUEUED_BYTES_MAX / 2 {
            return;
        }
        state.reported = state.dropped;

        // The warning itself may go through this queue, which needs the lock.
        drop(state);
        tracing::warn!(
            "{count} log lines were dropped: check the program or disk that receives the log"
        );
    }
}

/// Each write must be one complete line, because it is queued or dropped as a whole.
impl io::Write for &'static LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec(), QUEUED_BYTES_MAX);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes directly to a descriptor. A blocked write through the standard library would keep the
/// stream's lock, and so block every other thread that uses the stream.
fn write_all(to: impl AsFd, mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        match rustix::io::write(&to, text) {
            Ok(written) => text = &text[written..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => thread::sleep(RETRY_PAUSE),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

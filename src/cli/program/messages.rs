//! The messages between `quorate` and its guard. Each message is a line of JSON on a Unix socket.
//!
//! ```text
//! quorate                        guard
//!    ── Setup ────────────────────▶   forks the command's process, which waits
//!    ◀──────────── Report::Ready ──
//!    ── Order::Start ─────────────▶   lets that process execute the command
//!    ── any other orders ─────────▶
//!    ◀──────────── Report::Ended ──   once the command and its descendants are gone
//! ```

use std::ffi::{OsString, c_int};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use quorate_client::BootInstant;
use serde::{Deserialize, Serialize};

use super::signals::InheritedSignals;

/// The first message to the guard.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    /// The program, followed by its arguments.
    pub command: Vec<OsString>,
    /// The signal settings with which the command starts.
    pub signals: InheritedSignals,
    pub deadline: Option<Deadline>,
    /// The value of `QUORATE_FENCING_TOKEN` in the command's environment.
    pub fencing_token: Option<String>,
    /// True if the terminal follows the command into a process group of its own.
    pub gets_terminal: bool,
}

/// The instants at which the command and its descendants get SIGTERM and SIGKILL. They are
/// absolute, so a message that is late gives no extra time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Deadline {
    pub terminate_at: BootInstant,
    pub kill_at: BootInstant,
}

/// A message to the guard after [`Setup`].
#[derive(Serialize, Deserialize)]
pub enum Order {
    /// Executes the command.
    Start,
    /// Replaces the deadline, unless the guard has already sent SIGTERM.
    Extend(Deadline),
    /// Forwards a signal to the command. `reached_group` is true if the signal went to the whole
    /// process group of `quorate`, so that the command may already have received it.
    Signal { number: c_int, reached_group: bool },
    /// Stops the command and its descendants without waiting for the deadline.
    Stop,
}

/// A message from the guard.
#[derive(Serialize, Deserialize)]
pub enum Report {
    /// The command's process exists, and waits for [`Order::Start`].
    Ready,
    Ended(ProgramEnd),
}

/// The way in which a command and its descendants have exited.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ProgramEnd {
    /// The raw status from `waitpid`, which can be serialised.
    pub(super) status: Option<c_int>,
    /// True if some descendants cannot be killed.
    pub has_survivors: bool,
}

impl ProgramEnd {
    /// Returns the command's exit status, or `None` if the guard stopped the command.
    pub fn status(self) -> Option<ExitStatus> {
        self.status.map(ExitStatus::from_raw)
    }
}

pub fn send(mut socket: impl Write, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    socket.write_all(line.as_bytes())
}

/// The guard's reading side of the socket.
pub struct OrderReader<'s> {
    reader: BufReader<&'s UnixStream>,
    /// The bytes of a line that has not been received completely.
    partial_line: Vec<u8>,
}

/// The result of [`OrderReader::poll`].
pub enum OrderPoll {
    Received(Order),
    /// No complete order has arrived yet.
    Empty,
    /// `quorate` has exited, or has dropped its handle to the command.
    Closed,
}

impl<'s> OrderReader<'s> {
    pub fn new(socket: &'s UnixStream) -> Self {
        Self { reader: BufReader::new(socket), partial_line: Vec::new() }
    }

    /// Waits for the first message. The socket must still be blocking.
    pub fn read_setup(&mut self) -> io::Result<Setup> {
        let mut line = String::new();
        self.reader.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Takes the next order, if one has arrived. The socket must be non-blocking.
    pub fn poll(&mut self) -> OrderPoll {
        let read = self.reader.read_until(b'\n', &mut self.partial_line);
        if read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            return OrderPoll::Empty;
        }

        // A closed socket leaves an empty or incomplete line.
        let line = std::mem::take(&mut self.partial_line);
        match serde_json::from_slice(&line) {
            Ok(order) => OrderPoll::Received(order),
            Err(_) => OrderPoll::Closed,
        }
    }
}

//! The signal probe: a process that detects whether a signal was sent only to `quorate`.
//!
//! Ctrl-C, `kill %1` and systemd signal many processes, including the command. If `quorate`
//! forwarded such a signal, the command would receive it twice, and many programs exit without
//! cleanup on a second signal. A signal does not reveal its other recipients. However, the probe is
//! in the same process group and nobody signals it individually, so any signal that reaches the
//! probe has also reached the command.

use std::ffi::c_int;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::signals::{self, SignalSet};

pub const NAME: &str = "signal-probe";
/// How long to wait for a sender that signals processes one at a time, as systemd does.
const SENDER_TIME: Duration = Duration::from_millis(20);
/// A probe that does not respond within this time is assumed to be stopped.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the probe remembers a signal. An older signal must not be mistaken for a new one.
const MEMORY: Duration = Duration::from_secs(1);

/// The connection to a probe. A request is a signal number, and the response is 1 or 0.
pub struct Probe {
    pid: libc::pid_t,
    socket: UnixStream,
}

impl Probe {
    pub fn new(pid: libc::pid_t, socket: UnixStream) -> Self {
        Self { pid, socket }
    }

    /// Returns whether the probe also received a signal that this process has just received.
    pub fn has_received(&self, number: c_int) -> bool {
        let ask = || self.ask(number).unwrap_or(false);
        ask() || {
            sleep(SENDER_TIME);
            ask()
        }
    }

    fn ask(&self, number: c_int) -> io::Result<bool> {
        let mut socket = &self.socket;
        let mut response = [0];
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.write_all(&[number as u8])?;
        let mut was_stopped = false;
        loop {
            match socket.read_exact(&mut response) {
                Ok(()) => return Ok(response == [1] && !(was_stopped && number == libc::SIGCONT)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    signals::send(self.pid, libc::SIGCONT);
                    was_stopped = true;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Serves requests on standard input until it is closed.
pub fn run() -> io::Result<()> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_read_timeout(Some(MEMORY))?;
    let mut got = Vec::<(c_int, Instant)>::new();
    loop {
        let mut question = [0];
        let asked = socket.read_exact(&mut question);
        got.retain(|(_, at)| at.elapsed() < MEMORY);
        got.extend(
            std::iter::from_fn(|| SignalSet::all().take()).map(|number| (number, Instant::now())),
        );
        match asked {
            Ok(()) => {
                let found = got.iter().position(|(number, _)| *number == c_int::from(question[0]));
                socket.write_all(&[u8::from(found.map(|at| got.remove(at)).is_some())])?;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

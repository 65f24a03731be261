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

/// The process name, by which this program recognises that it was started as a probe.
pub const NAME: &str = "signal-probe";
/// The time to wait for a sender that signals processes one at a time, as systemd does.
const SENDER_TIME: Duration = Duration::from_millis(20);
/// A probe that does not respond within this time is assumed to be suspended.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time for which the probe remembers a signal. An old signal must not pass for a new one.
const MEMORY: Duration = Duration::from_secs(1);

/// The connection from `quorate` to its probe. A request is one byte with a signal number. The
/// response is the byte 1 if the probe has received that signal, and 0 otherwise.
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
        if self.ask(number).unwrap_or(false) {
            return true;
        }

        // The sender may not have reached the probe yet.
        sleep(SENDER_TIME);
        self.ask(number).unwrap_or(false)
    }

    fn ask(&self, number: c_int) -> io::Result<bool> {
        let mut socket = &self.socket;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.write_all(&[number as u8])?;

        // SIGSTOP cannot be blocked, so the probe may have to be resumed before it can respond.
        let mut response = [0];
        let mut was_resumed = false;
        while let Err(error) = socket.read_exact(&mut response) {
            if error.kind() != ErrorKind::WouldBlock {
                return Err(error);
            }
            signals::send(self.pid, libc::SIGCONT);
            was_resumed = true;
        }

        // The SIGCONT that was sent above says nothing about the process group.
        if was_resumed && number == libc::SIGCONT {
            return Ok(false);
        }
        Ok(response == [1])
    }
}

/// A signal that the probe has received, and has not yet been asked about.
struct RecentSignal {
    number: c_int,
    noticed_at: Instant,
}

/// Runs the probe process, which serves requests on standard input until that socket is closed.
pub fn run() -> io::Result<()> {
    // The timeout makes the probe collect and forget signals even if no request arrives.
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_read_timeout(Some(MEMORY))?;

    let mut recent = Vec::<RecentSignal>::new();
    loop {
        let mut request = [0];
        let read = socket.read_exact(&mut request);

        // The probe blocks all signals, so they stay pending until they are taken here.
        recent.retain(|signal| signal.noticed_at.elapsed() < MEMORY);
        while let Some(number) = SignalSet::all().take() {
            recent.push(RecentSignal { number, noticed_at: Instant::now() });
        }

        match read {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        }

        // Each received signal confirms only one request.
        let number = c_int::from(request[0]);
        let position = recent.iter().position(|signal| signal.number == number);
        if let Some(position) = position {
            recent.remove(position);
        }
        socket.write_all(&[u8::from(position.is_some())])?;
    }
}

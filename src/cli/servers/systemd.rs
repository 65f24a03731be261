//! Reports the state of a server or an agent to systemd, by the protocol of sd_notify(3): each
//! report is a datagram of `KEY=value` lines, and `READY=1` completes the start.
//!
//! `systemctl restart` has to fail if the process does not become ready, because a rolling restart
//! would otherwise go on to the next machine. But systemd kills a service whose start fails, and a
//! server without a quorum has to keep running: it serves `ap`, and the others need its vote. So
//! the process always completes its start, and reports an error number if it is not ready.
//! `deploy/unit-helper` then cancels the job that `systemctl` waits for, which stops nothing.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::convert::Infallible;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io};

use clap::Args;
use quorate_input::number;
use tokio::time::{Instant, sleep};

/// The variable in which systemd passes the address for reports.
const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
const POLL_PERIOD: Duration = Duration::from_millis(250);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of the reason in a report, in characters.
const REASON_CHARS_MAX: usize = 900;
/// The time that a server gets to shut down after it has drained.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct SystemdArgs {
    /// Under systemd: how long `systemctl start` and `restart` wait for this process to become
    /// ready before they fail. The process keeps running in either case
    #[arg(
        long,
        env = "QUORATE_READY_TIMEOUT_MS",
        value_name = "MS",
        default_value_t = 10_000,
        value_parser = number::<u64>(1..=3_600_000)
    )]
    ready_timeout_ms: u64,
}

impl SystemdArgs {
    pub fn ready_timeout(self) -> Duration {
        Duration::from_millis(self.ready_timeout_ms)
    }
}

/// The result of one readiness check.
pub(crate) enum Readiness {
    Ready,
    /// The process is not ready, for this reason.
    NotReady(String),
    /// The configuration does not allow the check, for this reason.
    Unknown(&'static str),
}

/// Returns whether a service manager expects reports from this process.
pub(crate) fn is_supervised() -> bool {
    env::var_os(SOCKET_VARIABLE).is_some()
}

/// Repeats a readiness check until it passes, and reports the results. The start is complete when
/// the check passes or the timeout expires. Does nothing without a service manager.
///
/// This never returns, so that it can run beside the service as a branch of `select!`.
pub(crate) async fn report_start(
    timeout: Duration,
    check: impl AsyncFn() -> Readiness,
) -> Infallible {
    if is_supervised() {
        report_until_ready(timeout, check).await;
    }
    std::future::pending().await
}

async fn report_until_ready(timeout: Duration, check: impl AsyncFn() -> Readiness) {
    let deadline = Instant::now() + timeout;
    let mut has_reported_failure = false;
    loop {
        let reason = match check().await {
            Readiness::Ready => {
                notify("STATUS=Started successfully\nERRNO=0\nREADY=1");
                return;
            }
            Readiness::Unknown(reason) => {
                tracing::warn!("systemctl cannot wait for readiness, because {reason}");
                notify(&format!("STATUS=Readiness is unknown, because {reason}\nERRNO=0\nREADY=1"));
                return;
            }
            Readiness::NotReady(reason) => reason,
        };
        let is_late = Instant::now() >= deadline;

        // The reason may quote a peer, and each line of a report is an instruction.
        let reason = reason.replace(char::is_control, " ");
        notify(&format!("STATUS=Not ready: {reason:.REASON_CHARS_MAX$}"));

        // The checks continue after a failed start, so that `systemctl status` stays up to date.
        if is_late && !has_reported_failure {
            has_reported_failure = true;
            tracing::warn!("not ready after {timeout:?}, but still running: {reason}");
            report_failed_start();
        }
        sleep(POLL_PERIOD).await;
    }
}

/// Completes the start of a process that is not ready, so that `systemctl` fails.
pub(crate) fn report_failed_start() {
    notify(&format!("ERRNO={}\nREADY=1", libc::EAGAIN));
}

/// Asks systemd not to kill this process while it drains, regardless of the unit's timeout.
pub(crate) fn report_stop(drain: Duration) {
    let needed = drain.saturating_add(STOP_TIMEOUT);
    notify(&format!("STATUS=Stopping\nEXTEND_TIMEOUT_USEC={}", needed.as_micros()));
}

/// Sends a report, if there is a service manager. A failure is only logged.
fn notify(report: &str) {
    if let Some(socket) = env::var_os(SOCKET_VARIABLE)
        && let Err(error) = send(&socket, report)
    {
        tracing::warn!("cannot report to systemd at {}: {error}", socket.display());
    }
}

fn send(path: &OsStr, report: &str) -> io::Result<()> {
    let address = match path.as_bytes() {
        // A leading `@` stands for an abstract socket, which has no file.
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => {
            <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?
        }
        _ => SocketAddr::from_pathname(path)?,
    };

    let socket = UnixDatagram::unbound()?;
    // A service manager that does not read must not keep this process from handling signals.
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(report.as_bytes(), &address)?;
    Ok(())
}

//! A command that `lock` or `run` runs for its user, as if the user had started it directly.
//!
//! ```text
//! quorate ─┬─ program-guard ── the command ── its descendants
//!          └─ signal-probe
//! ```
//!
//! The command stays in the process group of `quorate`, so the terminal, pipelines and job control
//! work as usual. Only the guard leaves the group, so that signals to the group do not affect it.
//!
//! - this file: the part that runs in the `quorate` process
//! - [`guard`]: the process that stops the command at the deadline
//! - [`descendants`]: finds, reaps and kills processes
//! - [`relay`]: receives the signals for the command
//! - [`probe`]: the process that detects whether the command has already received a signal
//! - [`terminal`]: hands the terminal to a command that creates its own process group
//! - [`signals`], [`descriptors`]: system calls, and what the command inherits

#![allow(unsafe_code)]
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod descendants;
mod descriptors;
mod guard;
mod probe;
mod relay;
mod signals;
mod terminal;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, ExitCode, ExitStatus, Stdio};

use anyhow::Context;
use quorate_server::{LogQueue, STDERR};
use rustix::process::{Pid, test_kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::UnixStream;

pub use self::guard::{Deadline, ProgramEnd};
use self::guard::{Order, Report, Setup};
pub use self::relay::{ReceivedSignal, SignalRelay};
use super::Exit;

/// The environment variables that would let the command authenticate as this program.
const SECRETS: [&str; 4] =
    ["QUORATE_CREDENTIAL", "QUORATE_CREDENTIAL_FILE", "QUORATE_TLS_KEY", "QUORATE_TLS_CERT"];

/// A running command. If this value is dropped, the guard kills the command.
pub struct ChildProgram {
    reports: Lines<BufReader<UnixStream>>,
    /// The same socket as `reports`. It is non-blocking.
    orders: std::os::unix::net::UnixStream,
    children: relay::Children,
    /// The terminal, if this process was in its foreground at the start.
    terminal: Option<File>,
}

impl ChildProgram {
    /// Starts a command, optionally with an additional environment variable. If the command cannot
    /// be executed, its process prints the reason and exits with 126 or 127, as in a shell.
    pub async fn start(
        command: &[OsString],
        variable: Option<(&str, String)>,
        deadline: Option<Deadline>,
        relay: &SignalRelay,
    ) -> anyhow::Result<Self> {
        // If the guard is killed, its descendants are reparented to this process.
        descendants::adopt_orphans()?;
        relay.children().note_inherited();
        let mut process = helper(guard::NAME);
        process.envs(variable);
        let setup = Setup {
            command: command.to_vec(),
            signals: relay.inherited().clone(),
            deadline,
            gets_terminal: true,
        };
        let (mut program, _) = Self::prepare(process, &setup, relay.children()).await?;

        // Standard error stays open for this program's own messages.
        descriptors::close_inherited(&[libc::STDIN_FILENO, libc::STDOUT_FILENO]);
        // The command's process exists by now, so it gets every signal that the probe gets.
        let (questions, theirs) = std::os::unix::net::UnixStream::pair()?;
        let mut process = helper(probe::NAME);
        process.stdin(OwnedFd::from(theirs)).stderr(Stdio::null());
        quorate_process::tie_to_parent(&mut process);
        let pid = relay.children().spawn(process).context("cannot start the signal probe")?;
        relay.use_probe(probe::Probe::new(pid, questions));
        program.order(&Order::Start);
        Ok(program)
    }

    /// Starts a guard, whose command waits for [`Order::Start`]. Also returns the guard's id.
    async fn prepare(
        mut process: Command,
        setup: &Setup,
        children: &relay::Children,
    ) -> anyhow::Result<(Self, libc::pid_t)> {
        let (mut orders, theirs) = std::os::unix::net::UnixStream::pair()?;
        process.arg(theirs.as_raw_fd().to_string());
        descriptors::pass_on(&mut process, theirs.into());
        let pid = children.spawn(process).context("cannot start the guard process")?;
        guard::send(&mut orders, setup).context("the guard process has ended")?;
        orders.set_nonblocking(true)?;
        let reports = BufReader::new(UnixStream::from_std(orders.try_clone()?)?).lines();
        let mut program =
            Self { reports, orders, children: children.clone(), terminal: own_terminal() };
        anyhow::ensure!(
            matches!(program.report().await, Some(Report::Ready)),
            "the guard cannot start a process"
        );
        Ok((program, pid))
    }

    /// Waits until the command and all its descendants have exited. Cancel-safe.
    pub async fn ended(&mut self) -> anyhow::Result<ProgramEnd> {
        let end = match self.report().await {
            Some(Report::Ended(end)) => {
                self.children.end_helpers();
                Ok(end)
            }
            Some(Report::Ready) | None => {
                self.children.kill_descendants();
                Err(anyhow::anyhow!("the guard process was killed, so the command was killed, too"))
            }
        };
        self.reclaim_terminal();
        if end.as_ref().is_ok_and(|end| end.has_survivors) {
            STDERR.line(
                "quorate: some processes of the command cannot be killed: they belong to another \
                 user, or are blocked in I/O",
            );
        }
        end
    }

    /// Forwards a signal, unless the command has already received it.
    pub fn signal(&mut self, signal: ReceivedSignal) {
        self.order(&Order::Signal { number: signal.number, reached_group: signal.reached_group });
    }

    /// Extends the deadline. This has no effect once the guard has sent SIGTERM.
    pub fn extend(&mut self, deadline: Deadline) {
        self.order(&Order::Extend(deadline));
    }

    /// Kills the command. Its descendants are then stopped as after any other exit.
    pub fn kill(&mut self) {
        self.order(&Order::Signal { number: libc::SIGKILL, reached_group: false });
    }

    /// Stops the command and its descendants now.
    pub fn stop(&mut self) {
        self.order(&Order::Stop);
    }

    fn order(&mut self, order: &Order) {
        // `ended` detects a dead guard. A guard that does not read keeps its earlier deadline.
        let _ = guard::send(&mut self.orders, order);
    }

    /// Returns the next report, or `None` if the guard has exited.
    async fn report(&mut self) -> Option<Report> {
        serde_json::from_str(&self.reports.next_line().await.ok()??).ok()
    }

    /// Takes the terminal back from a command that has taken it and was killed, such as a shell.
    fn reclaim_terminal(&self) {
        if let (Some(terminal), Some(own)) = (&self.terminal, own_group())
            && tcgetpgrp(terminal)
                .is_ok_and(|foreground| test_kill_process_group(foreground).is_err())
        {
            let _ = tcsetpgrp(terminal, own);
        }
    }
}

/// Runs short shell commands beside a [`ChildProgram`]. Each has a guard of its own, so that a
/// command which is repeated forever cannot accumulate processes.
pub struct SideShell {
    children: relay::Children,
    signals: signals::InheritedSignals,
}

impl SideShell {
    pub fn new(relay: &SignalRelay) -> Self {
        Self { children: relay.children().clone(), signals: relay.inherited().clone() }
    }

    /// Runs a command without input or output. Cancelling the future kills the command.
    pub async fn run(&self, script: &str) -> anyhow::Result<ExitStatus> {
        let mut process = helper(guard::NAME);
        process.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let command = ["/bin/sh", "-c", script].map(OsString::from).to_vec();
        let setup =
            Setup { command, signals: self.signals.clone(), deadline: None, gets_terminal: false };
        let (mut program, guard) = ChildProgram::prepare(process, &setup, &self.children).await?;
        self.children.detach(guard);

        program.order(&Order::Start);
        let Some(Report::Ended(end)) = program.report().await else {
            anyhow::bail!("its guard process was killed")
        };
        end.status().context("its guard process has stopped it")
    }
}

/// Returns this process's group, or `None` if its leader is outside the PID namespace.
fn own_group() -> Option<Pid> {
    Pid::from_raw(descendants::group_of(0))
}

fn own_terminal() -> Option<File> {
    File::open("/dev/tty")
        .ok()
        .filter(|terminal| tcgetpgrp(terminal).is_ok_and(|group| Some(group) == own_group()))
}

/// Returns a command that runs this program under another name. The name does not contain
/// "quorate", so that `pkill -9 quorate` leaves the guard to do its work.
fn helper(name: &str) -> Command {
    // This path also works after an upgrade has replaced the file.
    let path = Some(PathBuf::from("/proc/self/exe")).filter(|path| path.exists());
    let path = path
        .or_else(|| std::env::current_exe().ok())
        .or_else(|| std::env::args_os().next().map(PathBuf::from));
    let mut process = Command::new(path.unwrap_or_default());
    process.arg0(name);
    for secret in SECRETS {
        process.env_remove(secret);
    }
    process
}

/// Runs the guard or the probe, if this process was started as one.
pub fn run_helper() -> Option<ExitCode> {
    let name = std::env::args_os().next()?;
    let run: fn() -> io::Result<()> = match name.to_str()? {
        guard::NAME => guard::run,
        probe::NAME => probe::run,
        _ => return None,
    };
    #[cfg(target_os = "linux")]
    if let Ok(name) = std::ffi::CString::new(name.as_encoded_bytes()) {
        // SAFETY: the kernel copies the string. `ps` would show "exe" otherwise.
        unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
    }
    Some(if run().is_ok() { Exit::Yes } else { Exit::NotDone }.into())
}

/// Exits in the same way as the command. A shell leaves a loop after Ctrl-C, and systemd considers
/// a stop clean, only if the process was killed by the signal itself.
pub fn exit_as(status: ExitStatus) -> ExitCode {
    if let Some(signal) = status.signal() {
        STDERR.flush(LogQueue::EXIT_TIMEOUT);
        signals::die_of(signal);
    }
    ExitCode::from(status.code().unwrap_or_default() as u8)
}

//! A command that `lock` or `run` runs for its user, as if the user had started it directly.
//!
//! ```text
//! quorate ─┬─ program-guard ── the command ── its descendants
//!          └─ signal-probe
//! ```
//!
//! Two *helpers* assist `quorate`. Both are this same executable, started under another name. The
//! *guard* stops the command even if `quorate` is paused or killed. The *probe* finds out whether
//! a signal to `quorate` has also reached the command.
//!
//! The command stays in the process group of `quorate`, so the terminal, pipelines and job control
//! work as usual. Only the guard leaves the group, so that signals to the group do not affect it.
//!
//! - this file: the part that runs in the `quorate` process
//! - [`messages`]: the protocol between `quorate` and the guard
//! - [`guard`], [`alarm`]: the process that stops the command at the deadline, and its timer
//! - [`launch`]: forks and executes the command
//! - [`job_control`]: forwards signals to the command, and mirrors Ctrl-Z
//! - [`descendants`]: finds, reaps and kills processes
//! - [`relay`]: receives the signals for the command
//! - [`probe`]: the process that detects whether the command has already received a signal
//! - [`terminal`]: hands the terminal to a command that creates its own process group
//! - [`signals`], [`descriptors`]: system calls, and what the command inherits

#![allow(unsafe_code)]
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod alarm;
mod descendants;
mod descriptors;
mod guard;
mod job_control;
mod launch;
mod messages;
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
use quorate_process::{LogQueue, STDERR};
use rustix::process::{Pid, test_kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::net::UnixStream;

pub use self::messages::{Deadline, ProgramEnd};
use self::messages::{Order, Report, Setup};
pub use self::relay::{ReceivedSignal, SignalRelay};
use super::Exit;

/// The environment variables that would let the command authenticate as this program.
const SECRETS: [&str; 4] =
    ["QUORATE_CREDENTIAL", "QUORATE_CREDENTIAL_FILE", "QUORATE_TLS_KEY", "QUORATE_TLS_CERT"];

/// The terms under which the command of `lock` runs.
pub struct LockTerms {
    /// The value of `QUORATE_FENCING_TOKEN` in the command's environment.
    pub fencing_token: String,
    /// The first deadline. See [`ChildProgram::extend`].
    pub deadline: Deadline,
}

/// A running command. Dropping this value closes the socket to the guard, which then kills the
/// command.
pub struct ChildProgram {
    /// The reading side of the socket to the guard.
    reports: Lines<BufReader<UnixStream>>,
    /// The writing side of the same socket. It is non-blocking, since the guard may be suspended.
    orders: std::os::unix::net::UnixStream,
    /// The socket on which the command's process reports that it cannot execute the command.
    exec_result: std::os::unix::net::UnixStream,
    children: relay::Children,
    /// The terminal, if this process was in its foreground at the start.
    terminal: Option<File>,
}

/// A guard that has no command yet. `lock` starts one before it waits, because loading a program
/// would otherwise delay every handover. Dropping this value ends the guard.
pub struct IdleGuard {
    pid: libc::pid_t,
    orders: std::os::unix::net::UnixStream,
    exec_result: std::os::unix::net::UnixStream,
}

impl IdleGuard {
    /// Starts the guard for a [`ChildProgram`], which inherits the standard streams.
    pub fn start(relay: &SignalRelay) -> anyhow::Result<Self> {
        // If the guard is killed, its descendants are reparented to this process.
        descendants::adopt_orphans()?;
        relay.children().note_inherited();
        Self::spawn(helper(guard::NAME), relay.children())
    }

    fn spawn(mut guard: Command, children: &relay::Children) -> anyhow::Result<Self> {
        // The standard streams are the command's, so the sockets get descriptors of their own.
        let (orders, guard_socket) = std::os::unix::net::UnixStream::pair()?;
        let (exec_result, exec_socket) = std::os::unix::net::UnixStream::pair()?;
        for socket in [guard_socket, exec_socket] {
            guard.arg(socket.as_raw_fd().to_string());
            descriptors::pass_on(&mut guard, socket.into());
        }
        let pid = children.spawn(guard).context("cannot start the guard process")?;
        Ok(Self { pid, orders, exec_result })
    }
}

impl ChildProgram {
    /// Starts a command. Without `terms`, the command has no deadline. If the command cannot be
    /// executed, its process prints the reason and exits with 126 or 127, as in a shell.
    pub async fn start(
        guard: IdleGuard,
        command: &[OsString],
        terms: Option<LockTerms>,
        relay: &SignalRelay,
    ) -> anyhow::Result<Self> {
        let setup = Setup {
            command: command.to_vec(),
            signals: relay.inherited().clone(),
            deadline: terms.as_ref().map(|terms| terms.deadline),
            fencing_token: terms.map(|terms| terms.fencing_token),
            gets_terminal: true,
        };
        let mut program = Self::set_up(guard, &setup, relay.children()).await?;

        // Standard error stays open for this program's own messages.
        descriptors::close_inherited(&[libc::STDIN_FILENO, libc::STDOUT_FILENO]);

        // The command's process exists by now, so it gets every signal that the probe gets.
        start_probe(relay)?;
        program.order(&Order::Start);
        Ok(program)
    }

    /// Gives a guard its command, which then waits for [`Order::Start`].
    async fn set_up(
        IdleGuard { mut orders, exec_result, .. }: IdleGuard,
        setup: &Setup,
        children: &relay::Children,
    ) -> anyhow::Result<Self> {
        // The setup may be large, so it is sent while the socket still blocks.
        messages::send(&mut orders, setup).context("the guard process has ended")?;
        orders.set_nonblocking(true)?;
        let reports = BufReader::new(UnixStream::from_std(orders.try_clone()?)?).lines();
        let mut program = Self {
            reports,
            orders,
            exec_result,
            children: children.clone(),
            terminal: own_terminal(),
        };

        let Some(Report::Ready) = program.next_report().await else {
            anyhow::bail!("the guard cannot start a process");
        };
        Ok(program)
    }

    /// Returns a future that completes once the command has been executed. It never completes for a
    /// command that cannot be executed, which [`Self::ended`] reports.
    pub fn executed(&self) -> io::Result<impl Future<Output = ()> + use<>> {
        self.exec_result.set_nonblocking(true)?;
        let mut socket = UnixStream::from_std(self.exec_result.try_clone()?)?;

        Ok(async move {
            // A successful `exec` closes the socket, and a failed one is followed by a byte.
            if socket.read_u8().await.is_ok() {
                std::future::pending::<()>().await;
            }
        })
    }

    /// Waits until the command and all its descendants have exited. Cancel-safe.
    pub async fn ended(&mut self) -> anyhow::Result<ProgramEnd> {
        let Some(Report::Ended(end)) = self.next_report().await else {
            // Without a guard, nothing would enforce the deadline.
            self.children.kill_descendants();
            self.reclaim_terminal();
            anyhow::bail!("the guard process was killed, so the command was killed, too");
        };

        self.children.end_helpers();
        self.reclaim_terminal();
        if end.has_survivors {
            STDERR.line(
                "quorate: some processes of the command cannot be killed: they belong to another \
                 user, or are blocked in I/O",
            );
        }
        Ok(end)
    }

    /// Forwards a signal, unless the command has already received it.
    pub fn signal(&mut self, signal: ReceivedSignal) {
        self.order(&Order::Signal { number: signal.number, reached_group: signal.reached_group });
    }

    /// Replaces the deadline. This has no effect once the guard has sent SIGTERM.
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
        let _ = messages::send(&mut self.orders, order);
    }

    /// Returns the next report, or `None` if the guard has exited.
    async fn next_report(&mut self) -> Option<Report> {
        match self.reports.next_line().await {
            Ok(Some(line)) => serde_json::from_str(&line).ok(),
            Ok(None) | Err(_) => None,
        }
    }

    /// Takes the terminal back from a command that has taken it and was killed, such as a shell.
    fn reclaim_terminal(&self) {
        let Some(own_group) = own_group() else { return };
        let Some(terminal) = &self.terminal else { return };
        let Ok(foreground) = tcgetpgrp(terminal) else { return };

        let is_foreground_gone = test_kill_process_group(foreground).is_err();
        if is_foreground_gone {
            let _ = tcsetpgrp(terminal, own_group);
        }
    }
}

/// Starts the signal probe, and connects the relay to it.
fn start_probe(relay: &SignalRelay) -> anyhow::Result<()> {
    let (socket, probe_socket) = std::os::unix::net::UnixStream::pair()?;
    let mut process = helper(probe::NAME);
    process.stdin(OwnedFd::from(probe_socket)).stderr(Stdio::null());
    quorate_process::tie_to_parent(&mut process);

    let pid = relay.children().spawn(process).context("cannot start the signal probe")?;
    relay.use_probe(probe::Probe::new(pid, socket));
    Ok(())
}

/// A shell for short commands, such as health checks, beside a [`ChildProgram`]. Each command has a
/// guard of its own, so that a command which is repeated forever cannot accumulate processes.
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
        let setup = Setup {
            command,
            signals: self.signals.clone(),
            deadline: None,
            fencing_token: None,
            gets_terminal: false,
        };
        let guard = IdleGuard::spawn(process, &self.children)?;
        let guard_pid = guard.pid;
        let mut program = ChildProgram::set_up(guard, &setup, &self.children).await?;

        // If this future is cancelled, the guard has to survive in order to kill the command.
        self.children.detach(guard_pid);

        program.order(&Order::Start);
        let Some(Report::Ended(end)) = program.next_report().await else {
            anyhow::bail!("its guard process was killed")
        };
        end.status().context("its guard process has stopped it")
    }
}

/// Returns this process's group, or `None` if its leader is outside the PID namespace.
fn own_group() -> Option<Pid> {
    Pid::from_raw(descendants::own_group())
}

/// Returns the controlling terminal, if this process is in its foreground.
fn own_terminal() -> Option<File> {
    let terminal = File::open("/dev/tty").ok()?;
    let foreground = tcgetpgrp(&terminal).ok()?;
    if Some(foreground) == own_group() { Some(terminal) } else { None }
}

/// Returns a command that runs this program under another name. The name does not contain
/// "quorate", so that `pkill -9 quorate` leaves the guard to do its work.
fn helper(name: &str) -> Command {
    let mut process = Command::new(own_executable());
    process.arg0(name);
    for secret in SECRETS {
        process.env_remove(secret);
    }
    process
}

fn own_executable() -> PathBuf {
    // This path also works after an upgrade has replaced the file.
    let running = PathBuf::from("/proc/self/exe");
    if running.exists() {
        return running;
    }

    if let Ok(path) = std::env::current_exe() {
        return path;
    }
    std::env::args_os().next().unwrap_or_default().into()
}

/// Runs the guard or the probe, if this process was started as one.
pub fn run_helper() -> Option<ExitCode> {
    let name = std::env::args_os().next()?;
    let run: fn() -> io::Result<()> = match name.to_str()? {
        guard::NAME => guard::run,
        probe::NAME => probe::run,
        _ => return None,
    };

    // `ps` would show the name "exe" otherwise.
    #[cfg(target_os = "linux")]
    if let Ok(name) = std::ffi::CString::new(name.as_encoded_bytes()) {
        // SAFETY: the kernel copies the string.
        unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
    }

    match run() {
        Ok(()) => Some(Exit::Yes.into()),
        Err(_) => Some(Exit::NotDone.into()),
    }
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

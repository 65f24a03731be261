//! The guard: the command's parent process. It stops the command by the deadline, regardless of
//! what happens to `quorate` (protocol H3).
//!
//! `quorate` starts the guard, and sends it [`Order`]s over a socket. The guard forks the command,
//! and then waits in a single loop for orders, for state changes of its children, and for the
//! deadline. It stops the command and all its descendants in these cases:
//!
//! | cause                         | SIGTERM           | SIGKILL                    |
//! |-------------------------------|-------------------|----------------------------|
//! | the deadline is not extended  | at `terminate_at` | at `kill_at`               |
//! | [`Order::Stop`]               | immediately       | after [`STOP_TIMEOUT`]     |
//! | the command exits             | immediately       | after [`LEFTOVER_TIMEOUT`] |
//! | `quorate` closes the socket   | never             | immediately                |
//!
//! The guard also keeps job control working. It forwards signals, and suspends `quorate` while the
//! command is suspended.

use std::ffi::c_int;
use std::io::{self, BufRead, BufReader, ErrorKind, PipeWriter, Read, Write};
use std::os::fd::FromRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt, parent_id};
use std::process::{self, Command, ExitStatus};
use std::time::Duration;

use libc::pid_t;
use quorate_client::BootInstant;
use quorate_server::{LogQueue, STDERR};
use rustix::io::{FdFlags, fcntl_setfd};

use super::alarm::Alarm;
use super::descendants::{self, ChildEvent};
use super::descriptors;
use super::messages::{Deadline, Order, ProgramEnd, Report, Setup, send};
use super::signals::{self, InheritedSignals};
use super::terminal::{self, JobTerminal};

/// The process name, by which this program recognises that it was started as a guard.
pub const NAME: &str = "program-guard";
/// The time between SIGTERM and SIGKILL for processes that the command has left behind.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between SIGTERM and SIGKILL after [`Order::Stop`]. It is short, because another holder
/// may already be working.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// The period at which the guard checks whether the command needs the terminal. No event reports
/// that a command has created a process group.
const TERMINAL_PERIOD: Duration = Duration::from_millis(100);
/// The exit codes of a shell for a command that cannot be executed, or does not exist.
const EXIT_NOT_EXECUTABLE: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;

/// Runs the guard process, until the command and its descendants have exited.
pub fn run() -> io::Result<()> {
    let socket = inherited_socket()?;
    let mut orders = BufReader::new(&socket);
    let mut line = String::new();
    orders.read_line(&mut line)?;
    let setup = serde_json::from_str::<Setup>(&line)?;

    // The fork comes before the guard leaves the process group, so that the command stays in it.
    let parent = parent_id();
    let parent_group = descendants::own_group();
    descendants::adopt_orphans()?;
    let (command, start_pipe) = fork_command(&setup, parent)?;
    let terminal = terminal::leave_group(setup.gets_terminal)?;
    descriptors::close_inherited(&[libc::STDIN_FILENO, libc::STDOUT_FILENO, libc::STDERR_FILENO]);

    socket.set_nonblocking(true)?;
    let alarm = Alarm::new(&socket)?;
    send(&socket, &Report::Ready)?;

    let mut guard = Guard {
        orders,
        partial_order: Vec::new(),
        parent,
        parent_group,
        terminal,
        command: Some(command),
        start_pipe: Some(start_pipe),
        is_suspended: false,
        terminate_at: setup.deadline.map(|deadline| deadline.terminate_at),
        kill_at: setup.deadline.map(|deadline| deadline.kill_at),
        is_terminating: false,
        status: None,
    };
    let end = guard.supervise(&alarm);

    // If the command was killed while it was suspended, `quorate` is still suspended.
    let sent = send(&socket, &Report::Ended(end));
    guard.resume_parent();
    sent
}

/// Returns the socket to `quorate`, whose descriptor is the guard's only argument.
fn inherited_socket() -> io::Result<UnixStream> {
    let argument = std::env::args().nth(1).ok_or(ErrorKind::InvalidInput)?;
    let descriptor = argument.parse().map_err(|_| ErrorKind::InvalidInput)?;
    // SAFETY: the parent has passed this descriptor for the guard alone.
    let socket = unsafe { UnixStream::from_raw_fd(descriptor) };

    // The command must not inherit the socket.
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    Ok(socket)
}

/// Forks the command's process, and returns its id. The child executes the command only after a
/// byte is written to the returned pipe, so that the guard can leave the process group first.
fn fork_command(setup: &Setup, parent: u32) -> io::Result<(pid_t, PipeWriter)> {
    let (mut start_reader, start_writer) = io::pipe()?;

    // SAFETY: this process has one thread, so the child may do anything.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            // With its own writer closed, the child notices if the guard closes the pipe.
            drop(start_writer);
            if quorate_process::die_with_parent().is_err()
                || start_reader.read_exact(&mut [0]).is_err()
            {
                process::exit(1);
            }
            exec_command(setup, parent)
        }
        child => Ok((child, start_writer)),
    }
}

/// Replaces the forked process with the command. `parent` is the process id of `quorate`.
fn exec_command(setup: &Setup, parent: u32) -> ! {
    let mut command = Command::new(&setup.command[0]);
    command.args(&setup.command[1..]);

    // systemd's socket activation uses this variable to name the process that the sockets are for.
    if std::env::var("LISTEN_PID").is_ok_and(|pid| pid == parent.to_string()) {
        command.env("LISTEN_PID", process::id().to_string());
    }

    let signals = setup.signals.clone();
    // SAFETY: `exec` does not fork.
    unsafe {
        command.pre_exec(move || {
            signals.restore();
            Ok(())
        });
    }

    // `exec` returns only if it fails. Signals are then blocked again, so that SIGPIPE from a
    // closed standard error does not change the exit code.
    let error = command.exec();
    InheritedSignals::block_all();
    STDERR.last_line(&format!("quorate: {}: {error}", setup.command[0].display()));
    STDERR.flush(LogQueue::EXIT_TIMEOUT);
    match error.kind() {
        ErrorKind::NotFound => process::exit(EXIT_NOT_FOUND),
        _ => process::exit(EXIT_NOT_EXECUTABLE),
    }
}

/// The state of the guard. Invariants:
///
/// - The guard blocks only on its alarm, so nothing can make it miss the deadline. It prints
///   nothing, and its socket is non-blocking.
/// - After SIGTERM, `kill_at` is set and can only move earlier, because the command may have acted
///   on the signal.
/// - `quorate` is suspended whenever the command is. A shell therefore sees Ctrl-Z take effect, and
///   a suspended command does not keep its name.
struct Guard<'s> {
    orders: BufReader<&'s UnixStream>,
    /// The bytes of an order whose line has not been received completely.
    partial_order: Vec<u8>,
    /// The process id of `quorate`.
    parent: u32,
    /// The process group of `quorate`, in which the command starts.
    parent_group: pid_t,
    /// The terminal, if the command may take it into a process group of its own.
    terminal: Option<JobTerminal>,
    /// The command's process id. `None` once the command is reaped, because the id may be reused.
    command: Option<pid_t>,
    /// The pipe on which the forked process waits. `None` after [`Order::Start`].
    start_pipe: Option<PipeWriter>,
    /// True while the command is stopped by a signal, such as Ctrl-Z.
    is_suspended: bool,
    /// The time to send SIGTERM. `None` without a deadline, and once SIGTERM was sent.
    terminate_at: Option<BootInstant>,
    /// The time to send SIGKILL.
    kill_at: Option<BootInstant>,
    /// True once SIGTERM was sent.
    is_terminating: bool,
    /// The raw wait status, if the command exited before the guard sent SIGTERM.
    status: Option<c_int>,
}

impl Guard<'_> {
    /// Waits until all descendants have exited, or kills them at the deadline.
    fn supervise(&mut self, alarm: &Alarm) -> ProgramEnd {
        loop {
            self.read_orders();

            if is_due(self.kill_at) {
                if let Some(command) = self.command {
                    signals::send(command, libc::SIGKILL);
                }
                let are_all_dead = descendants::kill_all(&mut Vec::new());
                return ProgramEnd { status: self.status, has_survivors: !are_all_dead };
            }
            if is_due(self.terminate_at) {
                self.terminate();
            }

            // Handle one event in each round, so that a flood of orphans cannot delay the deadline.
            match descendants::next_event(libc::WUNTRACED | libc::WCONTINUED) {
                ChildEvent::Changed(pid, status) if Some(pid) == self.command => {
                    self.on_command_changed(status)
                }
                // An adopted orphan only needs to be reaped.
                ChildEvent::Changed(..) => {}
                ChildEvent::NoChange => {
                    if !self.is_suspended {
                        self.continue_in_foreground();
                    }
                    alarm.wait(self.next_wakeup());
                }
                ChildEvent::NoChildren => {
                    return ProgramEnd { status: self.status, has_survivors: false };
                }
            }
        }
    }

    /// Returns the earliest time at which the guard has to act without an event.
    fn next_wakeup(&self) -> Option<BootInstant> {
        let mut poll_terminal_at = None;
        if self.terminal.is_some() {
            poll_terminal_at = Some(BootInstant::now().plus(TERMINAL_PERIOD));
        }
        [self.terminate_at, self.kill_at, poll_terminal_at].into_iter().flatten().min()
    }

    /// Handles all orders that have arrived, without blocking.
    fn read_orders(&mut self) {
        loop {
            let read = self.orders.read_until(b'\n', &mut self.partial_order);
            if read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                return;
            }

            // An empty or incomplete line means that the socket is closed: `quorate` was killed, or
            // has dropped its handle to the command.
            let line = std::mem::take(&mut self.partial_order);
            let Ok(order) = serde_json::from_slice(&line) else {
                self.kill_within(Duration::ZERO);
                return;
            };
            self.on_order(order);
        }
    }

    fn on_order(&mut self, order: Order) {
        match order {
            // After the deadline, the pipe is closed without a byte, and the command never starts.
            Order::Start => {
                if let Some(mut start_pipe) = self.start_pipe.take()
                    && !is_due(self.terminate_at)
                {
                    // This fails if the process was killed, which its exit status will show.
                    let _ = start_pipe.write_all(&[0]);
                }
            }

            Order::Extend(Deadline { terminate_at, kill_at }) => {
                if !self.is_terminating {
                    self.terminate_at = Some(terminate_at);
                    self.kill_at = Some(kill_at);
                }
            }

            Order::Signal { number, reached_group } => self.forward_signal(number, reached_group),

            Order::Stop => {
                self.kill_within(STOP_TIMEOUT);
                self.terminate();
            }
        }
    }

    /// Forwards a signal that `quorate` has received, so that the command gets it exactly once.
    /// `reached_group` is true if the signal went to the whole process group of `quorate`.
    fn forward_signal(&self, number: c_int, reached_group: bool) {
        // Do not forward the SIGCONT that the guard itself sends to `quorate` after the command has
        // resumed.
        let is_continue = number == libc::SIGCONT;
        if is_continue && !self.is_suspended {
            return;
        }
        let Some(command) = self.command else { return };

        // After `fg`, a command with its own process group needs the terminal back.
        if is_continue && self.continue_in_foreground() {
            return;
        }

        // A command that is still in the group of `quorate` has already received the signal.
        let command_group = descendants::group_of(command);
        if reached_group && command_group == self.parent_group {
            return;
        }

        // If the command has created its own process group, as `timeout` does, Ctrl-Z must stop
        // that whole group, and SIGCONT must resume it.
        let leads_group = command_group == command;
        if leads_group && (reached_group || is_continue) {
            signals::send_to_group(command_group, number);
        } else {
            signals::send(command, number);
        }
    }

    /// Hands the terminal to the command's own process group, and resumes any process that was
    /// stopped for using the terminal too early. Returns false if there is nothing to do.
    fn continue_in_foreground(&self) -> bool {
        let Some(terminal) = &self.terminal else { return false };
        let Some(command) = self.command else { return false };
        if self.is_terminating || !terminal.hand_to(command) {
            return false;
        }

        signals::send_to_group(command, libc::SIGCONT);
        true
    }

    /// Handles a command that was suspended, was resumed, or has exited.
    fn on_command_changed(&mut self, status: ExitStatus) {
        if let Some(signal) = status.stopped_signal() {
            // The command may have used the terminal before the guard noticed its new group.
            let needs_terminal = matches!(signal, libc::SIGTTIN | libc::SIGTTOU);
            if needs_terminal && self.continue_in_foreground() {
                return;
            }
            self.suspend_parent();
            return;
        }

        self.resume_parent();
        if status.continued() {
            return;
        }

        // The command has exited. The processes that it has left behind must not outlive the lock.
        self.command = None;
        if !self.is_terminating {
            self.status = Some(status.into_raw());
            self.kill_within(LEFTOVER_TIMEOUT);
            self.terminate();
        }
    }

    fn suspend_parent(&mut self) {
        self.is_suspended = true;
        self.signal_parent(libc::SIGSTOP);
    }

    fn resume_parent(&mut self) {
        if self.is_suspended {
            self.is_suspended = false;
            self.signal_parent(libc::SIGCONT);
        }
    }

    fn signal_parent(&self, number: c_int) {
        // If `quorate` has died, its id may already belong to another process.
        if parent_id() == self.parent {
            signals::send(self.parent as pid_t, number);
        }
    }

    /// Schedules SIGKILL after `timeout`, unless it is already due earlier.
    fn kill_within(&mut self, timeout: Duration) {
        let latest = BootInstant::now().plus(timeout);
        if self.kill_at.is_none_or(|kill_at| kill_at > latest) {
            self.kill_at = Some(latest);
        }
    }

    /// Sends SIGTERM to all descendants, once. A stopped process stays stopped until it is killed.
    fn terminate(&mut self) {
        debug_assert!(self.kill_at.is_some(), "SIGTERM without a time for SIGKILL");
        self.terminate_at = None;
        if self.is_terminating {
            return;
        }
        self.is_terminating = true;
        if !descendants::has_children() {
            return;
        }

        // The list is made first, while no process has yet reacted to the signal.
        let processes = descendants::list();
        if let Some(command) = self.command {
            signals::send(command, libc::SIGTERM);
        }
        for pid in processes {
            if Some(pid) != self.command {
                signals::send(pid, libc::SIGTERM);
            }
        }
    }
}

fn is_due(instant: Option<BootInstant>) -> bool {
    instant.is_some_and(|instant| instant <= BootInstant::now())
}

//! The guard's part in job control, so that Ctrl-C, Ctrl-Z and `fg` work as without `quorate`.
//!
//! The shell knows only `quorate`, and not the command. The guard closes that gap in three ways:
//!
//! - It forwards the signals that `quorate` has received, unless the command has them already.
//! - It suspends `quorate` when the command is suspended. The shell then sees Ctrl-Z take effect,
//!   and a suspended command does not keep its lease.
//! - It hands the [terminal](super::terminal) to a command that has created its own process group.

use std::ffi::c_int;
use std::os::unix::process::parent_id;
use std::time::Duration;

use libc::pid_t;
use quorate_client::BootInstant;

use super::terminal::JobTerminal;
use super::{descendants, signals};

/// The period at which the guard checks whether the command needs the terminal. No event reports
/// that a command has created a process group.
const TERMINAL_PERIOD: Duration = Duration::from_millis(100);

pub struct JobControl {
    quorate_pid: u32,
    /// The process group of `quorate`, in which the command starts.
    quorate_group: pid_t,
    /// The terminal, if the command may take it into a process group of its own.
    terminal: Option<JobTerminal>,
    /// True after [`Self::withhold_terminal`].
    is_terminal_withheld: bool,
    /// True while the command is suspended by a signal, such as that of Ctrl-Z.
    is_suspended: bool,
}

impl JobControl {
    pub fn new(quorate_pid: u32, quorate_group: pid_t, terminal: Option<JobTerminal>) -> Self {
        Self {
            quorate_pid,
            quorate_group,
            terminal,
            is_terminal_withheld: false,
            is_suspended: false,
        }
    }

    /// Forwards a signal that `quorate` has received, so that the command gets it exactly once.
    /// `reached_group` is true if the signal went to the whole process group of `quorate`.
    pub fn forward_signal(&self, command: pid_t, number: c_int, reached_group: bool) {
        // A command that is running needs no SIGCONT. In particular, the one that
        // `resume_quorate` sends must not come back to the command.
        let is_continue = number == libc::SIGCONT;
        if is_continue && !self.is_suspended {
            return;
        }

        // After `fg`, a command with its own process group needs the terminal back.
        if is_continue && self.continue_in_foreground(command) {
            return;
        }

        // A command that is still in the group of `quorate` has already received the signal.
        let command_group = descendants::group_of(command);
        if reached_group && command_group == self.quorate_group {
            return;
        }

        // If the command has created its own process group, as `timeout` does, Ctrl-Z must suspend
        // that whole group, and SIGCONT must resume it.
        let leads_group = command_group == command;
        if leads_group && (reached_group || is_continue) {
            signals::send_to_group(command_group, number);
        } else {
            signals::send(command, number);
        }
    }

    /// Handles a command that was suspended by `signal`.
    pub fn on_suspended(&mut self, command: pid_t, signal: c_int) {
        // The command may have used the terminal before the guard noticed its new group.
        let needs_terminal = matches!(signal, libc::SIGTTIN | libc::SIGTTOU);
        if needs_terminal && self.continue_in_foreground(command) {
            return;
        }

        self.is_suspended = true;
        self.signal_quorate(libc::SIGSTOP);
    }

    /// Resumes `quorate`, if it was suspended together with the command.
    pub fn resume_quorate(&mut self) {
        if self.is_suspended {
            self.is_suspended = false;
            self.signal_quorate(libc::SIGCONT);
        }
    }

    /// Hands the terminal to a running command that has created its own process group.
    pub fn poll_terminal(&self, command: pid_t) {
        if !self.is_suspended {
            self.continue_in_foreground(command);
        }
    }

    /// Returns the time for the next [`Self::poll_terminal`], or `None` without a terminal.
    pub fn next_poll(&self) -> Option<BootInstant> {
        if self.terminal.is_some() { Some(BootInstant::now().plus(TERMINAL_PERIOD)) } else { None }
    }

    /// Prevents any further handover of the terminal, which would also resume the command.
    pub fn withhold_terminal(&mut self) {
        self.is_terminal_withheld = true;
    }

    /// Hands the terminal to the command's own process group, and resumes any process that was
    /// suspended for using the terminal too early. Returns false if the terminal has not moved.
    fn continue_in_foreground(&self, command: pid_t) -> bool {
        let Some(terminal) = &self.terminal else { return false };
        if self.is_terminal_withheld || !terminal.hand_to(command) {
            return false;
        }

        signals::send_to_group(command, libc::SIGCONT);
        true
    }

    fn signal_quorate(&self, number: c_int) {
        // If `quorate` has died, its id may already belong to another process.
        if parent_id() == self.quorate_pid {
            signals::send(self.quorate_pid as pid_t, number);
        }
    }
}

//! A command that this program runs for its user: it gets the signals that come here, and its exit
//! code becomes this program's.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// The number that a shell adds to a signal's.
const SIGNALLED: i32 = 128;
/// The signals that are passed on.
const PASSED_ON: [(SignalKind, Signal); 6] = [
    (SignalKind::interrupt(), Signal::INT),
    (SignalKind::terminate(), Signal::TERM),
    (SignalKind::hangup(), Signal::HUP),
    (SignalKind::quit(), Signal::QUIT),
    (SignalKind::user_defined1(), Signal::USR1),
    (SignalKind::user_defined2(), Signal::USR2),
];

/// A running command. It has a process group of its own, so that signals also reach what it starts.
pub struct ChildProgram {
    child: Child,
    group: Pid,
}

impl ChildProgram {
    /// Starts a command with one more variable, if given. An error has been printed, and is the
    /// exit code that a shell has for it.
    pub fn start(command: &[OsString], variable: Option<(&str, String)>) -> Result<Self, ExitCode> {
        let child = spawn(command, variable).map_err(|error| {
            eprintln!("quorate: {}: {error}", command[0].display());
            ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
        })?;
        let group = child.id().and_then(|id| Pid::from_raw(id as i32)).expect("nobody has waited for it");
        let program = Self { child, group };
        program.take_terminal();
        Ok(program)
    }

    /// Waits for the end of the command. Returns the exit code that a shell has for it. May be
    /// cancelled.
    pub async fn ended(&mut self) -> io::Result<ExitCode> {
        let status = self.child.wait().await?;
        let code = status.code().or_else(|| status.signal().map(|signal| SIGNALLED + signal)).unwrap_or(SIGNALLED);
        Ok(ExitCode::from(code as u8))
    }

    pub fn signal(&self, signal: Signal) {
        // A group that has ended needs no signal.
        let _ = kill_process_group(self.group, signal);
    }

    /// Gives the terminal to the command: it reads what is typed, and Ctrl-C ends it.
    fn take_terminal(&self) {
        let stdin = io::stdin();
        if rustix::termios::tcgetpgrp(&stdin).is_ok_and(|foreground| foreground == rustix::process::getpgrp())
            && rustix::termios::tcsetpgrp(&stdin, self.group).is_ok()
        {
            // It may have asked the terminal before that was its own, and been stopped for it.
            self.signal(Signal::CONT);
        }
    }
}

fn spawn(command: &[OsString], variable: Option<(&str, String)>) -> io::Result<Child> {
    let mut process = std::process::Command::new(&command[0]);
    process.args(&command[1..]).envs(variable);
    // Killed at once, this program could not stop it any more: the kernel does.
    die_with_parent(&mut process);
    Command::from(process).process_group(0).spawn()
}

/// Makes the kernel kill the child when the thread that started it ends. Only Linux can do that.
pub fn die_with_parent(command: &mut std::process::Command) {
    #[cfg(target_os = "linux")]
    // SAFETY: between fork and exec the closure makes one system call and touches no memory of the
    // parent.
    unsafe {
        use std::os::unix::process::CommandExt;
        command.pre_exec(|| Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?));
    }
}

/// Returns the signals that come to this program from now on.
pub fn signals() -> io::Result<mpsc::Receiver<Signal>> {
    // One that does not fit in is one of a kind that waits already, as good as.
    let (sender, receiver) = mpsc::channel(PASSED_ON.len());
    for (kind, passed_on) in PASSED_ON {
        let mut caught = signal(kind)?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while caught.recv().await.is_some() {
                if sender.send(passed_on).await.is_err() {
                    return;
                }
            }
        });
    }
    Ok(receiver)
}

/// Returns the exit code of a program that this signal has ended.
pub fn signalled(signal: Signal) -> ExitCode {
    ExitCode::from((SIGNALLED + signal.as_raw()) as u8)
}

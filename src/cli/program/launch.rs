//! Creates the command's process, in two steps.
//!
//! The command belongs in the process group of `quorate`, and the guard does not. So the guard
//! forks while it is still in that group, and leaves the group afterwards. The forked process waits
//! on a pipe meanwhile, and executes the command only when the guard writes a byte to that pipe.

use std::io::{self, ErrorKind, PipeWriter, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{self, Command};

use libc::pid_t;
use quorate_process::{LogQueue, STDERR};

use super::messages::Setup;
use super::signals::InheritedSignals;

/// The exit code of a shell for a command that cannot be executed.
const EXIT_NOT_EXECUTABLE: i32 = 126;
/// The exit code of a shell for a command that does not exist.
const EXIT_NOT_FOUND: i32 = 127;

/// A process that waits to execute the command.
pub struct ForkedCommand {
    pub pid: pid_t,
    /// A byte on this pipe starts the command. If the pipe is closed instead, the process exits.
    pub start_pipe: PipeWriter,
}

/// Forks the command's process. Returns only in the guard. Only that process keeps `exec_socket`,
/// and writes a byte to it if the command cannot be executed.
pub fn fork_command(
    setup: &Setup,
    quorate_pid: u32,
    exec_socket: UnixStream,
) -> io::Result<ForkedCommand> {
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
            exec_command(setup, quorate_pid, exec_socket)
        }
        pid => Ok(ForkedCommand { pid, start_pipe: start_writer }),
    }
}

/// Replaces the forked process with the command.
fn exec_command(setup: &Setup, quorate_pid: u32, mut exec_socket: UnixStream) -> ! {
    let mut command = Command::new(&setup.command[0]);
    command.args(&setup.command[1..]);
    if let Some(token) = &setup.fencing_token {
        command.env("QUORATE_FENCING_TOKEN", token);
    }

    // systemd's socket activation uses this variable to name the process that the sockets are for.
    if std::env::var("LISTEN_PID").is_ok_and(|pid| pid == quorate_pid.to_string()) {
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

    // This fails only if `quorate` is gone.
    let _ = exec_socket.write_all(&[0]);
    STDERR.last_line(&format!("quorate: {}: {error}", setup.command[0].display()));
    STDERR.flush(LogQueue::EXIT_TIMEOUT);
    match error.kind() {
        ErrorKind::NotFound => process::exit(EXIT_NOT_FOUND),
        _ => process::exit(EXIT_NOT_EXECUTABLE),
    }
}

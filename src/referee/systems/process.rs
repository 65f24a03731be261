//! The child processes that run the servers under test, and the faults that are signals: kill,
//! pause and terminate.
//!
//! A [`ServerProcess`] is one server across its restarts. Its command may be a shell that starts
//! the real server, so a fault signals the whole *tree*: the child and all its descendants.

use std::fs::{self, OpenOptions};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus};
use std::time::Duration;
use std::{io, mem, thread};

use anyhow::{Context, bail, ensure};
use parking_lot::{Mutex, MutexGuard};
use quorate_process::descendants_of;
use rustix::process::{Pid, RawPid, Signal, kill_process, test_kill_process};
use tokio::time::Instant;

use super::logs::last_lines;
use super::spawner::ChildSpawner;

/// The time that a server gets to exit after its stop signal, when it is dropped.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for an orderly stop during a run, in which a leader may hand over its role.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(10);
const NOT_RUNNING: &str = "the process is not running";

/// A server's command line, the same for each start.
#[derive(Clone, Debug)]
pub struct ProcessConfig {
    pub program: PathBuf,
    pub args: Vec<String>,
    /// The file for standard output and standard error.
    pub log: PathBuf,
    /// The signal that stops the server when the run is over.
    pub stop_signal: Signal,
}

impl ProcessConfig {
    /// Returns the configuration of a server that is stopped with SIGKILL.
    pub fn new(program: impl Into<PathBuf>, args: Vec<String>, log: PathBuf) -> Self {
        Self { program: program.into(), args, log, stop_signal: Signal::KILL }
    }
}

/// A server that can be started, killed, paused, and started again on the same disk. Dropping it
/// stops the server with its stop signal, which can block for up to [`STOP_TIMEOUT`].
pub struct ServerProcess {
    config: ProcessConfig,
    state: Mutex<ChildState>,
}

/// The current process of a server.
///
/// Whatever stops the server on purpose takes the child out first. A child that is still here and
/// has exited was therefore not stopped by the referee, which is how crashes are detected.
///
/// Reading the exit status *reaps* a child, after which the kernel may give its id to another
/// process. A reaped child is therefore never signalled, and never handed over.
#[derive(Default)]
struct ChildState {
    /// The child, or `None` before the first start and after the referee has stopped it.
    child: Option<Child>,
    is_paused: bool,
    is_reaped: bool,
}

impl ChildState {
    fn child(&self) -> anyhow::Result<&Child> {
        self.child.as_ref().context(NOT_RUNNING)
    }

    /// Reaps the child if it has exited, and returns its exit status.
    fn try_reap(&mut self) -> io::Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else { return Ok(None) };
        let status = child.try_wait()?;
        self.is_reaped = status.is_some();
        Ok(status)
    }
}

impl ServerProcess {
    pub fn new(config: ProcessConfig) -> Self {
        Self { config, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, ChildState> {
        self.state.lock()
    }

    /// Starts the server. `prepare` can adjust the command, for example its arguments or namespace.
    pub fn start(
        &self,
        spawner: &ChildSpawner,
        prepare: impl FnOnce(&mut Command),
    ) -> anyhow::Result<()> {
        let ProcessConfig { program, args, log, .. } = &self.config;

        // The log is appended to, so that it covers all restarts.
        let output = OpenOptions::new().create(true).append(true).open(log);
        let output = output.with_context(|| format!("cannot write {}", log.display()))?;

        let mut command = Command::new(program);
        command.args(args);
        command.stdout(output.try_clone()?).stderr(output);
        prepare(&mut command);

        let child = spawner
            .spawn(command)
            .with_context(|| format!("cannot start {}", program.display()))?;
        *self.state() = ChildState { child: Some(child), is_paused: false, is_reaped: false };
        Ok(())
    }

    /// Takes the pipes of standard input and output, if the server was started with piped output.
    pub fn take_pipes(&self) -> Option<(ChildStdin, ChildStdout)> {
        let mut state = self.state();
        let child = state.child.as_mut()?;
        child.stdin.take().zip(child.stdout.take())
    }

    /// Returns the exit status if the server has exited by itself.
    pub fn exit_status(&self) -> io::Result<Option<ExitStatus>> {
        self.state().try_reap()
    }

    /// Returns whether the server has died of a SIGKILL that the referee did not send.
    pub fn was_killed_from_outside(&self) -> bool {
        let Ok(Some(status)) = self.exit_status() else { return false };
        status.signal() == Some(Signal::KILL.as_raw())
    }

    /// Returns an error with the last line of the log if the server has exited by itself.
    pub fn check_alive(&self) -> anyhow::Result<()> {
        let Some(status) = self.exit_status()? else { return Ok(()) };
        let log = self.config.log.display();
        bail!("the server that logs to {log} exited ({status}): {}", self.last_log_line())
    }

    /// Returns whether the server runs and is not paused.
    pub fn is_running(&self) -> bool {
        let mut state = self.state();
        !state.is_paused && state.child.is_some() && matches!(state.try_reap(), Ok(None))
    }

    /// Pauses the server and the processes that it has started (SIGSTOP).
    pub fn pause(&self) -> anyhow::Result<()> {
        self.pause_or_resume(Signal::STOP)
    }

    /// Resumes a paused server (SIGCONT).
    pub fn resume(&self) -> anyhow::Result<()> {
        self.pause_or_resume(Signal::CONT)
    }

    fn pause_or_resume(&self, signal: Signal) -> anyhow::Result<()> {
        let mut state = self.state();
        state.is_paused = signal == Signal::STOP;

        ensure!(!state.is_reaped, NOT_RUNNING);
        let child = state.child()?;
        send_signal(child, signal)?;
        signal_all(&descendants_of(child), signal);
        Ok(())
    }

    /// Returns the process id, or an error if the server was stopped or never started.
    pub fn id(&self) -> anyhow::Result<u32> {
        self.state().child().map(Child::id)
    }

    /// Returns the last line that the server wrote to its log.
    pub fn last_log_line(&self) -> String {
        last_lines(&self.config.log, 1).pop().unwrap_or_else(|| "the log is empty".to_owned())
    }

    /// Hands the child over to the caller, which then has to stop it. Returns `None` if there is
    /// nothing to stop.
    pub fn take_child(&self) -> Option<Child> {
        let state = mem::take(&mut *self.state());
        if state.is_reaped { None } else { state.child }
    }

    /// Sends SIGTERM to the server and the processes that it has started, as a service manager
    /// does. Waits until all have exited, and kills those that take too long.
    pub async fn terminate(&self) -> anyhow::Result<()> {
        let child = self.take_child().context(NOT_RUNNING)?;

        // The descendants are listed first, because they get a new parent when the child exits.
        let descendants = descendants_of(&child);
        send_signal(&child, Signal::TERM)?;
        signal_all(&descendants, Signal::TERM);

        tokio::task::spawn_blocking(move || wait_for_tree(child, descendants)).await?
    }

    /// Kills the server (SIGKILL), and waits for it to exit. Succeeds if it has exited by itself.
    pub fn kill(&self) -> anyhow::Result<()> {
        let state = mem::take(&mut *self.state());
        if state.is_reaped {
            return Ok(());
        }
        kill_tree(state.child.context(NOT_RUNNING)?)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let Some(mut child) = self.take_child() else { return };

        let stop_signal = self.config.stop_signal;
        if stop_signal != Signal::KILL {
            // A paused server would not see its stop signal.
            signal_all(&descendants_of(&child), Signal::CONT);
            if send_signal(&child, Signal::CONT).is_ok() {
                let _ = send_signal(&child, stop_signal);
            }
            wait_for_exit(&mut child, Instant::now() + STOP_TIMEOUT);
        }

        if has_not_exited(&mut child) {
            let _ = kill_tree(child);
        }
    }
}

/// Sends SIGTERM to the children, and kills any that do not exit in time. Returns whether all
/// exited in time.
pub fn stop_all(children: &mut [Child], timeout: Duration) -> bool {
    // All children are signalled before the first wait, so that they stop concurrently.
    for child in children.iter_mut() {
        let _ = send_signal(child, Signal::TERM);
        // A thread of the child may be blocked on standard input.
        drop(child.stdin.take());
    }

    let deadline = Instant::now() + timeout;
    let mut all_in_time = true;
    for child in children {
        if wait_for_exit(child, deadline) {
            continue;
        }
        all_in_time = false;
        if child.kill().is_ok() {
            let _ = child.wait();
        }
    }
    all_in_time
}

/// Waits for a tree that has received SIGTERM, and kills what is left after the timeout.
fn wait_for_tree(mut child: Child, mut descendants: Vec<RawPid>) -> anyhow::Result<()> {
    let deadline = Instant::now() + TERMINATE_TIMEOUT;
    if !wait_for_exit(&mut child, deadline) {
        return kill_tree(child);
    }

    // A shell exits before the server that it has started.
    while !descendants.is_empty() && Instant::now() < deadline {
        thread::sleep(POLL_PERIOD);
        descendants.retain(|process| is_alive(*process));
    }
    signal_all(&descendants, Signal::KILL);
    Ok(())
}

/// Waits for a child to exit. Returns false if the deadline passes first.
fn wait_for_exit(child: &mut Child, deadline: Instant) -> bool {
    while has_not_exited(child) && Instant::now() < deadline {
        thread::sleep(POLL_PERIOD);
    }
    matches!(child.try_wait(), Ok(Some(_)))
}

fn has_not_exited(child: &mut Child) -> bool {
    matches!(child.try_wait(), Ok(None))
}

/// Returns false for a process that has exited, even if its new parent has not reaped it yet.
fn is_alive(process: RawPid) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let exists = Pid::from_raw(process).is_some_and(|id| test_kill_process(id).is_ok());
    exists && !status.contains("(zombie)")
}

fn kill_tree(mut child: Child) -> anyhow::Result<()> {
    // The descendants are listed first, because they get a new parent when the child exits.
    let descendants = descendants_of(&child);
    child.kill()?;
    child.wait()?;
    signal_all(&descendants, Signal::KILL);
    Ok(())
}

/// Signals a child. The child must not have been reaped, or its id could belong to another process.
fn send_signal(child: &Child, signal: Signal) -> io::Result<()> {
    Ok(kill_process(Pid::from_child(child), signal)?)
}

fn signal_all(processes: &[RawPid], signal: Signal) {
    for process in processes.iter().copied().filter_map(Pid::from_raw) {
        // The process may have exited already.
        let _ = kill_process(process, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_that_has_been_reaped_is_not_signalled() {
        let dir = tempfile::tempdir().unwrap();
        let spawner = ChildSpawner::new().unwrap();
        let args = vec!["-c".to_owned(), "exit 3".to_owned()];
        let server =
            ServerProcess::new(ProcessConfig::new("/bin/sh", args, dir.path().join("log")));
        let run_until_reaped = || {
            server.start(&spawner, |_| {}).unwrap();
            while server.is_running() {
                thread::sleep(POLL_PERIOD);
            }
        };

        // A signal to the old id would fail with the kernel's error instead.
        run_until_reaped();
        let not_running = "the process is not running";
        assert_eq!(server.pause().unwrap_err().to_string(), not_running);
        assert_eq!(server.resume().unwrap_err().to_string(), not_running);
        assert_eq!(server.exit_status().unwrap().unwrap().code(), Some(3));
        assert_eq!(server.terminate().await.unwrap_err().to_string(), not_running);

        // `Drop` and the callers of `stop_all` get their children from here.
        run_until_reaped();
        assert!(server.take_child().is_none());

        // The end of a disk fault kills a server whether or not it has exited.
        run_until_reaped();
        server.kill().unwrap();
        assert!(server.exit_status().unwrap().is_none());
    }
}

//! Runs a child process that is restarted when it exits, and that the user can kill, pause and
//! restart.
//!
//! Each child has a *supervisor thread*, which starts the child, reads its standard error, waits
//! for its exit, and decides whether to start it again. The methods of [`Supervised`] run on other
//! threads. They record the user's request in the shared state and signal the child, so that the
//! supervisor thread can tell a requested exit from a crash.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde::{Deserialize, Serialize};

/// The delay before a restart, so that a child that cannot start does not cause a busy loop.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const POLL_PERIOD: Duration = Duration::from_millis(10);

/// A child process, which must exit when its standard input is closed.
pub(crate) struct Supervised {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

/// The data that a [`Supervised`] shares with its supervisor thread.
#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes a supervisor thread that is keeping a killed child down.
    changed: Condvar,
}

/// The user's requests, and the child's current process.
///
/// - `pid` is cleared before the process is reaped, and signals are sent under the lock. A signal
///   therefore never reaches an unrelated process that has reused the id.
/// - `stopping` is never cleared, and no process starts after it is set.
#[derive(Default)]
struct State {
    /// True once the supervision is ending.
    stopping: bool,
    /// True from a kill until the next restart. The child stays down meanwhile.
    keep_down: bool,
    /// True if the child was asked to exit for a restart, so that its exit is not a crash.
    restarting: bool,
    /// True if the process was paused with SIGSTOP.
    paused: bool,
    /// The pipe to the child's standard input. Closing the pipe asks the child to exit.
    stdin: Option<ChildStdin>,
    /// The process id, or `None` while the child is down.
    pid: Option<Pid>,
}

/// The current state of a child.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ProcessState {
    Running,
    Paused,
    Down,
}

/// A program that can be supervised.
pub(crate) trait Program: Send + 'static {
    /// Builds the command for one start of the program.
    fn command(&self) -> Command;

    /// Handles a line that the child wrote to standard error.
    fn on_stderr_line(&self, line: &str);

    /// Handles an unexpected exit or a failure to start. Returns whether to restart the child.
    fn on_exit(&self, reason: &str) -> bool;
}

impl Supervised {
    /// Starts the program in a process of its own.
    pub fn start(program: impl Program) -> Self {
        let shared = Arc::<Shared>::default();
        let for_thread = shared.clone();
        let thread = thread::spawn(move || supervise(&program, &for_thread));
        Self { shared, thread }
    }

    /// Returns the process id while the child runs.
    pub fn pid(&self) -> Option<u32> {
        self.shared.state.lock().pid.map(|pid| pid.as_raw_nonzero().get().cast_unsigned())
    }

    /// Returns whether the child has exited and will never be started again.
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    pub fn state(&self) -> ProcessState {
        let state = self.shared.state.lock();
        match (state.pid, state.paused) {
            (None, _) => ProcessState::Down,
            (Some(_), true) => ProcessState::Paused,
            (Some(_), false) => ProcessState::Running,
        }
    }

    /// Kills the child. It stays down until [`restart`](Self::restart).
    pub fn kill(&self) {
        let mut state = self.shared.state.lock();
        state.keep_down = true;
        state.signal(Signal::KILL);
    }

    /// Pauses the child, if it is running.
    pub fn pause(&self) {
        let mut state = self.shared.state.lock();
        state.paused = state.signal(Signal::STOP);
    }

    /// Continues a paused child.
    pub fn resume(&self) {
        let mut state = self.shared.state.lock();
        state.signal(Signal::CONT);
        state.paused = false;
    }

    /// Restarts the child. A running child is asked to exit first.
    pub fn restart(&self) {
        let mut state = self.shared.state.lock();
        state.keep_down = false;
        state.restarting = state.request_exit();
        self.shared.changed.notify_all();
    }

    /// Asks all children to exit, and waits up to `timeout`. The kernel kills any remaining
    /// children when this process exits.
    pub fn stop_all<'a>(children: impl Iterator<Item = &'a Supervised>, timeout: Duration) {
        let children = children.collect::<Vec<_>>();
        for child in &children {
            let mut state = child.shared.state.lock();
            state.stopping = true;
            state.request_exit();
            child.shared.changed.notify_all();
        }

        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline && children.iter().any(|child| !child.is_finished()) {
            thread::sleep(POLL_PERIOD);
        }
    }
}

/// Runs the supervisor thread. Linux kills a child when the *thread* that started it ends, so this
/// function returns only when the child is no longer needed.
fn supervise(program: &impl Program, shared: &Shared) {
    loop {
        let reason = match run_once(program, shared) {
            Ok(Some(status)) => status.to_string(),
            Ok(None) => return,
            Err(error) => format!("cannot be started: {error}"),
        };

        // An exit that the user has requested is not reported.
        if shared.wait_for_requested_restart() {
            continue;
        }
        if shared.state.lock().stopping {
            return;
        }

        let should_restart = program.on_exit(&reason);
        if !should_restart {
            return;
        }
        thread::sleep(RESTART_DELAY);
    }
}

/// Runs the program until it exits. Returns `None`, and starts nothing, if the supervision is
/// ending.
fn run_once(program: &impl Program, shared: &Shared) -> std::io::Result<Option<ExitStatus>> {
    let mut command = program.command();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    // Ctrl-C must reach only the parent, which then stops its children in order.
    command.process_group(0);
    quorate_process::tie_to_parent(&mut command);

    // Hold the lock while spawning, so that `stop_all` either prevents the start or sees the child.
    // The user may have killed the child during the delay before this restart.
    let mut state = shared.state.lock();
    shared.wait_while_kept_down(&mut state);
    if state.stopping {
        return Ok(None);
    }
    debug_assert!(state.pid.is_none(), "the previous process has not exited");
    let mut child = quorate_process::spawn(&mut command)?;
    let pid = Pid::from_child(&child);
    state.stdin = child.stdin.take();
    state.pid = Some(pid);
    state.paused = false;
    drop(state);

    // This loop lasts until the child closes its standard error, which it does by exiting.
    if let Some(stderr) = child.stderr.take() {
        for line in BufReader::new(stderr).split(b'\n') {
            let Ok(line) = line else { break };
            program.on_stderr_line(&String::from_utf8_lossy(&line));
        }
    }

    // Once the child is reaped, its process id may be reused. So wait for the exit without reaping
    // (NOWAIT), forget the id, and only then reap.
    let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    shared.state.lock().pid = None;
    child.wait().map(Some)
}

impl Shared {
    /// Blocks from a kill until the next restart, or until the supervision ends.
    fn wait_while_kept_down(&self, state: &mut MutexGuard<'_, State>) {
        self.changed.wait_while(state, |state| state.keep_down && !state.stopping);
    }

    /// Returns whether the user has requested a restart of the exited child. Blocks while the child
    /// must stay down.
    fn wait_for_requested_restart(&self) -> bool {
        let mut state = self.state.lock();
        let was_killed = state.keep_down;
        self.wait_while_kept_down(&mut state);
        if state.stopping {
            return false;
        }

        // Apart from a stop, only a restart ends the wait of a killed child.
        let was_restarted = std::mem::take(&mut state.restarting);
        was_restarted || was_killed
    }
}

impl State {
    /// Sends a signal to the child. Returns false if there is no process.
    fn signal(&self, signal: Signal) -> bool {
        self.pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
    }

    /// Asks the child to exit, even if it is paused. Returns false if it is not running.
    fn request_exit(&mut self) -> bool {
        self.stdin = None;
        self.signal(Signal::CONT)
    }
}

#[cfg(test)]
#[allow(unsafe_code)]
mod tests {
    use std::path::PathBuf;
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    /// A program that fails to start if another one is between its fork and its exec.
    struct Exclusive(PathBuf, Sender<String>);

    impl Program for Exclusive {
        fn command(&self) -> Command {
            let marker = self.0.clone();
            let mut command = Command::new("true");
            // SAFETY: with a short path, these calls neither allocate nor take a lock.
            unsafe {
                command.pre_exec(move || {
                    std::fs::create_dir(&marker)?;
                    thread::sleep(POLL_PERIOD);
                    std::fs::remove_dir(&marker)
                })
            };
            command
        }

        fn on_stderr_line(&self, _: &str) {}

        fn on_exit(&self, reason: &str) -> bool {
            self.1.send(reason.to_owned()).unwrap();
            false
        }
    }

    #[test]
    fn children_are_started_one_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let (sender, exits) = channel();
        for _ in 0..5 {
            Supervised::start(Exclusive(dir.path().join("marker"), sender.clone()));
        }
        assert_eq!(Vec::from_iter(exits.iter().take(5)), ["exit status: 0"; 5]);
    }
}

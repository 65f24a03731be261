//! A child process that is restarted when it exits, unless the user has killed it.

use std::io::{BufRead, BufReader};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde::{Deserialize, Serialize};

/// The delay before a restart, so that a child that cannot start does not cause a busy loop.
const PAUSE: Duration = Duration::from_secs(1);

/// A child process, which must exit when its standard input is closed.
pub(crate) struct Supervised {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the thread of a child that was killed.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    stopping: bool,
    /// The child stays down until it is restarted.
    held: bool,
    /// The user has requested a restart, so the child's exit is not reported.
    restarting: bool,
    paused: bool,
    /// Closing this pipe asks the child to exit.
    stdin: Option<ChildStdin>,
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
    fn command(&self) -> Command;
    /// Handles a line that the child wrote to standard error.
    fn on_stderr_line(&self, line: &str);
    /// Handles an unexpected exit. Returns whether to restart the child.
    fn on_exit(&self, how: &str) -> bool;
}

impl Supervised {
    /// Starts the program in a process of its own.
    pub fn start(program: impl Program) -> Self {
        let shared = Arc::<Shared>::default();
        let child = shared.clone();
        // Linux kills a child when the *thread* that started it ends, so the thread stays until the
        // child is no longer needed.
        let thread = thread::spawn(move || {
            loop {
                let how = match run(&program, &child) {
                    Ok(Some(status)) => status.to_string(),
                    Ok(None) => return,
                    Err(error) => format!("cannot be started: {error}"),
                };
                if child.wait_for_requested_restart() {
                    continue;
                }
                if child.lock().stopping || !program.on_exit(&how) {
                    return;
                }
                thread::sleep(PAUSE);
            }
        });
        Self { shared, thread }
    }

    /// Returns the process id while the child runs.
    pub fn pid(&self) -> Option<u32> {
        self.shared.lock().pid.map(|pid| pid.as_raw_nonzero().get().cast_unsigned())
    }

    /// Returns whether the child has exited and will never be started again.
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    pub fn condition(&self) -> ProcessState {
        let state = self.shared.lock();
        match (state.pid, state.paused) {
            (None, _) => ProcessState::Down,
            (Some(_), true) => ProcessState::Paused,
            (Some(_), false) => ProcessState::Running,
        }
    }

    /// Kills the child. It stays down until [`restart`](Self::restart).
    pub fn kill(&self) {
        let mut state = self.shared.lock();
        state.held = true;
        state.signal(Signal::KILL);
    }

    /// Pauses the child.
    pub fn pause(&self) {
        let mut state = self.shared.lock();
        state.paused = state.signal(Signal::STOP);
    }

    /// Continues a paused child.
    pub fn resume(&self) {
        let mut state = self.shared.lock();
        state.signal(Signal::CONT);
        state.paused = false;
    }

    /// Restarts the child. A running child is asked to exit first.
    pub fn restart(&self) {
        let mut state = self.shared.lock();
        state.held = false;
        state.restarting = state.end();
        self.shared.changed.notify_all();
    }

    /// Asks all children to exit, and waits up to `within`. The kernel kills any remaining children
    /// when this process exits.
    pub fn stop<'a>(all: impl Iterator<Item = &'a Supervised>, within: Duration) {
        let all = all.collect::<Vec<_>>();
        for one in &all {
            let mut state = one.shared.lock();
            state.stopping = true;
            state.end();
            one.shared.changed.notify_all();
        }
        let deadline = Instant::now() + within;
        while Instant::now() < deadline && all.iter().any(|one| !one.is_finished()) {
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the user has requested a restart of the exited child. Blocks while the child
    /// must stay down.
    fn wait_for_requested_restart(&self) -> bool {
        let mut state = self.lock();
        let was_held = state.held;
        while state.held && !state.stopping {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        !state.stopping && (std::mem::take(&mut state.restarting) || was_held)
    }
}

impl State {
    /// Returns false if there is no process.
    fn signal(&self, signal: Signal) -> bool {
        self.pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
    }

    /// Asks the child to exit, even if it is paused. Returns false if it is not running.
    fn end(&mut self) -> bool {
        self.stdin = None;
        self.signal(Signal::CONT)
    }
}

/// Runs the program until it exits. Returns `None` if all children are being stopped.
fn run(program: &impl Program, shared: &Shared) -> std::io::Result<Option<ExitStatus>> {
    use std::os::unix::process::CommandExt;
    let mut command = program.command();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    // Ctrl-C must reach only the parent, which then stops its children in order.
    command.process_group(0);
    quorate_process::tie_to_parent(&mut command);
    let (mut child, pid) = {
        let mut state = shared.lock();
        if state.stopping {
            return Ok(None);
        }
        let mut child = command.spawn()?;
        let pid = Pid::from_child(&child);
        state.stdin = child.stdin.take();
        state.pid = Some(pid);
        state.paused = false;
        (child, pid)
    };
    if let Some(stderr) = child.stderr.take() {
        BufReader::new(stderr).split(b'\n').map_while(Result::ok).for_each(|line| {
            program.on_stderr_line(&String::from_utf8_lossy(&line));
        });
    }
    // After `wait`, the process id may be reused, so clear it first.
    let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    shared.lock().pid = None;
    child.wait().map(Some)
}

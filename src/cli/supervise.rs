//! A child process that is started again when it ends, unless the user has killed it.

use std::io::{BufRead, BufReader};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde::{Deserialize, Serialize};

/// The pause before a child is started again, so that a child that cannot run does not keep the
/// machine busy.
const PAUSE: Duration = Duration::from_secs(1);

/// A child process, which must end when its standard input is closed.
pub(super) struct Supervised {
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
    /// The child is started again without a message when it ends.
    restarting: bool,
    paused: bool,
    /// Closing it asks the child to end.
    stdin: Option<ChildStdin>,
    pid: Option<Pid>,
}

/// The present state of a child.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ProcessState {
    Running,
    Paused,
    Down,
}

/// A program that can be supervised.
pub(super) trait Program: Send + 'static {
    fn command(&self) -> Command;
    /// Takes a line that the child wrote to standard error.
    fn said(&self, line: &str);
    /// Takes an end that nobody asked for. Returns whether the child is started again.
    fn ended(&self, how: &str) -> bool;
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
                    Err(why) => format!("cannot be started: {why}"),
                };
                if child.is_wanted_again() {
                    continue;
                }
                if child.lock().stopping || !program.ended(&how) {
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

    /// Starts the child again. A running child is asked to end first.
    pub fn restart(&self) {
        let mut state = self.shared.lock();
        state.held = false;
        state.restarting = state.end();
        self.shared.changed.notify_all();
    }

    /// Asks all children to end, and waits for them. The kernel kills the others when this process
    /// ends.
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

    /// Returns whether a child that has ended is started again without a message. Waits while the
    /// child must stay down.
    fn is_wanted_again(&self) -> bool {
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

    /// Asks the child to end, even if it is paused. Returns false if it does not run.
    fn end(&mut self) -> bool {
        self.stdin = None;
        self.signal(Signal::CONT)
    }
}

/// Runs the program to its end. Returns none if all children are being stopped.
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
            program.said(&String::from_utf8_lossy(&line));
        });
    }
    // After `wait` the id may belong to another process, so it is removed before.
    let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    shared.lock().pid = None;
    child.wait().map(Some)
}

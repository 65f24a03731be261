//! The child processes that run the servers under test. No child outlives this process.
//!
//! Every child has a pipe as its standard input, and exits when the pipe closes. A paused child
//! (SIGSTOP) cannot notice that, so on Linux the kernel also kills it when its parent dies.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_process::{descendants_of, tie_to_parent};
use rustix::process::{Pid, RawPid, Signal, kill_process, test_kill_process};
use tokio::time::Instant;

use super::lock;

/// How long a program may take to exit after its stop signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for an orderly stop during a run, in which a leader may hand over its role.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of bytes that are read from the end of a log to find its last lines.
const LOG_END_BYTES: u64 = 64 << 10;
const POLL_PERIOD: Duration = Duration::from_millis(10);

type SpawnRequest = (Command, Sender<io::Result<Child>>);

/// Starts child processes, all of them from one thread that lives as long as the spawner. Linux
/// kills a child when the *thread* that started it ends.
pub struct ChildSpawner {
    requests: Sender<SpawnRequest>,
}

impl ChildSpawner {
    pub fn new() -> io::Result<Self> {
        Self::prepared(|| Ok(())).map(|(spawner, ())| spawner)
    }

    /// Returns a spawner whose thread has run `prepare`, and the result of that. The children
    /// inherit what `prepare` has changed about the thread.
    pub(super) fn prepared<T: Send + 'static>(
        prepare: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<(Self, T)> {
        let (requests, received): (Sender<SpawnRequest>, Receiver<SpawnRequest>) = channel();
        let (report, prepared) = channel();
        thread::Builder::new().name("child-spawner".to_owned()).spawn(move || {
            let _ = report.send(prepare());
            for (mut command, reply) in received {
                // If the receiver is gone, dropping the child closes its standard input, so it
                // exits.
                let _ = reply.send(command.spawn());
            }
        })?;
        Ok((Self { requests }, prepared.recv().map_err(io::Error::other)??))
    }

    /// Starts a child with a pipe as its standard input.
    pub fn spawn(&self, mut command: Command) -> io::Result<Child> {
        command.stdin(Stdio::piped());
        tie_to_parent(&mut command);
        let (reply, child) = channel();
        let ended = || io::Error::other("the thread that spawns child processes has exited");
        self.requests.send((command, reply)).map_err(|_| ended())?;
        child.recv().map_err(|_| ended())?
    }
}

/// Sends SIGTERM to the children, and kills any that do not exit in time. Returns whether all
/// exited in time.
pub fn stop_all(children: &mut [Child], timeout: Duration) -> bool {
    for child in children.iter_mut() {
        let _ = send_signal(child, Signal::TERM);
        // A thread of the child may be blocked on standard input.
        drop(child.stdin.take());
    }
    let deadline = Instant::now() + timeout;
    let mut all_ended = true;
    for child in children {
        if !wait_until(child, deadline) {
            all_ended = false;
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
    all_ended
}

/// Waits for a child to exit. Returns false if the deadline passes first.
fn wait_until(child: &mut Child, deadline: Instant) -> bool {
    while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
        thread::sleep(POLL_PERIOD);
    }
    matches!(child.try_wait(), Ok(Some(_)))
}

/// Signals a child. The child must not have been reaped, or its id could belong to another process.
fn send_signal(child: &Child, signal: Signal) -> io::Result<()> {
    Ok(kill_process(Pid::from_child(child), signal)?)
}

/// Runs a program to completion with this input. If it fails, the error contains its standard
/// error.
pub fn run_tool(command: &mut Command, input: &str) -> anyhow::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot start {program}"))?;
    // If the program exits before reading all input, its standard error explains why.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Returns the first program that is not on the path, with the Debian package that has it. Takes
/// pairs of program and package.
pub fn missing_program(programs: &[(&str, &str)]) -> Option<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed =
        |program: &str| std::env::split_paths(&path).any(|dir| dir.join(program).is_file());
    let (program, package) = programs.iter().find(|(program, _)| !is_installed(program))?;
    Some(format!("the program {program} is not installed: apt-get install {package}"))
}

/// Quotes a text as one shell word.
pub fn shell_word(text: &str) -> String {
    let is_plain = !text.is_empty()
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-+=:,./@".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// A server's command line, the same for each start.
#[derive(Clone, Debug)]
pub struct ProcessConfig {
    pub program: PathBuf,
    pub args: Vec<String>,
    pub env: Vec<(&'static str, String)>,
    /// The file for standard output and standard error.
    pub log: PathBuf,
    /// The signal that stops the server when the run is over.
    pub stop_signal: Signal,
}

impl ProcessConfig {
    pub fn new(program: impl Into<PathBuf>, args: Vec<String>, log: PathBuf) -> Self {
        Self { program: program.into(), args, env: Vec::new(), log, stop_signal: Signal::KILL }
    }
}

/// A server that can be started, killed, paused, and started again on the same disk.
pub struct ServerProcess {
    config: ProcessConfig,
    state: Mutex<ChildState>,
}

#[derive(Default)]
struct ChildState {
    child: Option<Child>,
    is_paused: bool,
}

impl ChildState {
    fn running(&self) -> anyhow::Result<&Child> {
        self.child.as_ref().context("the process is not running")
    }
}

impl ServerProcess {
    pub fn new(config: ProcessConfig) -> Self {
        Self { config, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, ChildState> {
        lock(&self.state)
    }

    /// Starts the server. `prepare` can adjust the command, for example its arguments or namespace.
    pub fn start(
        &self,
        spawner: &ChildSpawner,
        prepare: impl FnOnce(&mut Command),
    ) -> anyhow::Result<()> {
        let ProcessConfig { program, args, env, log, .. } = &self.config;
        let output = OpenOptions::new().create(true).append(true).open(log);
        let output = output.with_context(|| format!("cannot write {}", log.display()))?;
        let mut command = Command::new(program);
        command.args(args).envs(env.iter().map(|(name, value)| (name, value)));
        command.stdout(output.try_clone()?).stderr(output);
        prepare(&mut command);
        let child = spawner
            .spawn(command)
            .with_context(|| format!("cannot start {}", program.display()))?;
        *self.state() = ChildState { child: Some(child), is_paused: false };
        Ok(())
    }

    /// Takes the pipes of standard input and output, if the server was started with piped output.
    pub fn take_pipes(&self) -> Option<(ChildStdin, ChildStdout)> {
        self.state().child.as_mut().and_then(|child| child.stdin.take().zip(child.stdout.take()))
    }

    /// Returns the exit status if the server has exited by itself.
    pub fn exit_status(&self) -> io::Result<Option<ExitStatus>> {
        self.state().child.as_mut().map_or(Ok(None), Child::try_wait)
    }

    /// Returns whether the server has died of a SIGKILL that the referee did not send.
    pub fn was_killed_from_outside(&self) -> bool {
        let status = self.exit_status().ok().flatten();
        status.is_some_and(|status| status.signal() == Some(Signal::KILL.as_raw()))
    }

    /// Returns an error with the last line of the log if the server has exited by itself.
    pub fn check_alive(&self) -> anyhow::Result<()> {
        match self.exit_status()? {
            None => Ok(()),
            Some(status) => {
                let log = self.config.log.display();
                bail!("the server that logs to {log} exited ({status}): {}", self.last_log_line())
            }
        }
    }

    /// Returns whether the server runs and is not paused.
    pub fn is_running(&self) -> bool {
        let state = &mut *self.state();
        !state.is_paused
            && state.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Pauses the server and the processes that it has started (SIGSTOP).
    pub fn pause(&self) -> anyhow::Result<()> {
        self.set_paused(true, Signal::STOP)
    }

    /// Resumes a paused server (SIGCONT).
    pub fn resume(&self) -> anyhow::Result<()> {
        self.set_paused(false, Signal::CONT)
    }

    fn set_paused(&self, is_paused: bool, signal: Signal) -> anyhow::Result<()> {
        let mut state = self.state();
        state.is_paused = is_paused;
        let child = state.running()?;
        send_signal(child, signal)?;
        signal_all(&descendants_of(child), signal);
        Ok(())
    }

    /// Returns the process id, or an error if the server does not run.
    pub fn id(&self) -> anyhow::Result<u32> {
        self.state().running().map(Child::id)
    }

    /// Returns the last line that the server wrote to its log.
    pub fn last_log_line(&self) -> String {
        last_lines(&self.config.log, 1).pop().unwrap_or_else(|| "the log is empty".to_owned())
    }

    /// Hands the child over to the caller, which then has to stop it.
    pub fn take_child(&self) -> Option<Child> {
        self.state().child.take()
    }

    /// Sends SIGTERM to the server and the processes that it has started, as a service manager
    /// does. Waits until all have exited, and kills those that take too long.
    pub async fn terminate(&self) -> anyhow::Result<()> {
        let child = self.take_child().context("the process is not running")?;
        let descendants = descendants_of(&child);
        send_signal(&child, Signal::TERM)?;
        signal_all(&descendants, Signal::TERM);
        tokio::task::spawn_blocking(move || wait_for_tree(child, descendants)).await?
    }

    /// Kills the server (SIGKILL), and waits for it to exit.
    pub fn kill(&self) -> anyhow::Result<()> {
        kill_tree(self.take_child().context("the process is not running")?)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let Some(mut child) = self.take_child() else { return };
        let signal = self.config.stop_signal;
        if signal != Signal::KILL {
            // A paused server would not see the signal.
            signal_all(&descendants_of(&child), Signal::CONT);
            let _ = send_signal(&child, Signal::CONT).and_then(|()| send_signal(&child, signal));
            wait_until(&mut child, Instant::now() + STOP_TIMEOUT);
        }
        if let Ok(None) = child.try_wait() {
            let _ = kill_tree(child);
        }
    }
}

fn wait_for_tree(mut child: Child, mut descendants: Vec<RawPid>) -> anyhow::Result<()> {
    let deadline = Instant::now() + TERMINATE_TIMEOUT;
    if !wait_until(&mut child, deadline) {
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

/// Returns false for a process that has exited, even if its new parent has not reaped it yet.
fn is_alive(process: RawPid) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let exists = Pid::from_raw(process).is_some_and(|id| test_kill_process(id).is_ok());
    exists && !status.contains("(zombie)")
}

/// Kills a child and its descendants. They are listed first, because the kill reparents them.
fn kill_tree(mut child: Child) -> anyhow::Result<()> {
    let children = descendants_of(&child);
    child.kill()?;
    child.wait()?;
    signal_all(&children, Signal::KILL);
    Ok(())
}

fn signal_all(processes: &[RawPid], signal: Signal) {
    for process in processes.iter().copied().filter_map(Pid::from_raw) {
        // The process may have exited already.
        let _ = kill_process(process, signal);
    }
}

/// Returns the last lines of a log that are not empty.
pub fn last_lines(log: &Path, count: usize) -> Vec<String> {
    let mut end = Vec::new();
    let _ = fs::File::open(log).and_then(|mut file| {
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_END_BYTES)))?;
        file.take(LOG_END_BYTES).read_to_end(&mut end)
    });
    let end = String::from_utf8_lossy(&end);
    let mut lines: Vec<_> =
        end.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect();
    lines.split_off(lines.len().saturating_sub(count))
}

//! A user-supplied shell command that runs a server, an adapter or a Maelstrom node.
//!
//! The program may have any bug, so the referee protects itself from it, and explains failures to
//! its author. The referee exchanges lines with the program: [`Program::send`] queues a line for
//! its standard input, and a [`LineHandler`] receives each line of its standard output. A handler
//! that finds a line invalid [rejects](OutputLine::reject) it. [`Program::check`] then fails, as it
//! does after a crash, and [`first_breakdown`] ends the run.
//!
//! Invariants:
//!
//! - Every process that the command starts is killed with the command or with the referee, unless
//!   it leaves its process group.
//! - A program that never reads its input, or never ends a line, uses bounded memory in the referee
//!   and blocks no other program.

use std::fmt::Display;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use super::logs::last_lines;
use super::process::{ProcessConfig, ServerProcess};
use super::spawner::ChildSpawner;

/// Maximum length of an output line, and maximum size of a program's input queue.
pub const BYTES_MAX: usize = 16 << 20;
/// Number of log lines that an error shows.
const LINES_SHOWN: usize = 6;
/// Maximum number of characters that an error shows of one line.
const CHARS_SHOWN: usize = 240;
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// The shell's exit code for a command that it has found, but cannot execute.
const EXIT_NOT_EXECUTABLE: i32 = 126;
/// The shell's exit code for a command that it has not found.
const EXIT_NOT_FOUND: i32 = 127;

/// A callback for each line that a program prints.
pub type LineHandler = Box<dyn Fn(OutputLine) + Send + Sync>;

/// The description of the first line of a program that broke the protocol, once there is one.
type FirstRejection = Arc<OnceLock<String>>;

/// A shell command that can be started, killed, and started again. Dropping it stops all its
/// processes.
pub struct Program {
    /// The name in errors, such as "node n2".
    label: String,
    /// True if the program is part of the referee, so that the user cannot be asked to fix it.
    pub is_built_in: bool,
    log: PathBuf,
    /// The shell. It must be declared, and so dropped, before `started`, so that it gets its stop
    /// signal before its group is killed.
    process: ServerProcess,
    /// The current start, or `None` before the first one and after a kill or termination.
    started: Mutex<Option<StartedProgram>>,
    first_rejection: FirstRejection,
}

/// The resources of one start. Dropping them kills the process group, and aborts the tasks.
struct StartedProgram {
    _group: ProcessGroup,
    /// The tasks that read the program's output and write its input.
    _tasks: JoinSet<()>,
    input: mpsc::UnboundedSender<InputLine>,
    /// One permit for each byte that may wait in `input`.
    room: Arc<Semaphore>,
}

/// A line in a program's input queue. Dropping it frees its room in the queue.
struct InputLine {
    text: String,
    _room: OwnedSemaphorePermit,
}

impl Program {
    pub fn new(label: String, command: &str, log: PathBuf, stop_signal: Signal) -> Self {
        // With `-e`, a script stops at its first failing command.
        let args = vec!["-ec".to_owned(), command.to_owned()];
        let config = ProcessConfig::new("/bin/sh", args, log.clone());
        Self {
            label,
            is_built_in: false,
            log,
            process: ServerProcess::new(ProcessConfig { stop_signal, ..config }),
            started: Mutex::default(),
            first_rejection: Arc::default(),
        }
    }

    /// Starts the program. Without a handler its standard output goes to its log, and it cannot be
    /// sent any input.
    pub fn start(
        &self,
        spawner: &ChildSpawner,
        prepare: impl FnOnce(&mut Command),
        handler: Option<LineHandler>,
    ) -> anyhow::Result<()> {
        let group = ProcessGroup::new()?;
        self.process.start(spawner, |command| {
            command.process_group(group.leader.id() as i32);
            if handler.is_some() {
                command.stdout(Stdio::piped());
            }
            prepare(command);
        })?;

        // Each pipe has a task of its own, so that a full pipe blocks nothing else.
        let mut tasks = JoinSet::new();
        let (input, queued_lines) = mpsc::unbounded_channel();
        if let Some(handler) = handler {
            let (stdin, stdout) = self.process.take_pipes().context("it has no pipes")?;
            let stdin = pipe::Sender::from_owned_fd(stdin.into())?;
            let stdout = pipe::Receiver::from_owned_fd(stdout.into())?;
            tasks.spawn(read_lines(stdout, self.first_rejection.clone(), handler));
            tasks.spawn(write_lines(stdin, queued_lines));
        }

        let room = Arc::new(Semaphore::new(BYTES_MAX));
        *self.started.lock() = Some(StartedProgram { _group: group, _tasks: tasks, input, room });
        Ok(())
    }

    /// Queues a line for the program's input. Returns false if it will never be delivered, because
    /// the program is stopped or its queue is full.
    pub fn send(&self, line: String) -> bool {
        let started = self.started.lock();
        let Some(started) = started.as_ref() else { return false };
        let Ok(room) = started.room.clone().try_acquire_many_owned(line.len() as u32) else {
            return false;
        };
        started.input.send(InputLine { text: line + "\n", _room: room }).is_ok()
    }

    /// Returns the process, to pause it or to ask whether it runs.
    pub fn process(&self) -> &ServerProcess {
        &self.process
    }

    /// Kills the program and all processes that it has started.
    pub fn kill(&self) -> anyhow::Result<()> {
        // When this is dropped at the end, it kills whatever is left of the process group.
        let _started = self.started.lock().take();
        self.process.kill()
    }

    /// Stops the program and all processes that it has started, in an orderly way.
    pub async fn terminate(&self) -> anyhow::Result<()> {
        // Dropping this kills the process group, so it is kept until the program has had its time.
        let _started = self.started.lock().take();
        self.process.terminate().await
    }

    /// Returns an error if the program has violated the protocol, or has exited by itself.
    pub fn check(&self) -> anyhow::Result<()> {
        if let Some(rejection) = self.first_rejection.get() {
            return Err(self.error(rejection));
        }
        if let Some(status) = self.process.exit_status()? {
            return Err(self.error(explain_exit(status)));
        }
        Ok(())
    }

    /// Returns an error about the program, with the end of its log.
    pub fn error(&self, reason: impl Display) -> anyhow::Error {
        anyhow!("{}: {reason}\n{}", self.label, self.log_end())
    }

    /// Returns the last lines of the log, indented below its path.
    pub fn log_end(&self) -> String {
        let log = self.log.display();
        let lines = last_lines(&self.log, LINES_SHOWN);
        if lines.is_empty() {
            return format!("  {log} is empty");
        }

        let mut text = format!("  {log} ends with:");
        for line in &lines {
            text += &format!("\n    {}", shorten(line));
        }
        text
    }
}

/// Explains an unexpected exit to the program's author.
fn explain_exit(status: ExitStatus) -> String {
    let explanation = match status.code() {
        Some(0) => {
            "it has exited. It has to stay in the foreground. If it has started a daemon, stop \
             that daemon"
        }
        Some(EXIT_NOT_EXECUTABLE) => {
            "it cannot be run. Use chmod +x, or start the command with its interpreter"
        }
        Some(EXIT_NOT_FOUND) => {
            "a program was not found. Install it, or give its path, as in ./my-node"
        }
        _ => return format!("it has crashed ({status})"),
    };
    explanation.to_owned()
}

/// Waits until one of the programs fails its [`Program::check`].
pub async fn first_breakdown(programs: Vec<&Program>) -> anyhow::Error {
    loop {
        for program in &programs {
            if let Err(error) = program.check() {
                return error;
            }
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

/// A line of a program's standard output.
pub struct OutputLine {
    pub text: String,
    /// The line number, counted from 1 at each start of the program.
    number: u64,
    first_rejection: FirstRejection,
}

impl OutputLine {
    /// Aborts the run with an error that quotes this line, unless another line has been rejected
    /// before. `reason` continues a sentence that begins like "line 3 of its output".
    pub fn reject(&self, reason: impl Display) {
        let quote = shorten(&self.text);
        let description = format!("line {} of its output {reason}\n    {quote}", self.number);
        let _ = self.first_rejection.set(description);
    }
}

/// Passes each line of output that is not blank to the handler, until the output ends.
async fn read_lines(stdout: pipe::Receiver, first_rejection: FirstRejection, handler: LineHandler) {
    let mut stdout = BufReader::new(stdout);
    for number in 1.. {
        let mut bytes = Vec::new();
        let _ = (&mut stdout).take(BYTES_MAX as u64).read_until(b'\n', &mut bytes).await;
        let text = String::from_utf8_lossy(&bytes).trim().to_owned();
        let line = OutputLine { text, number, first_rejection: first_rejection.clone() };

        // Without a newline, either the line is too long, or the output has ended. The latter is
        // not an error, because a killed program may leave an incomplete line.
        if !bytes.ends_with(b"\n") {
            if bytes.len() == BYTES_MAX {
                line.reject(format!("is longer than {} MiB:", BYTES_MAX >> 20));
            }
            return;
        }

        if !line.text.is_empty() {
            handler(line);
        }

        // Buffered lines are read without yielding, so a flood of them could starve other tasks.
        tokio::task::coop::consume_budget().await;
    }
}

/// Writes the queued lines to the program, until the queue or the pipe is closed.
async fn write_lines(mut stdin: pipe::Sender, mut queue: mpsc::UnboundedReceiver<InputLine>) {
    while let Some(line) = queue.recv().await {
        if stdin.write_all(line.text.as_bytes()).await.is_err() {
            return;
        }
    }
}

/// Truncates a line, and replaces its control characters, so that it is safe to print.
pub fn shorten(line: &str) -> String {
    let mut shown: String =
        line.chars().take(CHARS_SHOWN).map(|c| if c.is_control() { ' ' } else { c }).collect();
    if line.chars().nth(CHARS_SHOWN).is_some() {
        shown.push('…');
    }
    shown
}

/// A process group that is killed when this is dropped, or when this process dies. Ctrl-C does not
/// reach it, so an interruption is not taken for a crash.
struct ProcessGroup {
    /// A shell that waits until its input is closed, and then kills the group. The kernel closes
    /// that pipe when the referee dies, so this works even if the referee is killed.
    leader: Child,
}

impl ProcessGroup {
    fn new() -> anyhow::Result<Self> {
        // The leader has to survive signals to the whole group. For example, the kernel sends
        // SIGHUP to an orphaned group with a paused process. `kill 0` signals the shell's group.
        const LEADER_SCRIPT: &str = "trap '' HUP TERM; read line; kill -s KILL 0";
        const NEW_GROUP: i32 = 0;

        let mut command = Command::new("/bin/sh");
        command.args(["-c", LEADER_SCRIPT]).process_group(NEW_GROUP);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { leader: quorate_process::spawn(&mut command).context("cannot start /bin/sh")? })
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.leader), Signal::KILL);
        let _ = self.leader.wait();
    }
}

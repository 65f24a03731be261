//! A user-supplied shell command that runs a server, an adapter or a Maelstrom node.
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
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use super::lock;
use super::process::{ChildSpawner, ProcessConfig, ServerProcess, last_lines};

/// Maximum length of an output line, and maximum size of a program's input queue.
pub const BYTES_MAX: usize = 16 << 20;
/// Number of log lines that an error shows, and maximum number of characters per line.
const LINES_SHOWN: usize = 6;
const CHARS_SHOWN: usize = 240;
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// A line of a program's standard output.
pub struct OutputLine {
    pub text: String,
    number: u64,
    mistake: Arc<OnceLock<String>>,
}

impl OutputLine {
    /// Aborts the run with an error that quotes this line. `reason` continues "line 3 of its
    /// output".
    pub fn reject(&self, reason: impl Display) {
        let _ = self.mistake.set(format!(
            "line {} of its output {reason}\n    {}",
            self.number,
            shorten(&self.text)
        ));
    }
}

/// A callback for each line that a program prints.
pub type LineHandler = Box<dyn Fn(OutputLine) + Send + Sync>;

pub struct Program {
    /// Its name in errors, such as "node n2".
    label: String,
    /// True if the program is part of the referee, so that the user cannot be asked to fix it.
    pub is_built_in: bool,
    log: PathBuf,
    /// Dropped before its group, so that it gets its stop signal first.
    process: ServerProcess,
    /// `None` before the start and after a kill.
    started: Mutex<Option<StartedProgram>>,
    /// The first line that broke the protocol.
    mistake: Arc<OnceLock<String>>,
}

struct StartedProgram {
    _group: ProcessGroup,
    _tasks: JoinSet<()>,
    input: mpsc::UnboundedSender<(String, OwnedSemaphorePermit)>,
    /// One permit for each byte that may wait in `input`.
    room: Arc<Semaphore>,
}

impl Program {
    pub fn new(label: String, command: &str, log: PathBuf, stop_signal: Signal) -> Self {
        let config =
            ProcessConfig::new("/bin/sh", vec!["-ec".to_owned(), command.to_owned()], log.clone());
        let process = ServerProcess::new(ProcessConfig { stop_signal, ..config });
        Self {
            label,
            is_built_in: false,
            log,
            process,
            started: Mutex::default(),
            mistake: Arc::default(),
        }
    }

    /// Starts the program. Without a handler its standard output goes to its log.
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
        let mut tasks = JoinSet::new();
        let (input, mut lines) = mpsc::unbounded_channel::<(String, _)>();
        if let Some(handler) = handler {
            let (stdin, stdout) = self.process.take_pipes().context("it has no pipes")?;
            let mut stdin = pipe::Sender::from_owned_fd(stdin.into())?;
            tasks.spawn(read_lines(
                pipe::Receiver::from_owned_fd(stdout.into())?,
                self.mistake.clone(),
                handler,
            ));
            tasks.spawn(async move {
                while let Some((line, _room)) = lines.recv().await
                    && stdin.write_all(line.as_bytes()).await.is_ok()
                {}
            });
        }
        let room = Arc::new(Semaphore::new(BYTES_MAX));
        *lock(&self.started) = Some(StartedProgram { _group: group, _tasks: tasks, input, room });
        Ok(())
    }

    /// Queues a line for the program's input. Returns false if it will never be delivered.
    pub fn send(&self, line: String) -> bool {
        lock(&self.started).as_ref().is_some_and(|started| {
            let room = started.room.clone().try_acquire_many_owned(line.len() as u32);
            room.is_ok_and(|room| started.input.send((line + "\n", room)).is_ok())
        })
    }

    /// Returns the process, to pause it or to ask whether it runs.
    pub fn process(&self) -> &ServerProcess {
        &self.process
    }

    /// Kills the program and all processes that it has started.
    pub fn kill(&self) -> anyhow::Result<()> {
        let _started = lock(&self.started).take();
        self.process.kill()
    }

    /// Stops the program and all processes that it has started, in an orderly way.
    pub async fn terminate(&self) -> anyhow::Result<()> {
        let _started = lock(&self.started).take();
        self.process.terminate().await
    }

    /// Returns an error if the program has violated the protocol, or has exited by itself.
    pub fn check(&self) -> anyhow::Result<()> {
        if let Some(mistake) = self.mistake.get() {
            return Err(self.error(mistake));
        }
        match self.process.exit_status()? {
            None => Ok(()),
            Some(status) => Err(self.error(match status.code() {
                Some(0) => "it has exited. It has to stay in the foreground. If it has started a \
                    daemon, stop that daemon"
                    .to_owned(),
                Some(126) => "it cannot be run. Use chmod +x, or start the command with its \
                     interpreter"
                    .to_owned(),
                Some(127) => "a program was not found. Install it, or give its path, as in \
                    ./my-node"
                    .to_owned(),
                _ => format!("it has crashed ({status})"),
            })),
        }
    }

    /// Returns an error about the program, with the end of its log.
    pub fn error(&self, reason: impl Display) -> anyhow::Error {
        anyhow!("{}: {reason}\n{}", self.label, self.log_end())
    }

    /// Returns the last lines of the log, indented below its path.
    pub fn log_end(&self) -> String {
        let lines: String = last_lines(&self.log, LINES_SHOWN)
            .iter()
            .map(|line| format!("\n    {}", shorten(line)))
            .collect();
        format!(
            "  {} {}{lines}",
            self.log.display(),
            if lines.is_empty() { "is empty" } else { "ends with:" }
        )
    }
}

/// Waits until one of the programs fails its [`Program::check`].
pub async fn first_breakdown(programs: Vec<&Program>) -> anyhow::Error {
    loop {
        if let Err(error) = programs.iter().try_for_each(|program| program.check()) {
            return error;
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

async fn read_lines(output: pipe::Receiver, mistake: Arc<OnceLock<String>>, handler: LineHandler) {
    let mut output = BufReader::new(output);
    for number in 1.. {
        let mut bytes = Vec::new();
        let _ = (&mut output).take(BYTES_MAX as u64).read_until(b'\n', &mut bytes).await;
        let text = String::from_utf8_lossy(&bytes).trim().to_owned();
        let line = OutputLine { text, number, mistake: mistake.clone() };
        match bytes.last() {
            Some(b'\n') if line.text.is_empty() => {}
            Some(b'\n') => handler(line),
            _ if bytes.len() == BYTES_MAX => {
                return line.reject(format!("is longer than {} MiB:", BYTES_MAX >> 20));
            }
            // A killed program may leave an incomplete line.
            _ => return,
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// Truncates a line, and replaces its control characters, so that it is safe to print.
pub fn shorten(line: &str) -> String {
    let mut shown: String =
        line.chars().take(CHARS_SHOWN).map(|c| if c.is_control() { ' ' } else { c }).collect();
    shown.extend(line.chars().nth(CHARS_SHOWN).map(|_| '…'));
    shown
}

/// A process group that is killed when this is dropped, or when this process dies. Ctrl-C does not
/// reach it, so an interruption is not taken for a crash.
struct ProcessGroup {
    /// A shell that waits until its input is closed, and then kills the group.
    leader: Child,
}

impl ProcessGroup {
    fn new() -> anyhow::Result<Self> {
        let mut command = Command::new("/bin/sh");
        // An orphaned group with a paused process gets SIGHUP.
        command.args(["-c", "trap '' HUP TERM; read line; kill -s KILL 0"]).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { leader: command.spawn().context("cannot start /bin/sh")? })
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = rustix::process::kill_process_group(
            rustix::process::Pid::from_child(&self.leader),
            Signal::KILL,
        );
        let _ = self.leader.wait();
    }
}

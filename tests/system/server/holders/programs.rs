//! Starts the programs `program.rs`, `program.py`, `program.go`, `program.exs` and `program.sh`.
//! They get their [`Role`] and their [`Settings`] in environment variables.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use quorate_client::Mode;
use rustix::process::Signal;
use test_kit::root;
use test_support::nodes::{free_port, quorate_path, stderr};

use crate::bad_day::{Job, LogPipe, Network};

pub const TTL: Duration = Duration::from_secs(4);
/// The default of the clients, and the only TTL of the agent.
pub const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// A test that acts as the Rust program when it is given a role.
const RUST_PROGRAM: &str = "holders::holders_exclude_each_other_under_faults";

static ELIXIR_CLIENT: LazyLock<PathBuf> = LazyLock::new(|| {
    prepare("elixir", r#"cd clients/elixir && MIX_HOME="$0" MIX_BUILD_PATH="$0" mix compile"#)
});

static GO_PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| build_go("go", "-race"));
/// With the 10,000 goroutines of a crowd, the race detector needs nine times the memory and so much
/// CPU time that requests time out. The client's own tests run a smaller crowd with the detector.
static GO_CROWD: LazyLock<PathBuf> = LazyLock::new(|| build_go("go-crowd", ""));

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    Rust,
    /// The Python client with threads.
    Python,
    Asyncio,
    Elixir,
    /// The Go client holds entries only in `cp`.
    Go,
    /// `quorate lock`, `quorate run` or `quorate members`, depending on the role.
    Cli,
    Agent,
}

/// What a program does. It records its [work](super::work) in a shared file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Campaigns, and records its fencing token while it leads.
    Election,
    /// Acquires one permit after the other, and records its fencing token in each step.
    Semaphore,
    /// Records the fencing token of each shard that it owns.
    Shards,
    /// Stays in a group. Each line of its input is a new `state` for its metadata.
    Member,
    /// Joins with many members, which all leave at the first line of its input.
    Crowd,
    /// Holds many names, which begin with its own name and a slash.
    Owner,
    /// Watches a group, and records the length of each list.
    Reader,
    /// Lists a group for each line of its input, and records `sure` or `unsure` and the length.
    Lister,
    /// Keeps writing a name without a lease, which is not idempotent, and records each success.
    Writer,
    /// Keeps repeating a join, which is idempotent, and records each success.
    Updater,
    /// Stays in a group, and prints who joins and leaves it.
    Service,
    /// Makes two [writes](super::late_writes) for each of its keys, and records their results.
    Rewriter,
}

#[derive(Clone, Copy, Debug)]
pub enum Behaviour {
    Works,
    /// The handler of a shard fails immediately.
    Fails,
    /// The handler of a shard never returns.
    Hangs,
    /// A reader needs 200 ms for each list.
    Slow,
    /// The injected bug: a Python program never checks whether it still holds anything.
    Careless,
    /// The injected bug: a Python worker of a pool is ready as soon as it has joined.
    Hasty,
}

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The name of the election, semaphore, pool or group.
    pub name: &'static str,
    pub ttl: Duration,
    pub limit: usize,
    /// The number of steps after which a permit is released.
    pub steps: usize,
    /// The number of shards, of a crowd's members, or of an owner's names.
    pub count: usize,
    pub behaviour: Behaviour,
}

pub const USUAL: Settings =
    Settings { name: "job", ttl: TTL, limit: 2, steps: 50, count: 12, behaviour: Behaviour::Works };
pub const CARELESS: Settings = Settings { behaviour: Behaviour::Careless, ..USUAL };

impl Program {
    pub fn name(self) -> &'static str {
        match self {
            Self::Rust => "rust",
            Self::Python => "python",
            Self::Asyncio => "asyncio",
            Self::Elixir => "elixir",
            Self::Go => "go",
            Self::Cli => "cli",
            Self::Agent => "agent",
        }
    }

    /// Returns the command of a worker that reaches the servers at these ports.
    pub fn command(
        self,
        mode: Mode,
        role: Role,
        worker: &str,
        settings: Settings,
        ports: &[u16],
    ) -> Command {
        let mut command = Command::new(match self {
            Self::Rust => std::env::current_exe().unwrap(),
            Self::Python | Self::Asyncio => "python3".into(),
            Self::Elixir => "elixir".into(),
            Self::Go if role == Role::Crowd => GO_CROWD.clone(),
            Self::Go => GO_PROGRAM.clone(),
            Self::Cli | Self::Agent => "sh".into(),
        });
        match self {
            Self::Rust => command.args(["--ignored", "--nocapture", "--exact", RUST_PROGRAM]),
            Self::Python | Self::Asyncio => {
                command.args(["-B", "program.py"]).env("PYTHONPATH", root().join("clients/python"))
            }
            // Idle schedulers must not spin, because that would delay the other programs.
            Self::Elixir => command
                .args(["--erl", "+sbwt none +sbwtdcpu none +sbwtdio none", "program.exs"])
                .env("ERL_LIBS", ELIXIR_CLIENT.join("lib"))
                .env("ERL_CRASH_DUMP_SECONDS", "0"),
            Self::Go => &mut command,
            Self::Cli => command.args(["program.sh", quorate_path()]),
            Self::Agent => command
                .args(["program.sh", quorate_path()])
                .env("QUORATE_CONSUL", format!("127.0.0.1:{}", free_port())),
        };
        let urls = Vec::from_iter(ports.iter().map(|port| format!("http://127.0.0.1:{port}")));
        command
            .current_dir(root().join("tests/system/server/holders"))
            .env("LC_ALL", "C.UTF-8")
            .env("QUORATE_MODE", mode.to_string())
            .env("QUORATE_ENDPOINTS", urls.join(","))
            // The commands begin at the same server as the libraries.
            .env("QUORATE_ORDERED_ENDPOINTS", "true")
            .env("HOLDERS_PROGRAM", self.name())
            .env("HOLDERS_ROLE", format!("{role:?}"))
            .env("HOLDERS_WORKER", worker)
            .env("HOLDERS_NAME", settings.name)
            .env("HOLDERS_TTL", settings.ttl.as_secs().to_string())
            .env("HOLDERS_LIMIT", settings.limit.to_string())
            .env("HOLDERS_STEPS", settings.steps.to_string())
            .env("HOLDERS_COUNT", settings.count.to_string())
            .env("HOLDERS_BEHAVIOUR", format!("{:?}", settings.behaviour));
        command
    }
}

/// Runs a script that fills the directory `$0`, and returns that directory.
fn prepare(name: &str, script: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::create_dir_all(&dir).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(&dir).current_dir(root()).env("LC_ALL", "C.UTF-8");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{script}: {}", stderr(&output));
    dir
}

fn build_go(name: &str, flags: &str) -> PathBuf {
    let source = "../../tests/system/server/holders/program.go";
    prepare(name, &format!(r#"go build -C clients/go {flags} -o "$0" {source}"#)).join("program")
}

pub fn variable(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// A supervised program with its own simulated network.
pub struct Worker {
    pub program: Program,
    pub settings: Settings,
    pub network: Network,
    pub output: LogPipe,
    pub job: Job,
    pub restarts: usize,
    /// `None` once the program is retired.
    command: Option<Command>,
}

impl Worker {
    pub fn start(
        program: Program,
        settings: Settings,
        network: Network,
        mut command: Command,
    ) -> Self {
        let output = LogPipe::open();
        command.stdin(Stdio::piped()).stdout(output.stdio()).stderr(output.stdio());
        let job = Job::start(&mut command);
        Self { program, settings, network, output, job, restarts: 0, command: Some(command) }
    }

    pub fn send(&self, line: &str) {
        writeln!(self.job.0.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    pub fn restart_if_ended(&mut self) {
        if let Some(command) = &mut self.command
            && self.job.0.try_wait().unwrap().is_some()
        {
            self.job = Job::start(command);
            self.restarts += 1;
        }
    }

    /// Asks the program to stop, as a deploy does, and never restarts it.
    pub fn retire(&mut self) {
        self.command = None;
        self.job.signal(Signal::TERM);
    }
}

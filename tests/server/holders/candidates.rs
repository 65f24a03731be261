//! The programs that compete for the name `job`. While it holds the name, each program appends its
//! fencing token to a shared file.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_client::{Client, Election, Semaphore, Shard, Shards, Token};
use rustix::process::Signal;
use test_kit::root;
use test_support::nodes::quorate_path;
use tokio::signal::unix::{SignalKind, signal};

use super::variable;
use crate::bad_day::{Job, LogPipe, Network};
use crate::client::elixir;

pub const TTL: Duration = Duration::from_secs(4);
/// The test that acts as the Rust candidate when the candidate environment variables are set.
const RUST_CANDIDATE: &str = "holders::no_old_token_follows_a_newer_one";
/// The worker under `lock` runs as an orphan in its own session, and ignores SIGTERM.
const WORKER: &str = r#"trap '' TERM
    (setsid sh -c 'while echo $QUORATE_FENCING_TOKEN Lock >> "$HOLDERS_FILE"; do
        sleep 0.02; done' &)
    sleep 100000"#;
const PERMIT_WORKER: &str = r#"for step in $(seq 50); do
    echo permit $QUORATE_FENCING_TOKEN $HOLDERS_WORKER >> "$HOLDERS_FILE"; sleep 0.02; done"#;

/// Environment variables for a program. `HOLDERS_LIMIT` and `HOLDERS_SHARDS` change a recipe's
/// number, and `HOLDERS_HANDLER` is `fails` or `hangs`.
pub type Settings<'a> = &'a [(&'a str, &'a str)];
/// The injected bug: a Python program never checks whether it still holds anything.
pub const CARELESS: Settings = &[("HOLDERS_BUG", "1")];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipe {
    Semaphore,
    Shards,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Lock,
    Rust,
    Python,
    Elixir,
}

/// A supervised program with its own simulated network.
pub struct Candidate {
    pub program: Program,
    pub network: Network,
    pub output: LogPipe,
    pub job: Job,
    pub restarts: usize,
    /// `None` once the program is retired.
    command: Option<Command>,
}

impl Candidate {
    /// Starts an election candidate or, if `worker` is set, that worker of a recipe.
    pub fn start(
        program: Program,
        worker: Option<(Recipe, usize)>,
        servers: &[u16],
        file: &Path,
        settings: Settings,
    ) -> Self {
        let network = Network::to(servers);
        let output = LogPipe::open();
        let urls =
            network.ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>();
        let mut command = command(program, worker.is_some(), file.parent().unwrap());
        if let Some((recipe, number)) = worker {
            command
                .env("HOLDERS_RECIPE", format!("{recipe:?}").to_lowercase())
                .env("HOLDERS_WORKER", number.to_string());
        }
        // The commands begin at the same server as the libraries.
        command.env("QUORATE_ORDERED_ENDPOINTS", "true");
        command.env("QUORATE_ENDPOINTS", urls.join(",")).env_remove("QUORATE_MODE");
        command.env("HOLDERS_FILE", file).env("HOLDERS_TTL", TTL.as_secs().to_string());
        command
            .env("HOLDERS_LIMIT", "2")
            .env("HOLDERS_SHARDS", "12")
            .env("HOLDERS_HANDLER", "works");
        command.envs(settings.iter().copied());
        command.stdin(Stdio::null()).stdout(output.stdio()).stderr(output.stdio());
        Self {
            program,
            network,
            output,
            job: Job::start(&mut command),
            restarts: 0,
            command: Some(command),
        }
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

fn command(program: Program, runs_recipe: bool, dir: &Path) -> Command {
    let with = |program: &Path, args: &[&str]| {
        let mut command = Command::new(program);
        command.args(args).current_dir(root().join("tests/server/holders"));
        command
    };
    let script = if runs_recipe { "recipes" } else { "candidate" };
    match program {
        Program::Lock if runs_recipe => {
            let script = r#"exec "$0" lock slots -n $HOLDERS_LIMIT --ttl ${HOLDERS_TTL}s -- "$@""#;
            with(Path::new("sh"), &["-c", script, quorate_path(), "sh", "-c", PERMIT_WORKER])
        }
        Program::Lock => with(
            Path::new(quorate_path()),
            &["lock", "job", "--ttl", &format!("{TTL:?}"), "--", "sh", "-c", WORKER],
        ),
        Program::Rust => {
            with(&std::env::current_exe().unwrap(), &["--ignored", "--exact", RUST_CANDIDATE])
        }
        Program::Python => {
            let mut command = with(Path::new("python3"), &["-B", &format!("{script}.py")]);
            command.env("PYTHONPATH", root().join("clients/python"));
            command
        }
        Program::Elixir => {
            let mut command = elixir::script(&format!("{script}.exs"), dir);
            command.current_dir(root().join("tests/server/holders"));
            command
        }
    }
}

/// Runs the Rust candidate if this process was started as one.
pub fn run_rust_candidate_if_asked() {
    let Some(file) = std::env::var_os("HOLDERS_FILE") else { return };
    let mut file = File::options().append(true).open(file).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap();
        let client = Client::builder().endpoints(endpoints.split(',')).build().unwrap();
        match std::env::var("HOLDERS_RECIPE").as_deref() {
            Ok("semaphore") => return hold_permits(&client).await,
            Ok(_) => return own_shards(&client).await,
            Err(_) => {}
        }
        let election = Election::new(&client, "job", "rust").unwrap().ttl(TTL);
        loop {
            let held = election.campaign().await.unwrap();
            while held.is_held() {
                file.write_all(format!("{} Rust\n", held.token()).as_bytes()).unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    })
}

fn record_work(resource: &str, token: Token) {
    let line = format!("{resource} {token} {}\n", std::env::var("HOLDERS_WORKER").unwrap());
    let mut file =
        File::options().append(true).open(std::env::var("HOLDERS_FILE").unwrap()).unwrap();
    file.write_all(line.as_bytes()).unwrap();
}

async fn hold_permits(client: &Client) {
    let limit = variable("HOLDERS_LIMIT").unwrap() as usize;
    let semaphore = Semaphore::new(client, "slots", "rust", limit).unwrap().ttl(TTL);
    loop {
        let permit = semaphore.acquire().await.unwrap();
        for _ in (0..50).take_while(|_| permit.is_held()) {
            record_work("permit", permit.token());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn own_shards(client: &Client) {
    let handler = async |shard: Shard| {
        let behaviour = std::env::var("HOLDERS_HANDLER").unwrap();
        assert_ne!(behaviour, "fails");
        while behaviour == "hangs" || shard.is_active() {
            record_work(&shard.index().to_string(), shard.token());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let count = variable("HOLDERS_SHARDS").unwrap() as usize;
    let mut terminations = signal(SignalKind::terminate()).unwrap();
    let pool = Shards::new(client, "pool", "rust", count).unwrap().ttl(TTL);
    pool.run(handler, terminations.recv()).await.unwrap();
    std::process::exit(0);
}

//! The programs that want the name `job`. Each appends its token to one file while it has the name.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_client::{Client, Election};
use test_support::root;

use crate::bad_day::{Job, LogPipe, Network};
use crate::client::elixir;
use crate::nodes::QUORATE;

pub const TTL: Duration = Duration::from_secs(4);
/// The test that is the Rust candidate if it finds the candidates' variables.
const RUST_CANDIDATE: &str = "holders::no_old_token_follows_a_newer_one";
/// The worker under `lock` has a session of its own and no parent, and ignores SIGTERM.
const WORKER: &str = r#"trap '' TERM
    (setsid sh -c 'while echo $QUORATE_FENCING_TOKEN Lock >> "$HOLDERS_FILE"; do sleep 0.02; done' &)
    sleep 100000"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Lock,
    Rust,
    Python,
    Elixir,
}

/// A program on a machine of its own, under a supervisor.
pub struct Candidate {
    pub program: Program,
    pub network: Network,
    pub output: LogPipe,
    pub job: Job,
    command: Command,
}

impl Candidate {
    pub fn start(program: Program, servers: &[u16], file: &Path, has_flaw: bool) -> Self {
        let (network, output) = (Network::to(servers), LogPipe::open());
        let urls = network.ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>();
        let mut command = command(program, file.parent().unwrap());
        command.env("QUORATE_ENDPOINTS", urls.join(",")).env_remove("QUORATE_MODE");
        command.env("HOLDERS_FILE", file).env("HOLDERS_TTL", TTL.as_secs().to_string());
        command.envs(has_flaw.then_some(("HOLDERS_FLAW", "1")));
        command.stdin(Stdio::null()).stdout(output.stdio()).stderr(output.stdio());
        Self { program, network, output, job: Job::start(&mut command), command }
    }

    pub fn restart_if_ended(&mut self) {
        if self.job.0.try_wait().unwrap().is_some() {
            self.job = Job::start(&mut self.command);
        }
    }
}

fn command(program: Program, dir: &Path) -> Command {
    let with = |program: &Path, args: &[&str]| {
        let mut command = Command::new(program);
        command.args(args).current_dir(root().join("tests/server/holders"));
        command
    };
    match program {
        Program::Lock => {
            with(Path::new(QUORATE), &["lock", "job", "--ttl", &format!("{TTL:?}"), "--", "sh", "-c", WORKER])
        }
        Program::Rust => with(&std::env::current_exe().unwrap(), &["--ignored", "--exact", RUST_CANDIDATE]),
        Program::Python => {
            let mut command = with(Path::new("python3"), &["-B", "candidate.py"]);
            command.env("PYTHONPATH", root().join("clients/python"));
            command
        }
        Program::Elixir => {
            let mut command = elixir::script("candidate.exs", dir);
            command.current_dir(root().join("tests/server/holders"));
            command
        }
    }
}

/// Becomes the Rust candidate, if this process was started as that.
pub fn run_rust_candidate_if_asked() {
    let Some(file) = std::env::var_os("HOLDERS_FILE") else { return };
    let mut file = File::options().append(true).open(file).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap();
        let client = Client::builder().endpoints(endpoints.split(',')).build().unwrap();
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

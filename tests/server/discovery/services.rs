//! Real services. Each stays in the group `web`, watches it, and records joins and leaves.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use test_kit::root;
use test_support::nodes::quorate_path;

use crate::bad_day::Job;
use crate::client::elixir;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// `quorate watch` under `quorate run`.
    Run,
    Python,
    /// A process that also registers a name equal to its member id.
    Elixir,
}

pub struct Service {
    pub program: Program,
    pub member: String,
    job: Job,
    output: PathBuf,
    errors: PathBuf,
}

impl Service {
    /// Starts a service that reaches the servers at these ports.
    pub fn start(
        program: Program,
        member: String,
        ports: &[u16],
        ttl: Duration,
        dir: &Path,
    ) -> Self {
        let mut command = match program {
            Program::Run => {
                let mut command = Command::new(quorate_path());
                command.args([
                    "run",
                    "--group",
                    "web",
                    "--member",
                    &member,
                    "--ttl",
                    &format!("{ttl:?}"),
                    "--",
                ]);
                command.args([quorate_path(), "watch", "--group", "web", "--initial"]);
                command
            }
            Program::Python => {
                let mut command = Command::new("python3");
                command.args(["-B", "service.py"]).env("PYTHONPATH", root().join("clients/python"));
                command
            }
            Program::Elixir => elixir::script("service.exs", dir),
        };
        let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>();
        // The commands begin at the same server as the libraries.
        command.env("QUORATE_ORDERED_ENDPOINTS", "true");
        command.env("QUORATE_ENDPOINTS", urls.join(",")).env("QUORATE_MODE", "ap");
        command.env("SERVICE_MEMBER", &member).env("SERVICE_TTL", ttl.as_secs().to_string());
        let [output, errors] = ["out", "err"].map(|kind| dir.join(format!("{member}.{kind}")));
        command
            .stdin(Stdio::null())
            .stdout(File::create(&output).unwrap())
            .stderr(File::create(&errors).unwrap());
        let job = Job::start(command.current_dir(root().join("tests/server/discovery")));
        Self { program, member, job, output, errors }
    }

    /// Returns the watcher's reports in order, as pairs of "is present" and the member.
    fn reports(&self) -> Vec<(bool, String)> {
        let output = fs::read_to_string(&self.output).unwrap();
        let report = |line: &str| {
            let mut words = line.split_whitespace();
            let kind = words.find(|word| ["exists", "joined", "left"].contains(word))?;
            Some((kind != "left", words.find(|word| word.contains(':'))?.to_owned()))
        };
        output
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .filter_map(report)
            .collect()
    }

    /// Returns the members as the watcher knows them.
    pub fn view(&self) -> BTreeSet<String> {
        let mut view = BTreeSet::new();
        for (is_there, member) in self.reports() {
            _ = if is_there { view.insert(member) } else { view.remove(&member) };
        }
        view
    }

    pub fn assert_runs(&mut self) {
        let ended = self.job.0.try_wait().unwrap();
        assert!(
            ended.is_none(),
            "{} has ended: {}",
            self.describe(),
            fs::read_to_string(&self.errors).unwrap()
        );
    }

    /// Asserts that the watcher has reported each member once, and never as gone.
    pub fn assert_saw_nobody_leave(&self) {
        let reports = self.reports();
        assert_eq!(
            reports.len(),
            self.view().len(),
            "{} has reported {reports:?}",
            self.describe()
        );
    }

    fn describe(&self) -> String {
        format!("{} ({:?})", self.member, self.program)
    }
}

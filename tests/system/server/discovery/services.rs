//! Real services. Each stays in the group `web`, watches it, and records joins and leaves.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use quorate_client::Mode;

use crate::bad_day::Job;
use crate::holders::programs::{Program, Role, Settings, USUAL};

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
        let settings = Settings { name: "web", ttl, ..USUAL };
        let mut command = program.command(Mode::Ap, Role::Service, &member, settings, ports);
        let [output, errors] = ["out", "err"].map(|kind| dir.join(format!("{member}.{kind}")));
        command
            .stdin(Stdio::null())
            .stdout(File::create(&output).unwrap())
            .stderr(File::create(&errors).unwrap());
        let job = Job::start(&mut command);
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

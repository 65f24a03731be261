//! Runs and checks one scenario, and shrinks and reports it if it fails.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_api::Mode;
use quorate_referee::{
    CheckedRuns, Comparison, Entrant, RunSet, Settings, Verdict, check_runs, compare, write_report,
};
use tokio::sync::watch;

use crate::clients::api::ApiWorkload;
use crate::clients::applications::RunningApplications;
use crate::clients::greedy::GreedyClient;
use crate::clients::revocations::Revocations;
use crate::full_registry;
use crate::machines::{Ending, Process, simulate};
use crate::rules::Coverage;
use crate::scenario::Scenario;
use crate::system::SimulatedSystem;

/// The number of trailing trace lines that a report prints.
const LINES_SHOWN: usize = 30;
/// Maximum number of runs used to shrink a scenario.
const SHRINK_RUNS_MAX: usize = 40;

/// A finished run.
pub struct Run {
    /// The first thing that went wrong.
    pub failure: Option<String>,
    /// The referee's verdicts, or `None` if the run was aborted.
    pub checked: Option<CheckedRuns>,
    pub coverage: Coverage,
    /// The routes and options of the API that the run has sent.
    pub sent: BTreeSet<String>,
    pub simulated: Duration,
    pub trace: Vec<String>,
    pub digest: u64,
    /// The history, as `quorate check` reads it.
    files: tempfile::TempDir,
}

impl Run {
    pub fn of(scenario: &Scenario) -> Self {
        Self::simulate(scenario, async |system, test, out, sent| {
            run_all_phases(scenario, system, test, out, sent).await
        })
    }

    /// Runs only the referee's phase.
    pub fn under_referee_alone(scenario: &Scenario) -> Self {
        Self::simulate(scenario, async |system, _, out, _| {
            Ok((run_referee(scenario, system, out).await?, Coverage::default()))
        })
    }

    fn simulate(
        scenario: &Scenario,
        phases: impl AsyncFnOnce(
            SimulatedSystem,
            &Process,
            &Path,
            &mut BTreeSet<String>,
        ) -> anyhow::Result<(RunSet, Coverage)>,
    ) -> Self {
        let files = tempfile::tempdir().unwrap();
        let mut sent = BTreeSet::new();
        let Ending { result, simulated, trace, digest } =
            simulate(scenario.seed, async |simulation, test| {
                let system = SimulatedSystem::new(&simulation, &test, scenario).await?;
                phases(system, &test, files.path(), &mut sent).await
            });
        let (failure, checked, coverage) =
            match result.and_then(|result| result.map_err(|error| format!("{error:#}"))) {
                Ok((set, coverage)) => {
                    let checked = check_runs(set);
                    (violation(&checked), Some(checked), coverage)
                }
                Err(error) => (Some(error), None, Coverage::default()),
            };
        Self { failure, checked, coverage, sent, simulated, trace, digest, files }
    }

    /// Returns the first check that the referee could not decide, for example for lack of cases.
    pub fn doubt(&self) -> Option<String> {
        let findings = self
            .checked
            .as_ref()?
            .findings
            .first()
            .filter(|findings| findings.verdict == Verdict::Unknown)?;
        let open =
            findings.guarantees.iter().find(|it| it.guaranteed && it.verdict == Verdict::Unknown);
        Some(open.map_or_else(
            || findings.doubts.join("; "),
            |open| format!("{}: {}", open.id, open.detail),
        ))
    }

    /// Writes the trace, the history and the referee's page. Returns their directory.
    pub fn save(&self, name: &str) -> PathBuf {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("simulation").join(name);
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("trace.txt"), self.trace.join("\n") + "\n").unwrap();
        if let Some(checked) = &self.checked {
            let history = Path::new(&checked.findings[0].system).join("history.ndjson");
            fs::create_dir(directory.join(history.parent().unwrap())).unwrap();
            fs::copy(self.files.path().join(&history), directory.join(history)).unwrap();
            write_report(checked, &directory).unwrap();
        }
        directory
    }
}

/// Returns the command that runs one seed. The profile matters: only one has openraft's assertions.
pub fn command(seed: u64) -> String {
    let program = std::env::current_exe().unwrap();
    let alias = if program.parent().unwrap().ends_with("simulation/deps") {
        "simulate"
    } else {
        "test-system --test simulation"
    };
    format!("QUORATE_FIRST_SEED={seed} QUORATE_SEEDS=1 cargo {alias} seeds_keep")
}

async fn run_all_phases(
    scenario: &Scenario,
    system: SimulatedSystem,
    test: &Process,
    out: &Path,
    sent: &mut BTreeSet<String>,
) -> anyhow::Result<(RunSet, Coverage)> {
    let cluster = system.cluster.clone();
    let servers = Vec::from_iter(cluster.nodes.keys().copied());
    let mut applications = RunningApplications::start(&cluster, &servers, scenario.applications);

    // The referee would report the entries of this workload as anomalies in its own mode.
    let other_mode = if scenario.mode == Mode::Cp { Mode::Ap } else { Mode::Cp };
    let heals = scenario.plan.faults.iter().all(|fault| fault.until_ms.is_some());
    let has_workload = heals && scenario.has_api_workload;
    let start_workload = |mode| has_workload.then(|| ApiWorkload::start(&cluster, test, mode));
    let mut workloads = Vec::from_iter(start_workload(other_mode));
    let set = run_referee(scenario, system, out).await?;

    if let Some(outages) = &scenario.outages {
        workloads.extend(start_workload(scenario.mode));
        let _greedy = GreedyClient::start(&cluster, test, &servers, &scenario.settings);
        let has_credentials = scenario.settings.has_credentials;
        let _revocations = has_credentials.then(|| Revocations::start(&cluster));
        outages.check(&cluster, scenario.settings.memory, has_credentials).await?;
    }

    // In `ap`, each side of a permanent partition has its own holders.
    if heals || scenario.applications.mode == Mode::Cp {
        applications.check_recovery().await?;
    }
    let accepted = try_join_all(workloads.into_iter().map(ApiWorkload::finish)).await?;
    sent.extend(accepted.into_iter().flatten());
    drop(applications);

    if let Some(table_bytes) = scenario.last_table_bytes {
        full_registry::check(&cluster, table_bytes).await?;
    }
    cluster.calm_down().await?;

    // Measure coverage before the failover, which always causes an election.
    let coverage = cluster.coverage();
    if let Some(failover) = &scenario.failover {
        failover.check(&cluster).await?;
    }
    Ok((set, coverage))
}

async fn run_referee(
    scenario: &Scenario,
    system: SimulatedSystem,
    out: &Path,
) -> anyhow::Result<RunSet> {
    let cluster = system.cluster.clone();
    let comparison = Comparison {
        entrants: vec![Entrant { system: Box::new(system), decides: true }],
        skipped: Vec::new(),
        plan: scenario.plan.clone(),
        nodes: scenario.plan.nodes,
        settings: Settings {
            rate: scenario.rate,
            view_period: Duration::from_millis(500),
            ..Settings::default()
        },
        out: out.to_owned(),
        command: command(scenario.seed),
        started_at: "2030-01-01T00:00:00Z".to_owned(),
        facts: Vec::new(),
    };

    cluster.simulation.note("THE REFEREE'S PHASE BEGINS");
    let _resets = scenario.settings.start_resets(&cluster);
    let (_stop, stopped) = watch::channel(false);
    let set = compare(comparison, stopped, &|_, _| {}).await?;
    if let Some(reason) = set.unfinished_reason() {
        anyhow::bail!("the run could not be finished: {reason}");
    }
    Ok(set)
}

fn violation(checked: &CheckedRuns) -> Option<String> {
    let broken = checked.findings[0]
        .guarantees
        .iter()
        .find(|it| it.guaranteed && it.verdict == Verdict::Violated)?;
    Some(format!(
        "{}: {}",
        broken.id,
        broken.violations.first().map_or(&broken.detail, |first| &first.text)
    ))
}

/// Shrinks a failed scenario, and returns a report that explains how to reproduce it.
pub fn report(scenario: &Scenario, run: &Run) -> String {
    let kind = |run: &Run| {
        run.failure
            .as_ref()
            .map(|reason| reason.split(':').next().unwrap().replace(char::is_numeric, ""))
    };
    println!("seed {} is being shrunk, which takes minutes:\n{scenario}", scenario.seed);
    let mut smallest = scenario.clone();
    let mut smallest_run = None;
    let mut untried = smallest.simpler();
    for _ in 0..SHRINK_RUNS_MAX {
        let Some(simpler) = untried.pop() else { break };
        let again = Run::of(&simpler);
        if kind(&again) == kind(run) {
            untried = simpler.simpler();
            smallest = simpler;
            smallest_run = Some(again);
        }
    }
    let shown = smallest_run.as_ref().unwrap_or(run);
    format!(
        "seed {}: {}\n\nTo repeat it: {}\n\nIt still fails with only this, saved in {}:\n\
         {smallest}\n{}\n\n{}",
        scenario.seed,
        run.failure.as_deref().unwrap_or_default(),
        command(scenario.seed),
        shown.save(&format!("{}-shrunk", scenario.seed)).display(),
        shown.failure.as_deref().unwrap_or_default(),
        shown.trace[shown.trace.len().saturating_sub(LINES_SHOWN)..].join("\n"),
    )
}

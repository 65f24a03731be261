//! Runs of random scenarios.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use quorate_referee::FaultKind;

use crate::clients::api::unsent_features;
use crate::machines::Ending;
use crate::run::{Run, report};
use crate::scenario::Scenario;

/// The number of seeds that `cargo test-system` runs.
const DEFAULT_SEEDS: u64 = 6;
/// This many seeds have to send every route and option of the API.
const WHOLE_API_SEEDS: u64 = 20;
/// A seed that takes longer than this in real time is reported, because it slows down long runs.
const SLOW_SEED: Duration = Duration::from_secs(10);

pub fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is {text:?}: give a whole number, in digits only")),
    )
}

/// Returns the seeds that the environment selects, or by default this many.
pub fn seeds_or(count: u64) -> Range<u64> {
    let first = setting("QUORATE_FIRST_SEED").unwrap_or(1);
    first..first.saturating_add(setting("QUORATE_SEEDS").unwrap_or(count))
}

/// Runs seeds until `QUORATE_SECONDS` have passed, and saves the trace of each one that fails.
pub fn run_seeds(family: &str, seeds: Range<u64>, run: impl Fn(u64) -> Ending<()>) {
    let began = Instant::now();
    let limit = setting("QUORATE_SECONDS").map_or(Duration::MAX, Duration::from_secs);
    let mut runs = 0;
    let mut failed = Vec::new();
    for seed in seeds.take_while(|_| began.elapsed() < limit) {
        runs += 1;
        let Ending { result: Err(error), trace, .. } = run(seed) else { continue };
        let path = format!("{}/{family}-{seed}.txt", env!("CARGO_TARGET_TMPDIR"));
        std::fs::write(&path, trace.join("\n")).unwrap();
        println!("{family}: seed {seed} FAILS: {error} (the trace is in {path})");
        failed.push(seed);
    }
    println!("{family}: {runs} seeds have run");
    assert!(
        runs > 0 && failed.is_empty(),
        "repeat one with QUORATE_SEEDS=1 and QUORATE_FIRST_SEED: {failed:?}"
    );
}

/// Totals of many runs.
#[derive(Debug, Default)]
struct Totals {
    runs: u64,
    simulated: Duration,
    /// The number of runs in which the referee had enough cases to decide every guarantee.
    decided: u64,
    with_election: u64,
    with_snapshot_transfer: u64,
    with_new_member: u64,
    with_outages: u64,
}

/// Without `QUORATE_SEEDS`, the first seed runs twice to check determinism. `QUORATE_SECONDS`
/// limits the duration. `QUORATE_BUG` disables shrinking.
#[test]
fn seeds_keep_every_guarantee() {
    let began = Instant::now();
    let limit = setting("QUORATE_SECONDS").map_or(Duration::MAX, Duration::from_secs);
    let mut totals = Totals::default();
    let mut failed = Vec::new();
    let mut sent = BTreeSet::new();
    let seeds = seeds_or(DEFAULT_SEEDS);
    for seed in seeds.clone().take_while(|_| began.elapsed() < limit) {
        let scenario = Scenario::draw(seed);
        // Such a seed takes too long for `cargo test-system`.
        let has_bulk_writer =
            scenario.outages.as_ref().is_some_and(|outages| outages.has_bulk_writer);
        if has_bulk_writer && setting("QUORATE_SEEDS").is_none() {
            continue;
        }
        let run_began = Instant::now();
        let run = Run::of(&scenario);
        if run_began.elapsed() > SLOW_SEED {
            println!(
                "seed {seed} took {:.0?} for {:.0?} of simulated time",
                run_began.elapsed(),
                run.simulated
            );
        }
        sent.extend(run.sent.iter().cloned());
        totals.runs += 1;
        totals.simulated += run.simulated;
        totals.decided += u64::from(run.checked.is_some() && run.doubt().is_none());
        totals.with_outages += u64::from(scenario.outages.is_some());
        totals.with_election += u64::from(run.coverage.elections > 0);
        totals.with_snapshot_transfer += u64::from(run.coverage.snapshots_sent > 0);
        totals.with_new_member += u64::from(run.coverage.members > scenario.plan.nodes as u64);
        if seeds.end - seeds.start < 100
            && let Some(doubt) = run.doubt()
        {
            println!("seed {seed} leaves open: {doubt}");
        }
        if let Some(reason) = &run.failure {
            println!(
                "seed {seed} FAILS: {reason} (saved in {})",
                run.save(&seed.to_string()).display()
            );
            failed.push((scenario, run));
        } else if setting("QUORATE_SEEDS").is_none() && totals.runs == 1 {
            assert_repeats(&scenario, &run);
        }
    }
    assert!(
        totals.runs > 0,
        "no seed has run: check QUORATE_SEEDS, QUORATE_SECONDS and QUORATE_FIRST_SEED"
    );
    let speed = totals.simulated.as_secs_f64() / began.elapsed().as_secs_f64();
    println!("{totals:?}, {speed:.1} simulated seconds per second");
    let unsent = unsent_features(&sent);
    println!("routes and options that no seed has sent: {unsent:?}");
    if let Some((scenario, run)) = failed.first() {
        let seeds = failed.iter().map(|(scenario, _)| scenario.seed).collect::<Vec<_>>();
        let bugs = &scenario.settings.bugs;
        assert!(
            bugs.is_empty(),
            "{} of {} seeds fail with {bugs:?}: {seeds:?}",
            seeds.len(),
            totals.runs
        );
        panic!("these seeds fail: {seeds:?}\n\n{}", report(scenario, run));
    }
    assert!(unsent.is_empty() || totals.runs < WHOLE_API_SEEDS, "the workload omits {unsent:?}");
}

#[test]
fn a_node_with_an_old_disk_is_replaced_before_only_a_core_is_left() {
    let scenario = Scenario::draw(2002);
    let has =
        |kind: FaultKind| scenario.plan.faults.iter().any(|fault| fault.kind == kind.as_str());
    assert!(has(FaultKind::Corrupt) && has(FaultKind::CoreOnly), "choose another seed: {scenario}");
    assert_eq!(Run::of(&scenario).failure, None);
}

/// Runs a scenario again, and asserts that it sends and writes the same bytes at the same times.
fn assert_repeats(scenario: &Scenario, first: &Run) {
    let second = Run::of(scenario);
    let divergence = first.trace.iter().zip(&second.trace).find(|(one, other)| one != other);
    assert!(
        first.digest == second.digest && divergence.is_none(),
        "seed {} gave two different runs: some input bypasses the simulated `Env`. The runs \
         diverge before {divergence:#?}",
        scenario.seed
    );
}

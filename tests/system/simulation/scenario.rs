//! The faults and clients that are derived from a seed before its run begins.
//!
//! Each seed enables only a few kinds of fault (swarm testing, Groce et al. 2012). If all kinds
//! were enabled, some faults would keep the cluster from reaching the states in which others expose
//! bugs.

use std::fmt;

use quorate_api::Mode;
use quorate_referee::{FaultKind, FaultKinds, FaultPlan, NodeEffect};
use quorate_server::ConflictPolicy;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::clients::applications::ApplicationSettings;
use crate::failover::Failover;
use crate::machines::Random;
use crate::outages::Outages;
use crate::settings::Settings;
use crate::system::HANDSHAKE_TIME;

/// The settings of one run.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub seed: u64,
    /// The mode that the referee tests.
    pub mode: Mode,
    pub plan: FaultPlan,
    /// The referee's operations per second.
    pub rate: u32,
    pub settings: Settings,
    /// False if an injected bug has to reach a check that comes after the rules.
    pub checks_rules: bool,
    pub applications: ApplicationSettings,
    /// True if a client uses the whole API, provided that no fault is permanent.
    pub has_api_workload: bool,
    /// The overlapping faults that follow the referee's phase.
    pub outages: Option<Outages>,
    /// The memory limit of each table at the end of the run, when a client fills it.
    pub last_table_bytes: Option<usize>,
    /// The failure of the leader at the very end.
    pub failover: Option<Failover>,
}

impl Scenario {
    pub fn draw(seed: u64) -> Self {
        let random = &mut Random::seed_from_u64(seed);
        let nodes = pick(random, &[3, 3, 3, 4, 5, 5]);
        let mut kinds = FaultKind::ALL
            .into_iter()
            .filter(|kind| kind.spec().least_nodes <= nodes)
            .collect::<Vec<_>>();
        kinds.shuffle(random);
        kinds.truncate(random.random_range(1..=3));
        let heals = !kinds.iter().any(is_final);
        let mut scenario = Self {
            seed,
            mode: pick(random, &[Mode::Cp, Mode::Cp, Mode::Ap]),
            plan: plan(kinds, nodes, seed, pick(random, &[1, 1, 3, 10])),
            rate: pick(random, &[15, 30, 60]),
            settings: Settings::draw(random),
            checks_rules: true,
            applications: ApplicationSettings::draw(random),
            has_api_workload: true,
            failover: (heals && random.random_ratio(1, 2)).then(|| Failover::draw(random)),
            outages: (heals && random.random_ratio(2, 3)).then(|| Outages::draw(random)),
            last_table_bytes: Some(pick(random, &[512 << 10, 1 << 20])),
        };

        // The referee expects that the older grant wins a conflict.
        if scenario.mode == Mode::Ap {
            scenario.settings.conflicts = ConflictPolicy::Oldest;
        }
        scenario
    }

    /// Returns the scenarios that result from removing one fault or unusual setting.
    pub fn simpler(&self) -> Vec<Self> {
        let mut simpler = Vec::new();
        let mut add = |is_possible: bool, change: &dyn Fn(&mut Self)| {
            if is_possible {
                simpler.push(self.clone());
                change(simpler.last_mut().unwrap());
            }
        };
        for first in self.plan.faults.iter().filter(|fault| fault.id == fault.group) {
            add(true, &|it| it.plan.faults.retain(|fault| fault.group != first.group));
        }
        for outages in self.outages.iter().flat_map(Outages::simpler) {
            add(true, &|it| it.outages = Some(outages.clone()));
        }
        add(self.outages.is_some(), &|it| it.outages = None);
        add(self.failover.is_some(), &|it| it.failover = None);
        add(self.last_table_bytes.is_some(), &|it| it.last_table_bytes = None);
        add(self.has_api_workload, &|it| it.has_api_workload = false);
        add(self.applications.has_faults, &|it| it.applications.has_faults = false);
        for settings in self.settings.simpler() {
            add(true, &|it| it.settings = settings.clone());
        }
        simpler
    }
}

pub fn pick<T: Copy>(random: &mut Random, values: &[T]) -> T {
    *values.choose(random).unwrap()
}

/// Returns whether a fault of this kind may take a node down permanently.
fn is_final(kind: &FaultKind) -> bool {
    kind.outlasts_run()
        || kind.actions().iter().any(|action| action.effect() == NodeEffect::Removes)
}

/// Returns the referee's shortest plan for these faults. With a `speed` above 1, the faults of a
/// longer plan come that much faster, so that each hits a cluster that has not recovered.
pub fn plan(kinds: Vec<FaultKind>, nodes: usize, seed: u64, speed: u64) -> FaultPlan {
    // Two overlapping permanent faults could destroy the majority. A full disk must not overlap
    // either, because the referee counts that node as stopped, although it may still be part of a
    // majority.
    let must_not_overlap = |kind: &FaultKind| is_final(kind) || *kind == FaultKind::DiskFull;
    let speed = if kinds.iter().any(must_not_overlap) { 1 } else { speed };
    let kinds = FaultKinds(kinds);
    let mut plan = (16 * speed..)
        .find_map(|seconds| FaultPlan::new(&kinds, seconds, nodes, seed).ok())
        .unwrap();
    let last_ms = plan.faults.iter().filter_map(|fault| fault.until_ms).max().unwrap_or(0);
    for fault in &mut plan.faults {
        fault.at_ms /= speed;
        fault.until_ms = fault.until_ms.map(|until| until / speed);
    }
    plan.length_ms -= last_ms - last_ms / speed;
    lengthen_corruptions(&mut plan);
    plan
}

/// Extends corruption faults, because a simulated corruption waits for two handshakes that the
/// referee's plan does not allow for. Otherwise the next fault would begin before the node is
/// replaced, and could permanently destroy the majority.
fn lengthen_corruptions(plan: &mut FaultPlan) {
    let extra_ms = 2 * HANDSHAKE_TIME.as_millis() as u64;
    let corruptions = plan.faults.iter().filter(|fault| fault.kind == "corrupt");
    let begins = corruptions.map(|fault| fault.at_ms).collect::<Vec<_>>();
    let delayed =
        |ms: u64| ms + extra_ms * begins.iter().filter(|begin| **begin < ms).count() as u64;
    for fault in &mut plan.faults {
        fault.at_ms = delayed(fault.at_ms);
        fault.until_ms = fault.until_ms.map(delayed);
    }
    plan.length_ms = delayed(plan.length_ms);
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mode, plan, rate, settings, applications, .. } = self;
        writeln!(f, "{mode} on {} nodes, {rate} operations per second", plan.nodes)?;
        writeln!(f, "  {settings:?}\n  {applications:?}")?;
        self.failover.iter().try_for_each(|failover| writeln!(f, "  at the end: {failover:?}"))?;
        for fault in &plan.faults {
            let until = fault.until_ms.map_or("the end".to_owned(), |until| format!("{until} ms"));
            writeln!(
                f,
                "  {} from {} ms to {until}: {}",
                fault.kind,
                fault.at_ms,
                fault.action.name()
            )?;
        }
        self.outages.iter().try_for_each(|outages| write!(f, "{outages}"))
    }
}

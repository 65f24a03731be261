//! Tests each guarantee on small mutations of real histories.
//!
//! A check that never finds anything would pass every correct system, so each check must be seen to
//! detect a violation. A [`Mutation`] changes a copy of a recorded history, and states the verdict
//! that must follow. For example, `durable` must detect a name that is removed from all servers,
//! and must still hold if the name is removed from only one.
//!
//! A mutation searches the history for a suitable *target*, such as a name that is never deleted.
//! It does not depend on particular events, so the histories can be re-recorded with the command in
//! their first line. Each mutation is tried on three random targets, or on `QUORATE_MUTATIONS`
//! targets. Set `QUORATE_RUN` to the directory of another comparison to use its histories instead.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::LazyLock;

use quorate_api::NodeId;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IteratorRandom;

use super::{ALL, Guarantee, Verdict};
use crate::analysis::faults::Span;
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::Timeline;
use crate::saved::{read_runs, renumber};
use crate::shared::finished::FinishedRun;
use crate::shared::history::{
    EventKind, FailureCause, HistoryEvent, Operation, Process, Side, View,
};
use crate::shared::noticed::{ApplicationEvent, Noticed};

/// A millisecond in nanoseconds, the unit of all times in a history.
pub const MS: u64 = 1_000_000;
pub const SECOND: u64 = 1_000 * MS;

/// Duration of an operation that a mutation adds: a microsecond.
pub const ADDED_OP_NS: u64 = 1_000;

/// Lowest id of a client that a mutation adds, well above the ids of the recorded clients.
const FIRST_ADDED_CLIENT: u64 = 1_000_000;

/// Mutates a history, given its original timeline. Returns the affected key, or `None` if the
/// history has no suitable target.
type Change = fn(&Timeline, &mut Edit) -> Option<String>;

/// A change to a history, and the verdict that it must cause.
pub struct Mutation {
    expected: Expected,
    /// Systems whose histories are changed, separated by commas.
    systems: &'static str,
    description: &'static str,
    change: Change,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Detected,
    Harmless,
    Unknown,
}

impl Mutation {
    /// The guarantee must find a violation about the key.
    pub const fn detected(
        systems: &'static str,
        description: &'static str,
        change: Change,
    ) -> Self {
        Self { expected: Expected::Detected, systems, description, change }
    }

    /// The guarantee must still hold.
    pub const fn harmless(
        systems: &'static str,
        description: &'static str,
        change: Change,
    ) -> Self {
        Self { expected: Expected::Harmless, systems, description, change }
    }

    /// The change removes what the guarantee needs, so the verdict must be unknown.
    pub const fn unknown(systems: &'static str, description: &'static str, change: Change) -> Self {
        Self { expected: Expected::Unknown, systems, description, change }
    }

    fn systems(&self) -> impl Iterator<Item = &'static str> {
        self.systems.split(',')
    }

    fn applies_to(&self, system: &str) -> bool {
        self.systems().any(|listed| listed == system)
    }
}

/// Checks that the guarantee holds on the real histories, and gives the expected verdict for each
/// mutation.
pub fn check(guarantee: &Guarantee, table: &[Mutation]) {
    // Without both kinds, a check that never complains, or one that complains too easily, passes.
    for expected in [Expected::Detected, Expected::Harmless] {
        let has = table.iter().any(|mutation| mutation.expected == expected);
        assert!(has, "the table of {} has no mutation of the kind {expected:?}", guarantee.id);
    }

    let systems: BTreeSet<&str> = table.iter().flat_map(Mutation::systems).collect();
    let mut wrong = Vec::new();
    for system in systems {
        // A verdict can be attributed to a mutation only if the guarantee held before. If the run
        // lacks the guarantee's workload, there is no case until a mutation adds one.
        let real = timeline_of(system);
        let before = guarantee.judge(real);
        let lacks_workload = before.cases == 0 && !(guarantee.applies)(real.run);
        assert_eq!(
            before.verdict,
            if lacks_workload { Verdict::Unknown } else { Verdict::Holds },
            "{system}, unchanged: {} {:#?}",
            before.detail,
            before.evidence()
        );

        for mutation in table.iter().filter(|mutation| mutation.applies_to(system)) {
            for seed in 0..target_count() {
                if let Err(error) = try_mutation(guarantee, mutation, real, seed) {
                    wrong.push(format!("{system}: {}: {error}", mutation.description));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Applies a mutation to the target that the seed selects. An error describes the wrong verdict.
fn try_mutation(
    guarantee: &Guarantee,
    mutation: &Mutation,
    real: &Timeline,
    seed: u64,
) -> Result<(), String> {
    let (key, run) = mutate(real, mutation.change, seed)?;
    let checked = guarantee.judge(&Timeline::of(&run));

    let is_right = match mutation.expected {
        Expected::Detected => checked.violations.iter().any(|violation| violation.key == key),
        Expected::Harmless => checked.verdict == Verdict::Holds,
        Expected::Unknown => checked.verdict == Verdict::Unknown,
    };
    if is_right {
        return Ok(());
    }
    Err(format!(
        "expected {:?} on {key:?}, found {}: {:?}",
        mutation.expected,
        checked.detail,
        checked.evidence()
    ))
}

/// Returns the description of the first violation that a mutation causes in a system's history.
pub fn violation_text(guarantee: &Guarantee, system: &str, change: Change) -> String {
    let (key, run) = mutate(timeline_of(system), change, 0).unwrap();
    let violations = guarantee.judge(&Timeline::of(&run)).violations;
    violations.into_iter().find(|violation| violation.key == key).unwrap().text
}

/// Applies a change to a copy of the history. Returns the affected key and the mutated run.
fn mutate(real: &Timeline, change: Change, seed: u64) -> Result<(String, FinishedRun), String> {
    let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut edit = Edit { events: real.run.events.clone(), removed: BTreeSet::new(), rng };
    let key = change(real, &mut edit).ok_or("the history has no place for it")?;
    let run = with_events(real.run, edit.finish());

    // A harmless mutation that changes nothing would pass without testing anything.
    if run.events == real.run.events {
        return Err("it changes nothing".to_owned());
    }
    Ok((key, run))
}

/// Returns the number of targets on which each mutation is tried.
fn target_count() -> u64 {
    match std::env::var("QUORATE_MUTATIONS") {
        Ok(count) => count.parse().unwrap(),
        Err(_) => 3,
    }
}

/// The recorded runs, which all tests share: those of the registries, and one of `lin-kv`.
static RUNS: LazyLock<Vec<FinishedRun>> = LazyLock::new(|| {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests");
    let registries = match std::env::var_os("QUORATE_RUN") {
        Some(dir) => PathBuf::from(dir),
        None => tests.join("data/runs"),
    };

    let mut runs = read_runs(&registries).unwrap().runs;
    runs.extend(read_runs(&tests.join("data/lin_kv_run")).unwrap().runs);
    runs
});

static TIMELINES: LazyLock<Vec<Timeline>> =
    LazyLock::new(|| RUNS.iter().map(Timeline::of).collect());

fn timeline_of(system: &str) -> &'static Timeline<'static> {
    TIMELINES.iter().find(|real| real.run.header.system == system).unwrap()
}

/// Returns a copy of the run with another history, and without its facts.
fn with_events(run: &FinishedRun, events: Vec<HistoryEvent>) -> FinishedRun {
    let header = run.header.clone();
    let required = run.required.clone();
    FinishedRun { header, events, required, facts: Vec::new(), ..*run }
}

/// A copy of a history that is being mutated. Events keep their positions during the edit, so that
/// the original timeline's indexes stay valid. They are sorted by time afterwards.
pub struct Edit {
    pub events: Vec<HistoryEvent>,
    /// Indexes of the events that `finish` will drop.
    removed: BTreeSet<u64>,
    rng: Xoshiro256PlusPlus,
}

impl Edit {
    /// Replaces the events of all applications. Returns the home of the new ones.
    pub fn replace_applications(
        &mut self,
        events: impl Iterator<Item = ApplicationEvent>,
    ) -> NodeId {
        let home = 99;
        self.remove(|event| event.process == Process::Application);
        for (position, event) in (1..).zip(events) {
            let noticed = Operation::Noticed(Noticed { home, event });
            self.add(position * MS, Process::Application, None, noticed);
        }
        home
    }

    /// Chooses one of the candidates at random.
    pub fn pick<T>(&mut self, candidates: impl IntoIterator<Item = T>) -> Option<T> {
        candidates.into_iter().choose(&mut self.rng)
    }

    /// Returns the event that completes an operation.
    pub fn response_mut(&mut self, op: &ClientOp) -> &mut HistoryEvent {
        self.events[op.index as usize..]
            .iter_mut()
            .find(|event| event.end_of == Some(op.index))
            .unwrap()
    }

    /// Replaces an operation's result with a rejection (`Fail`) or an unknown outcome (`Info`).
    pub fn remove_response(&mut self, op: &ClientOp, kind: EventKind) {
        let request = self.events[op.index as usize].operation.clone();
        let response = self.response_mut(op);
        response.kind = kind;
        response.operation = request;
        response.cause = Some(FailureCause::NoResponse);
    }

    /// Removes the events that match, with their invocations and completions.
    pub fn remove(&mut self, unwanted: impl Fn(&HistoryEvent) -> bool) {
        for event in &self.events {
            let completes_removed =
                event.end_of.is_some_and(|invocation| self.removed.contains(&invocation));
            if unwanted(event) || completes_removed {
                self.removed.insert(event.index);
                self.removed.extend(event.end_of);
            }
        }
    }

    /// Adds an event that is neither an invocation nor a response.
    pub fn add(
        &mut self,
        time: u64,
        process: Process,
        node: Option<NodeId>,
        operation: Operation,
    ) -> &mut HistoryEvent {
        let index = self.events.len() as u64;
        self.events.push(HistoryEvent {
            index,
            time,
            kind: EventKind::Ok,
            process,
            operation,
            node,
            side: None,
            cause: None,
            error: None,
            end_of: None,
        });
        self.events.last_mut().unwrap()
    }

    /// Adds a successful operation of a new client. `operation` includes its result.
    pub fn call(&mut self, time: u64, node: NodeId, operation: Operation) {
        let process = Process::Client(FIRST_ADDED_CLIENT + self.events.len() as u64);

        let invocation = self.add(time, process, Some(node), operation.clone());
        invocation.kind = EventKind::Invoke;
        invocation.side = Some(Side::Whole);
        let invocation_index = invocation.index;

        let response = self.add(time + ADDED_OP_NS, process, Some(node), operation);
        response.end_of = Some(invocation_index);
    }

    /// Records that the test machine was frozen during the span.
    pub fn stall(&mut self, span: Span) {
        let stall = Operation::Stall { since: span.from };
        self.add(span.to, Process::Nemesis, None, stall).kind = EventKind::Info;
    }

    /// Returns the views (snapshots of a node's state) that were received within the span.
    pub fn views(&mut self, span: Span) -> impl Iterator<Item = &mut View> {
        self.events.iter_mut().filter_map(move |event| {
            let is_received = event.kind == EventKind::Ok && span.touches(Span::at(event.time));
            match &mut event.operation {
                Operation::View(view) if is_received => Some(view),
                _ => None,
            }
        })
    }

    /// Applies the removals, and returns the events as a well-formed history.
    fn finish(mut self) -> Vec<HistoryEvent> {
        self.events.retain(|event| !self.removed.contains(&event.index));
        self.events.sort_by_key(|event| event.time);
        renumber(&mut self.events);
        self.events
    }
}

#[test]
fn no_guarantee_holds_in_an_empty_history() {
    for run in RUNS.iter() {
        let empty = with_events(run, Vec::new());
        for checked in super::check_all(&Timeline::of(&empty)) {
            assert_eq!((checked.verdict, checked.cases), (Verdict::Unknown, 0), "{}", checked.id);
        }
    }
}

#[test]
fn a_correct_system_violates_nothing_wherever_its_history_stops() {
    let mut wrong = Vec::new();
    for run in RUNS.iter() {
        // Just after a write, the servers differ, and the watchers have not heard of it.
        let writes = run
            .events
            .iter()
            .filter(|event| event.kind == EventKind::Ok && event.operation.changes());

        for seed in 0..target_count() {
            // Stop the history at a random write, or a few events after it.
            let write = writes.clone().choose(&mut Xoshiro256PlusPlus::seed_from_u64(seed));
            let events_after = seed as usize % 20;
            let length = write.unwrap().index as usize + 1 + events_after;
            let stopped = with_events(run, run.events.iter().take(length).cloned().collect());

            for checked in super::check_all(&Timeline::of(&stopped)) {
                if checked.guaranteed
                    && let Some(violation) = checked.violations.first()
                {
                    let system = &run.header.system;
                    wrong.push(format!("{system}, {length} events: {}: {violation}", checked.id));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_guarantee_has_a_unique_id_and_a_title_that_fits_the_page() {
    assert_eq!(ALL.iter().map(|guarantee| guarantee.id).collect::<BTreeSet<_>>().len(), ALL.len());
    for guarantee in ALL {
        assert!(
            guarantee.title.chars().count() <= 40 && guarantee.rule.ends_with('.'),
            "{}",
            guarantee.id
        );
    }
}

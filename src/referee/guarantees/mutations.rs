//! Tests each guarantee on small mutations of real histories.
//!
//! A mutation searches the history for a suitable target, so the histories can be re-recorded with
//! the command in their first line. Each mutation is tried on three targets, or on
//! `QUORATE_MUTATIONS` targets. Set `QUORATE_RUN` to the directory of another comparison to use its
//! histories instead.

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

pub const MS: u64 = 1_000_000;
pub const SECOND: u64 = 1_000 * MS;

static RUNS: LazyLock<Vec<FinishedRun>> = LazyLock::new(|| {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests");
    let registries =
        std::env::var_os("QUORATE_RUN").map_or_else(|| tests.join("data/runs"), PathBuf::from);
    [registries, tests.join("data/lin_kv_run")]
        .iter()
        .flat_map(|dir| read_runs(dir).unwrap().runs)
        .collect()
});
static TIMELINES: LazyLock<Vec<Timeline>> =
    LazyLock::new(|| RUNS.iter().map(Timeline::of).collect());

/// Mutates a history, given its original timeline. Returns the affected key, or `None` if the
/// history has no suitable target.
type Change = fn(&Timeline, &mut Edit) -> Option<String>;

pub struct Mutation {
    expected: Expected,
    /// Systems whose histories are changed, separated by commas.
    systems: &'static str,
    what: &'static str,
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
    pub const fn detected(systems: &'static str, what: &'static str, change: Change) -> Self {
        Self { expected: Expected::Detected, systems, what, change }
    }

    /// The guarantee must still hold.
    pub const fn harmless(systems: &'static str, what: &'static str, change: Change) -> Self {
        Self { expected: Expected::Harmless, systems, what, change }
    }

    /// The change removes what the guarantee needs, so the verdict must be unknown.
    pub const fn unknown(systems: &'static str, what: &'static str, change: Change) -> Self {
        Self { expected: Expected::Unknown, systems, what, change }
    }
}

/// A copy of a history that is being mutated. Events keep their positions during the edit, so that
/// the original timeline's indexes stay valid. They are sorted by time afterwards.
pub struct Edit {
    pub events: Vec<HistoryEvent>,
    removed: BTreeSet<u64>,
    chance: Xoshiro256PlusPlus,
}

impl Edit {
    /// Chooses one of the candidates at random.
    pub fn pick<T>(&mut self, places: impl IntoIterator<Item = T>) -> Option<T> {
        places.into_iter().choose(&mut self.chance)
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
        let asked = self.events[op.index as usize].operation.clone();
        let response = self.response_mut(op);
        response.kind = kind;
        response.operation = asked;
        response.cause = Some(FailureCause::NoResponse);
    }

    /// Removes the events that match, with their invocations and completions.
    pub fn remove(&mut self, unwanted: impl Fn(&HistoryEvent) -> bool) {
        for event in &self.events {
            if unwanted(event)
                || event.end_of.is_some_and(|invoked| self.removed.contains(&invoked))
            {
                self.removed.extend([event.index].into_iter().chain(event.end_of));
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
        let kind = EventKind::Ok;
        let side = None;
        let error = None;
        let end_of = None;
        self.events.push(HistoryEvent {
            cause: None,
            index,
            time,
            kind,
            process,
            operation,
            node,
            side,
            error,
            end_of,
        });
        self.events.last_mut().unwrap()
    }

    /// Adds a successful operation of a new client, which takes a microsecond. `operation` has its
    /// result.
    pub fn call(&mut self, time: u64, node: NodeId, operation: Operation) {
        let process = Process::Client(1_000_000 + self.events.len() as u64);
        let asked = self.add(time, process, Some(node), operation.clone());
        asked.kind = EventKind::Invoke;
        asked.side = Some(Side::Whole);
        let invoked = asked.index;
        self.add(time + 1_000, process, Some(node), operation).end_of = Some(invoked);
    }

    pub fn stall(&mut self, span: Span) {
        self.add(span.to, Process::Nemesis, None, Operation::Stall { since: span.from }).kind =
            EventKind::Info;
    }

    /// Returns the views that nodes showed within the span.
    pub fn views(&mut self, span: Span) -> impl Iterator<Item = &mut View> {
        let within = move |event: &&mut HistoryEvent| {
            event.kind == EventKind::Ok && span.touches(Span::at(event.time))
        };
        self.events.iter_mut().filter(within).filter_map(|event| match &mut event.operation {
            Operation::View(view) => Some(view),
            _ => None,
        })
    }

    fn finish(mut self) -> Vec<HistoryEvent> {
        self.events.retain(|event| !self.removed.contains(&event.index));
        self.events.sort_by_key(|event| event.time);
        renumber(&mut self.events);
        self.events
    }
}

/// Checks that the guarantee holds on the real histories, and gives the expected verdict for each
/// mutation.
pub fn check(guarantee: &Guarantee, table: &[Mutation]) {
    for expected in [Expected::Detected, Expected::Harmless] {
        let has = table.iter().any(|mutation| mutation.expected == expected);
        assert!(has, "the table of {} has no mutation of the kind {expected:?}", guarantee.id);
    }
    let mut wrong = Vec::new();
    for system in
        table.iter().flat_map(|mutation| mutation.systems.split(',')).collect::<BTreeSet<_>>()
    {
        let real = timeline_of(system);
        let before = guarantee.on(real);
        assert_eq!(
            before.verdict,
            Verdict::Holds,
            "{system}, unchanged: {} {:#?}",
            before.detail,
            before.evidence()
        );
        for mutation in
            table.iter().filter(|mutation| mutation.systems.split(',').any(|other| other == system))
        {
            let errors =
                (0..places()).filter_map(|place| try_at(guarantee, mutation, real, place).err());
            wrong.extend(errors.map(|error| format!("{system}: {}: {error}", mutation.what)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn places() -> u64 {
    std::env::var("QUORATE_MUTATIONS").map_or(3, |places| places.parse().unwrap())
}

fn try_at(
    guarantee: &Guarantee,
    mutation: &Mutation,
    real: &Timeline,
    place: u64,
) -> Result<(), String> {
    let (key, run) = mutate(real, mutation.change, place)?;
    let checked = guarantee.on(&Timeline::of(&run));
    let is_right = match mutation.expected {
        Expected::Detected => checked.violations.iter().any(|violation| violation.key == key),
        Expected::Harmless => checked.verdict == Verdict::Holds,
        Expected::Unknown => checked.verdict == Verdict::Unknown,
    };
    let found = || {
        format!(
            "expected {:?} on {key:?}, found {}: {:?}",
            mutation.expected,
            checked.detail,
            checked.evidence()
        )
    };
    if is_right { Ok(()) } else { Err(found()) }
}

/// Returns the description of the first violation that a mutation causes in a system's history.
pub fn violation_text(guarantee: &Guarantee, system: &str, change: Change) -> String {
    let (key, run) = mutate(timeline_of(system), change, 0).unwrap();
    let violations = guarantee.on(&Timeline::of(&run)).violations;
    violations.into_iter().find(|violation| violation.key == key).unwrap().text
}

/// Returns the affected key and the mutated run.
fn mutate(real: &Timeline, change: Change, place: u64) -> Result<(String, FinishedRun), String> {
    let chance = Xoshiro256PlusPlus::seed_from_u64(place);
    let mut edit = Edit { events: real.run.events.clone(), removed: BTreeSet::new(), chance };
    let key = change(real, &mut edit).ok_or("the history has no place for it")?;
    let run = with_events(real.run, edit.finish());
    if run.events == real.run.events {
        return Err("it changes nothing".to_owned());
    }
    Ok((key, run))
}

fn timeline_of(system: &str) -> &'static Timeline<'static> {
    TIMELINES.iter().find(|real| real.run.header.system == system).unwrap()
}

fn with_events(run: &FinishedRun, events: Vec<HistoryEvent>) -> FinishedRun {
    let header = run.header.clone();
    let required = run.required.clone();
    FinishedRun { header, events, required, facts: Vec::new(), ..*run }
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
        let writes =
            run.events.iter().filter(|it| it.kind == EventKind::Ok && it.operation.changes());
        for place in 0..places() {
            let last = writes.clone().choose(&mut Xoshiro256PlusPlus::seed_from_u64(place));
            let length = last.unwrap().index as usize + 1 + place as usize % 20;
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

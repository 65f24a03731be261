//! Runs rows of the table, and prints their times side by side.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, thread};

use quorate_client::Mode;

use super::program;
use super::programs::{Program, Role, variable};
use super::run::{Run, SERVERS};
use crate::doc_examples::lacks;

/// The number of clusters that run at the same time. Their programs mostly wait.
const CLUSTERS: usize = 4;

/// How the cells of a row are distributed over clusters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Schedule {
    /// Each cell has its own cluster.
    OwnCluster,
    /// Each cell has its own cluster, and needs the processors for itself.
    Alone,
    /// The cells share a cluster and its faults, but use different names.
    SharedCluster,
    /// The cells share a cluster that is so large that it needs the processors for itself.
    LargeCluster,
    /// The programs compete with each other, so selecting one column runs them all.
    Mixed,
}

#[derive(Clone, Copy)]
pub enum Cell {
    Passed,
    Took { time: Duration, limit: Duration },
    Rounds { stayed: usize, unknown: usize, all: usize },
    Failed,
}

impl Cell {
    pub fn has_passed(self) -> bool {
        match self {
            Self::Passed => true,
            Self::Took { time, limit } => time <= limit,
            Self::Rounds { stayed, unknown, all } => stayed + unknown == all,
            Self::Failed => false,
        }
    }

    pub fn time(&self) -> Option<Duration> {
        if let Self::Took { time, .. } = self { Some(*time) } else { None }
    }

    fn text(&self) -> String {
        match self {
            Self::Passed => "ok".to_owned(),
            Self::Took { time, .. } if self.has_passed() => format!("{:.1}", time.as_secs_f64()),
            Self::Took { time, .. } => format!("LATE {:.1}", time.as_secs_f64()),
            Self::Rounds { stayed, unknown, all } => format!("{stayed}+{unknown}/{all}"),
            Self::Failed => "FAILED".to_owned(),
        }
    }
}

pub struct Row {
    mode: Mode,
    role: Role,
    scenario: String,
    columns: Vec<Program>,
    schedule: Schedule,
    servers: usize,
    script: Box<dyn Fn(&mut Run) + Sync>,
    expected_failure: Option<&'static str>,
    cells: Mutex<BTreeMap<Program, Cell>>,
}

impl Row {
    /// Creates a row in `cp`, with a cluster for each cell.
    pub fn new(
        role: Role,
        scenario: &str,
        columns: &[Program],
        script: impl Fn(&mut Run) + Sync + 'static,
    ) -> Self {
        Self {
            mode: Mode::Cp,
            role,
            scenario: scenario.to_owned(),
            columns: columns.to_vec(),
            schedule: Schedule::OwnCluster,
            servers: SERVERS,
            script: Box::new(script),
            expected_failure: None,
            cells: Mutex::default(),
        }
    }

    pub fn in_mode(self, mode: Mode) -> Self {
        Self { mode, ..self }
    }

    pub fn on(self, schedule: Schedule) -> Self {
        Self { schedule, ..self }
    }

    pub fn with_servers(self, servers: usize) -> Self {
        Self { servers, ..self }
    }

    /// Makes this row a test of a check. As with `should_panic`, it has to fail with this message.
    pub fn failing_with(self, message: &'static str) -> Self {
        Self { expected_failure: Some(message), ..self }
    }

    fn name(&self) -> String {
        format!("{} {:?}: {}", self.mode, self.role, self.scenario).to_lowercase()
    }

    /// Returns the selected columns, with one list for each cluster.
    fn selected_clusters(&self) -> Vec<Vec<Program>> {
        let mut columns = self.columns.clone();
        if let Ok(selected) = env::var("QUORATE_HOLDERS_COLUMNS") {
            columns.retain(|column| selected.split(',').any(|name| name == column.name()));
        }
        let text = env::var("QUORATE_HOLDERS_ROWS").unwrap_or_default();
        if columns.is_empty() || !self.name().contains(&text) {
            return Vec::new();
        }
        match self.schedule {
            Schedule::OwnCluster | Schedule::Alone => columns.chunks(1).map(Vec::from).collect(),
            Schedule::SharedCluster | Schedule::LargeCluster => vec![columns],
            Schedule::Mixed => vec![self.columns.clone()],
        }
    }

    /// Runs the script on a new cluster. It has its own thread, so a panic fails only these cells.
    fn fill(&self, columns: &[Program], seed: u64) {
        let script = || {
            let mut run = Run::start(self.mode, self.role, columns, self.servers, seed);
            (self.script)(&mut run);
            run.assert_exclusion();
            for worker in &run.workers {
                assert!(!worker.output.text().contains("DATA RACE"), "Go has found a data race");
            }
            run.cells.clone()
        };
        let builder = thread::Builder::new().name(format!("{} {columns:?}", self.name()));
        let result = thread::scope(|scope| builder.spawn_scoped(scope, script).unwrap().join());
        let message = result.as_ref().err().and_then(|panic| panic.downcast_ref::<String>());
        for column in columns {
            let cell = match (&result, self.expected_failure) {
                (Ok(cells), None) => cells.get(column).copied().unwrap_or(Cell::Passed),
                (_, Some(text)) if message.is_some_and(|it| it.contains(text)) => Cell::Passed,
                _ => Cell::Failed,
            };
            println!("{} [{column:?}]: {}", self.name(), cell.text());
            self.cells.lock().unwrap().insert(*column, cell);
        }
    }
}

/// Runs the selected cells and prints them. Fails afterwards if any cell has failed.
pub fn run(mut rows: Vec<Row>) {
    /// The sections take turns, so that they do not distort each other's times.
    static TURN: Mutex<()> = Mutex::new(());

    program::run_if_asked();
    rows.retain(|row| !row.selected_clusters().is_empty());
    if rows.is_empty() || lacks("python3") || lacks("elixir") || lacks("curl") {
        return;
    }
    if rows.iter().any(|row| row.selected_clusters().concat().contains(&Program::Go)) && lacks("go")
    {
        return;
    }
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let seed = variable("QUORATE_HOLDERS_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    println!("QUORATE_HOLDERS_SEED={seed}");

    let (alone, concurrent): (Vec<_>, Vec<_>) = rows
        .iter()
        .flat_map(|row| row.selected_clusters().into_iter().map(move |columns| (row, columns)))
        .partition(|(row, _)| matches!(row.schedule, Schedule::Alone | Schedule::LargeCluster));
    let queue = Mutex::new(concurrent.into_iter());
    let next = || queue.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..CLUSTERS {
            scope.spawn(|| {
                while let Some((row, columns)) = next() {
                    row.fill(&columns, seed);
                }
            });
        }
    });
    for (row, columns) in alone {
        row.fill(&columns, seed);
    }

    // The harness would hide the output of `println!` if the test passes.
    std::io::stderr().write_all(table(&rows).as_bytes()).unwrap();
    rows.retain(|row| !row.cells.lock().unwrap().values().all(|cell| cell.has_passed()));
    assert!(rows.is_empty(), "these rows have failed:{}", table(&rows));
}

fn table(rows: &[Row]) -> String {
    let columns = BTreeSet::from_iter(rows.iter().flat_map(|row| &row.columns));
    let width = rows.iter().map(|row| row.name().len()).max().unwrap_or(0);
    let mut text = format!("\n{:width$}", "seconds");
    text.extend(columns.iter().map(|column| format!("{:>11}", column.name())));
    for row in rows {
        let cells = row.cells.lock().unwrap();
        text += &format!("\n{:width$}", row.name());
        for column in &columns {
            text += &format!("{:>11}", cells.get(column).map_or("-".to_owned(), Cell::text));
        }

        let times = BTreeSet::from_iter(cells.values().filter_map(Cell::time));
        if let (Some(&fastest), Some(&slowest)) = (times.first(), times.last())
            && slowest >= 2 * fastest
            && slowest >= fastest + Duration::from_secs(1)
        {
            text += "  uneven";
        }
    }
    text + "\n"
}

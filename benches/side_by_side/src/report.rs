//! The figures of all systems side by side: as Markdown, and as lines for plots.

use std::fmt::{self, Display, Write};

use comfy_table::{Table, presets};

use super::plot::{Line, grouped};

/// The only figure for which more is better.
pub const PER_SECOND: &str = "calls per second";
pub const MEDIAN: &str = "median, ms";
pub const PROCESSOR_TIME: &str = "processor time of all nodes, µs per call";
pub const MEMORY: &str = "memory of a node, MB";
pub const EVENT_DELAY: &str = "99 % of events within, ms";
/// The baseline, which is no real competitor. Plots leave it out.
pub const FLOOR: &str = "floor";

/// Smaller figures are shown as 0, and are not compared.
const LEAST: f64 = 0.005;

/// The name of a metric, and its value.
pub type Value = (&'static str, f64);

/// A workload and its parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    pub what: &'static str,
    /// The parameter that is varied, and its value.
    pub axis: &'static str,
    pub count: u64,
}

impl Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}: {}", self.what, self.axis, grouped(self.count))
    }
}

/// One row, with the figures of each system in all rounds.
struct Row {
    setting: Setting,
    label: &'static str,
    rounds: Vec<Vec<f64>>,
}

/// Figures as they come in. The first system is the one that the others are compared with.
pub struct Report {
    systems: Vec<String>,
    rows: Vec<Row>,
    /// The measurements that failed: system, setting and cause.
    errors: Vec<(usize, Setting, String)>,
}

impl Report {
    pub fn new(systems: Vec<String>) -> Self {
        Self { systems, rows: Vec::new(), errors: Vec::new() }
    }

    /// Records and prints the measurements of one system.
    pub fn add(&mut self, system: usize, setting: Setting, values: &[Value]) {
        let shown = values.iter().map(|(label, value)| format!("{label}: {}", short(*value)));
        eprintln!("{}, {setting}: {}", self.systems[system], shown.collect::<Vec<_>>().join("; "));
        for (label, value) in values {
            let at = self.rows.iter().position(|row| row.setting == setting && row.label == *label);
            let at = at.unwrap_or_else(|| {
                let rounds = vec![Vec::new(); self.systems.len()];
                self.rows.push(Row { setting, label, rounds });
                self.rows.len() - 1
            });
            self.rows[at].rounds[system].push(*value);
        }
    }

    /// Records and prints that a measurement has failed.
    pub fn add_error(&mut self, system: usize, setting: Setting, why: &anyhow::Error) {
        eprintln!("{}, {setting}: error: {why:#}", self.systems[system]);
        self.errors.push((system, setting, format!("{why:#}")));
    }

    /// Returns a paragraph for each measurement that failed.
    pub fn errors(&self) -> String {
        let paragraph =
            |(at, setting, why): &(usize, _, _)| format!("**Error:** {}, {setting}: {why}\n\n", self.systems[*at]);
        self.errors.iter().map(paragraph).collect()
    }

    /// Returns the median of all rounds, or none if any round failed: a median would hide that.
    pub fn figure(&self, system: usize, setting: Setting, label: &str) -> Option<f64> {
        let failed = self.errors.iter().any(|error| (error.0, error.1) == (system, setting));
        let row = self.rows.iter().find(|row| row.setting == setting && row.label == label)?;
        median(&row.rounds[system]).filter(|_| !failed)
    }

    /// Returns all figures, a table for each setting.
    pub fn tables(&self) -> String {
        let mut text = String::new();
        for rows in self.rows.chunk_by(|a, b| a.setting == b.setting) {
            let mut table = Table::new();
            table.load_preset(presets::ASCII_MARKDOWN);
            table.set_header([&rows[0].setting.to_string()].into_iter().chain(&self.systems));
            for row in rows {
                let medians = row.rounds.iter().map(|rounds| median(rounds)).collect::<Vec<_>>();
                let cells = medians.iter().enumerate().map(|(at, value)| match (value, medians[0]) {
                    (None, _) => "–".to_owned(),
                    (Some(theirs), Some(ours)) if at > 0 && ours.min(*theirs) >= LEAST => {
                        let better = if row.label == PER_SECOND { ours / theirs } else { theirs / ours };
                        format!("{} ({})", short(*theirs), short(better))
                    }
                    (Some(value), _) => short(*value),
                });
                table.add_row([row.label.to_owned()].into_iter().chain(cells));
            }
            let _ = writeln!(text, "{table}\n");
        }
        text
    }

    /// Returns the workloads that were measured at more than one point of an axis.
    pub fn grown(&self, axis: &str) -> Vec<&'static str> {
        let mut found = Vec::new();
        let on_axis = self.rows.iter().map(|row| row.setting).filter(|setting| setting.axis == axis);
        for setting in on_axis.clone() {
            let grows = on_axis.clone().any(|other| other.what == setting.what && other.count != setting.count);
            if grows && !found.contains(&setting.what) {
                found.push(setting.what);
            }
        }
        found
    }

    /// Returns one figure along an axis, a line for each system.
    pub fn lines(&self, what: &str, axis: &str, label: &str) -> Vec<Line> {
        let wanted = |row: &&Row| (row.setting.what, row.setting.axis, row.label) == (what, axis, label);
        let line = |(at, name): (usize, &String)| {
            let points = self.rows.iter().filter(wanted);
            let points = points.filter_map(|row| Some((row.setting.count, median(&row.rounds[at])?)));
            Line { name: name.clone(), points: points.collect() }
        };
        let systems = self.systems.iter().enumerate().filter(|(_, name)| *name != FLOOR);
        systems.map(line).filter(|line| !line.points.is_empty()).collect()
    }
}

/// Returns the median (the upper one of an even count), or none if there are no figures.
fn median(figures: &[f64]) -> Option<f64> {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied()
}

/// Writes a figure with as many digits as can be trusted.
pub fn short(figure: f64) -> String {
    match figure {
        1000.0.. => grouped(figure.round() as u64),
        100.0.. => format!("{figure:.0}"),
        10.0.. => format!("{figure:.1}"),
        _ => format!("{figure:.2}"),
    }
}

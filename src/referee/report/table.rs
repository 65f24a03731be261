//! The terminal report. From top to bottom, it has:
//!
//! 1. the problems of each system that violated a guarantee, with a counterexample
//! 2. the opening summary
//! 3. the overview table, which is split into several if the systems do not fit side by side
//! 4. the claims of each system, and remarks about its run
//!
//! A line never breaks between a number and its unit. To achieve that, the space between them is a
//! no-break space during the layout, and becomes an ordinary space again afterwards.

use std::ops::Range;

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{Attribute, Cell, Color, ColumnConstraint, ContentArrangement, Table};

use super::CheckedRuns;
use super::counterexample::CitedRequest;
use super::diagnosis::Problem;
use super::findings::Findings;
use super::opening::Opening;
use super::overview::{self, OverviewCell, OverviewRow, Rating};
use super::prose::{self, Linearizability};
use crate::analysis::words::plural;
use crate::guarantees::Verdict;
use crate::shared::finished::FinishedRun;

/// Maximum length of a line of text, regardless of the terminal's width.
const TEXT_MAX: u16 = 100;
/// Minimum width of a column. Systems that do not fit go into another table.
const COLUMN_MIN: u16 = 20;
/// Number of systems that a table may always have, however narrow the terminal is.
const SYSTEMS_PER_TABLE_MIN: u16 = 2;
/// The width of the first column, which has the topic and the title of each row.
const TITLES_WIDTH: u16 = 47;
/// The part of that width that the topics take.
const TOPICS_WIDTH: u16 = 11;
const NO_BREAK_SPACE: char = '\u{a0}';
const INDENT: &str = "  ";

/// Returns the whole report for a terminal of `width` columns.
pub(super) fn text(checked: &CheckedRuns, width: u16) -> String {
    let mut out = Printer { lines: Vec::new(), width: usize::from(width.min(TEXT_MAX)) };
    for found in &checked.findings {
        out.problems(&found.problems);
    }
    out.paragraph(&Opening::of(checked).text());

    for systems in split_into_tables(checked.findings.len(), width) {
        out.lines.push(overview_table(checked, systems, width));
    }
    out.paragraph(&overview::caption(checked));
    if let Some(advice) = prose::advice(&checked.set) {
        out.paragraph(advice);
    }

    for (run, found) in checked.runs() {
        out.claims(run, found);
    }
    for (run, found) in checked.runs() {
        out.remarks(run, found);
    }
    for skipped in &checked.set.skipped {
        out.line(&format!("{}: skipped: {}", skipped.system, skipped.reason));
    }
    out.lines.join("\n")
}

/// Collects the text of the report, and wraps it at `width` columns.
struct Printer {
    lines: Vec<String>,
    width: usize,
}

impl Printer {
    /// Prints a system's first problem with its counterexample, and the other problems briefly.
    fn problems(&mut self, problems: &[Problem]) {
        let [first, others @ ..] = problems else { return };

        let example = &first.counterexample;
        self.line_after("✗ ", &first.sentence);
        self.line_after(INDENT, &format!("Shortest counterexample to “{}”:", first.title));
        if example.omitted > 0 {
            let omitted = plural(example.omitted, "earlier request");
            self.lines.push(format!("{INDENT}({omitted} not shown)"));
        }
        for request in &example.requests {
            self.request(request);
        }
        self.line_after(INDENT, &example.explanation);
        self.consequences(first);

        for problem in others {
            let Problem { sentence, title, counterexample, .. } = problem;
            let explanation = &counterexample.explanation;
            self.line_after("✗ ", &format!("Also, {sentence}"));
            self.line_after(INDENT, &format!("Counterexample to “{title}”: {explanation}"));
            self.consequences(problem);
        }
        self.lines.push(String::new());
    }

    fn request(&mut self, request: &CitedRequest) {
        let CitedRequest { server, from_ms, to_ms, text, is_culprit, .. } = request;
        let sign = if *is_culprit { '✗' } else { ' ' };
        let prefix =
            format!("{INDENT}{sign} {:6.3} to {:6.3} s  {server}  ", from_ms / 1e3, to_ms / 1e3);

        // Words are never broken, so a text with a long word has to go below the prefix.
        let room = self.width.saturating_sub(prefix.chars().count());
        if text.split(' ').all(|word| word.chars().count() <= room) {
            self.line_after(&prefix, text);
        } else {
            self.lines.push(prefix.trim_end().to_owned());
            self.line_after(&INDENT.repeat(3), text);
        }
    }

    fn consequences(&mut self, problem: &Problem) {
        if problem.consequences.is_empty() {
            return;
        }
        let count = plural(problem.consequences.len(), "other guarantee");
        let text = format!(
            "This also explains violations of {count}; `quorate check --explain DIR` lists them."
        );
        self.line_after(INDENT, &text);
    }

    fn claims(&mut self, run: &FinishedRun, found: &Findings) {
        self.line(&format!("{} {}", found.system, prose::claims(run)));
        self.line_after(INDENT, &format!("These claims: {}.", prose::guarantee_counts(found)));
        let sentence = match prose::linearizability(found) {
            Some(Linearizability::Holds) => "The run was linearizable.",
            Some(Linearizability::Violated) => "The run was not linearizable.",
            Some(Linearizability::NotClaimed) => {
                "It is not expected to be linearizable, and this run was not."
            }
            None => return,
        };
        self.line_after(INDENT, sentence);
    }

    /// Prints why a verdict is unknown, and the notes about the run.
    fn remarks(&mut self, run: &FinishedRun, found: &Findings) {
        let system = &found.system;
        if found.verdict == Verdict::Unknown {
            self.line(&format!("{system}: {}", prose::headline(found)));
        }
        for guarantee in prose::with_verdict(found, Verdict::Unknown) {
            self.line(&format!("{system}: “{}” is unknown: {}", guarantee.title, guarantee.detail));
        }
        for note in prose::notes(run, found) {
            self.line(&format!("{system}: {note}"));
        }
    }

    /// Prints a text and an empty line.
    fn paragraph(&mut self, text: &str) {
        self.line(text);
        self.lines.push(String::new());
    }

    fn line(&mut self, text: &str) {
        self.lines.push(wrap(text, self.width));
    }

    /// Prints a text after a prefix, and aligns its further lines with the first.
    fn line_after(&mut self, prefix: &str, text: &str) {
        let indent = prefix.chars().count();
        let wrapped = wrap(text, self.width.saturating_sub(indent));
        let aligned = wrapped.replace('\n', &format!("\n{}", " ".repeat(indent)));
        self.lines.push(format!("{prefix}{aligned}"));
    }
}

/// Distributes the systems evenly over as few tables as possible. For example, if a table has room
/// for 4 systems, 5 systems are split into `0..3` and `3..5`.
fn split_into_tables(systems: usize, width: u16) -> Vec<Range<usize>> {
    let fitting = width.saturating_sub(TITLES_WIDTH) / COLUMN_MIN;
    let tables = systems.div_ceil(usize::from(fitting.max(SYSTEMS_PER_TABLE_MIN)));
    let first_system = |table: usize| (table * systems).div_ceil(tables);
    (0..tables).map(|table| first_system(table)..first_system(table + 1)).collect()
}

/// Returns a table with a column for each of these systems.
fn overview_table(checked: &CheckedRuns, systems: Range<usize>, width: u16) -> String {
    let mut table = Table::new();
    table
        .load_preset(UTF8_FULL_CONDENSED)
        .set_content_arrangement(ContentArrangement::Dynamic)
        .set_width(width);

    let mut header = vec![Cell::new("")];
    for run in &checked.set.runs[systems.clone()] {
        let note = if prose::is_teaching_model(run) { "\nteaching model" } else { "" };
        let name = format!("{}{note}", run.header.system);
        header.push(Cell::new(name).add_attribute(Attribute::Bold));
    }
    table.set_header(header);

    // A narrow terminal loses the topics first. Only in a narrower one do titles and marks wrap.
    let full_width = TITLES_WIDTH + SYSTEMS_PER_TABLE_MIN * COLUMN_MIN;
    let has_room_for_topics = width >= full_width;
    let has_room_for_titles = width >= full_width - TOPICS_WIDTH;
    let space_in_marks = if has_room_for_titles { NO_BREAK_SPACE } else { ' ' };

    let mut previous_topic = "";
    for OverviewRow { topic, title, cells, .. } in overview::rows(checked) {
        let new_topic = if topic == previous_topic { "" } else { topic };
        previous_topic = topic;
        let label =
            if has_room_for_topics { format!("{new_topic:10} {title}") } else { title.to_owned() };

        let mut row = vec![Cell::new(label)];
        row.extend(cells[systems.clone()].iter().map(|figure| figure_cell(figure, space_in_marks)));
        table.add_row(row);
    }

    // A mark below its figure is easier to read than a title on two lines.
    if has_room_for_titles {
        table.set_constraints([ColumnConstraint::ContentWidth]);
    }
    if std::env::var_os("NO_COLOR").is_some() {
        // Without this, the table would leave out colours but not bold text.
        table.force_no_tty();
    }
    table.to_string().replace(NO_BREAK_SPACE, " ")
}

/// Returns the cell of a figure, as in `5.2 s ▲ (until the heal)`. The words in parentheses are its
/// mark, and are separated by `space_in_marks`.
fn figure_cell(figure: &Option<OverviewCell>, space_in_marks: char) -> Cell {
    let Some(OverviewCell { text, rating, mark, .. }) = figure else {
        return Cell::new("not measured");
    };

    let mut text = with_no_break_units(text);
    if *rating == Rating::Worse {
        text += &format!("{NO_BREAK_SPACE}▲");
    }
    if let Some(mark) = *mark {
        let words: &str = mark.into();
        text += &format!(" ({})", words.replace(' ', &space_in_marks.to_string()));
    }

    match rating {
        Rating::Spared => Cell::new(text),
        Rating::Affected => Cell::new(text).fg(Color::Yellow),
        Rating::Worse => Cell::new(text).fg(Color::Red),
    }
}

/// Breaks a line between words, but not between a number and its unit.
fn wrap(text: &str, width: usize) -> String {
    let mut wrapped = String::new();
    let mut column = 0;
    for word in with_no_break_units(text).split(' ') {
        let length = word.chars().count();
        if column > 0 && column + 1 + length > width {
            wrapped.push('\n');
            column = 0;
        } else if column > 0 {
            wrapped.push(' ');
            column += 1;
        }
        wrapped.push_str(word);
        column += length;
    }
    wrapped.replace(NO_BREAK_SPACE, " ")
}

/// Replaces the space before each unit with a no-break space.
fn with_no_break_units(text: &str) -> String {
    let mut joined = String::new();
    for (index, word) in text.split(' ').enumerate() {
        if index > 0 {
            joined.push(if is_unit(word) { NO_BREAK_SPACE } else { ' ' });
        }
        joined.push_str(word);
    }
    joined
}

/// Returns whether a word is a unit, ignoring punctuation or a line break after it.
fn is_unit(word: &str) -> bool {
    let first_line = word.lines().next().unwrap_or("");
    matches!(first_line.trim_end_matches(['.', ',', ')']), "s" | "ms" | "%")
}

#[cfg(test)]
mod tests {
    use super::wrap;

    #[test]
    fn lines_break_between_words_and_fit() {
        assert_eq!(wrap("two owners for 4.6 s, or less", 21), "two owners for 4.6 s,\nor less");
        assert_eq!(wrap("two owners for 4.6 s, or less", 20), "two owners for\n4.6 s, or less");
        assert_eq!(wrap("a unbreakable b", 5), "a\nunbreakable\nb");
    }
}

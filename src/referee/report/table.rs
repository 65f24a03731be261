//! The terminal report: what went wrong, a summary, and what an application would have noticed.

use std::ops::Range;

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{Attribute, Cell, Color, ColumnConstraint, ContentArrangement, Table};

use super::counterexample::CitedRequest;
use super::diagnosis::Problem;
use super::opening::Opening;
use super::overview::{self, OverviewCell, OverviewRow, Rating};
use super::{CheckedRuns, prose};
use crate::analysis::words::plural;
use crate::guarantees::Verdict;

/// Maximum length of a line of text, regardless of the terminal's width.
const TEXT_MAX: u16 = 100;
/// Minimum width of a column. Systems that do not fit go into another table.
const COLUMN_MIN: u16 = 20;
/// The width of the column with the titles.
const TITLES_WIDTH: u16 = 47;
/// The part of that width that the topics take.
const TOPICS_WIDTH: u16 = 11;
const NO_BREAK_SPACE: char = '\u{a0}';
const INDENT: &str = "  ";

pub(super) fn text(checked: &CheckedRuns, width: u16) -> String {
    let text_width = usize::from(width.min(TEXT_MAX));
    let mut lines = Vec::new();
    for found in checked.findings.iter().filter(|found| !found.problems.is_empty()) {
        lines.extend(problem_lines(&found.problems, text_width));
        lines.push(String::new());
    }
    lines.extend([wrap(&Opening::of(checked).sentence(), text_width), String::new()]);
    let systems = checked.findings.len();
    let tables =
        systems.div_ceil(usize::from((width.saturating_sub(TITLES_WIDTH) / COLUMN_MIN).max(2)));
    for nth in 0..tables {
        let columns = (nth * systems).div_ceil(tables)..((nth + 1) * systems).div_ceil(tables);
        lines.push(table(checked, columns, width));
    }
    lines.extend([wrap(&overview::caption(checked), text_width), String::new()]);
    if let Some(advice) = prose::advice(&checked.set) {
        lines.extend([wrap(advice, text_width), String::new()]);
    }
    for (run, found) in checked.set.runs.iter().zip(&checked.findings) {
        lines.push(wrap(&format!("{} {}", found.system, prose::claims(run)), text_width));
        let counts = format!("These claims: {}.", prose::guarantee_counts(found));
        lines.push(wrap_after(INDENT, &counts, text_width));
        lines.extend(prose::linearizability(found).map(|it| wrap_after(INDENT, it, text_width)));
    }
    for (run, found) in checked.set.runs.iter().zip(&checked.findings) {
        if found.verdict == Verdict::Unknown {
            lines.push(wrap(&format!("{}: {}", found.system, prose::headline(found)), text_width));
        }
        for guarantee in prose::with_verdict(found, Verdict::Unknown) {
            let reason =
                format!("{}: “{}” is unknown: {}", found.system, guarantee.title, guarantee.detail);
            lines.push(wrap(&reason, text_width));
        }
        let notes = prose::notes(run, found);
        lines.extend(
            notes.iter().map(|note| wrap(&format!("{}: {note}", found.system), text_width)),
        );
    }
    let skipped = checked
        .set
        .skipped
        .iter()
        .map(|skipped| format!("{}: skipped: {}", skipped.system, skipped.reason));
    lines.extend(skipped.map(|text| wrap(&text, text_width)));
    lines.join("\n")
}

/// Returns a table with a column for each of these systems.
fn table(checked: &CheckedRuns, systems: Range<usize>, width: u16) -> String {
    let mut table = Table::new();
    table
        .load_preset(UTF8_FULL_CONDENSED)
        .set_content_arrangement(ContentArrangement::Dynamic)
        .set_width(width);
    let names = checked.set.runs[systems.clone()].iter().map(|run| {
        let note = if prose::is_teaching_model(run) { "\nteaching model" } else { "" };
        Cell::new(format!("{}{note}", run.header.system)).add_attribute(Attribute::Bold)
    });
    table.set_header([Cell::new("")].into_iter().chain(names));

    let has_room = width >= TITLES_WIDTH - TOPICS_WIDTH + 2 * COLUMN_MIN;
    let mut last_topic = "";
    for OverviewRow { topic, title, cells, .. } in overview::rows(checked) {
        let label = if width < TITLES_WIDTH + 2 * COLUMN_MIN {
            title.to_owned()
        } else {
            format!("{:10} {title}", if topic == last_topic { "" } else { topic })
        };
        last_topic = topic;
        let figures = cells[systems.clone()].iter().map(|figure| cell(figure, has_room));
        table.add_row([Cell::new(label)].into_iter().chain(figures));
    }

    // A mark below its figure is easier to read than a title on two lines.
    if has_room {
        table.set_constraints([ColumnConstraint::ContentWidth]);
    }
    if std::env::var_os("NO_COLOR").is_some() {
        // Without this, the table would leave out colours but not bold text.
        table.force_no_tty();
    }
    table.to_string().replace(NO_BREAK_SPACE, " ")
}

/// Returns the cell of a figure. Its mark stays on one line if the column has room for that.
fn cell(figure: &Option<OverviewCell>, has_room: bool) -> Cell {
    let Some(OverviewCell { text, rating, mark, .. }) = figure else {
        return Cell::new("not measured");
    };
    let mut text = with_no_break_units(text);
    if *rating == Rating::Worse {
        text += &format!("{NO_BREAK_SPACE}▲");
    }
    if let Some(mark) = mark.map(<&str>::from) {
        let space = if has_room { NO_BREAK_SPACE } else { ' ' };
        text += &format!(" ({})", mark.replace(' ', &space.to_string()));
    }

    match rating {
        Rating::Spared => Cell::new(text),
        Rating::Affected => Cell::new(text).fg(Color::Yellow),
        Rating::Worse => Cell::new(text).fg(Color::Red),
    }
}

/// Describes a system's first problem with its counterexample, and the other problems briefly.
fn problem_lines(problems: &[Problem], width: usize) -> Vec<String> {
    let [first, others @ ..] = problems else { return Vec::new() };
    let example = &first.counterexample;
    let mut lines = vec![
        wrap_after("✗ ", &first.sentence, width),
        wrap_after(INDENT, &format!("Shortest counterexample to “{}”:", first.title), width),
    ];
    if example.omitted > 0 {
        lines.push(format!("{INDENT}({} not shown)", plural(example.omitted, "earlier request")));
    }
    for CitedRequest { server, from_ms, to_ms, text, is_culprit, .. } in &example.requests {
        let sign = if *is_culprit { '✗' } else { ' ' };
        let prefix =
            format!("{INDENT}{sign} {:6.3} to {:6.3} s  {server}  ", from_ms / 1e3, to_ms / 1e3);
        let room = width.saturating_sub(prefix.chars().count());
        if text.split(' ').all(|word| word.chars().count() <= room) {
            lines.push(wrap_after(&prefix, text, width));
        } else {
            lines.push(prefix.trim_end().to_owned());
            lines.push(wrap_after(&INDENT.repeat(3), text, width));
        }
    }
    lines.push(wrap_after(INDENT, &example.explanation, width));
    lines.extend(consequences(first, width));

    for problem in others {
        lines.push(wrap_after("✗ ", &format!("Also, {}", problem.sentence), width));
        let example = format!(
            "Counterexample to “{}”: {}",
            problem.title, problem.counterexample.explanation
        );
        lines.push(wrap_after(INDENT, &example, width));
        lines.extend(consequences(problem, width));
    }
    lines
}

fn consequences(problem: &Problem, width: usize) -> Option<String> {
    let count = plural(problem.consequences.len(), "other guarantee");
    let text = format!(
        "This also explains violations of {count}; `quorate check --explain DIR` lists them."
    );
    (!problem.consequences.is_empty()).then(|| wrap_after(INDENT, &text, width))
}

/// Wraps a text that follows a prefix, and aligns all its lines.
fn wrap_after(prefix: &str, text: &str, width: usize) -> String {
    let indent = prefix.chars().count();
    let wrapped = wrap(text, width.saturating_sub(indent));
    format!("{prefix}{}", wrapped.replace('\n', &format!("\n{}", " ".repeat(indent))))
}

/// Breaks a line between words, but not between a number and its unit.
fn wrap(text: &str, width: usize) -> String {
    let text = with_no_break_units(text);
    let mut lines = String::new();
    let mut column = 0;
    for word in text.split(' ') {
        let length = word.chars().count();
        if column > 0 && column + 1 + length > width {
            lines.push('\n');
            column = 0;
        } else if column > 0 {
            lines.push(' ');
            column += 1;
        }
        lines.push_str(word);
        column += length;
    }
    lines.replace(NO_BREAK_SPACE, " ")
}

/// Keeps a line from breaking between a number and its unit.
fn with_no_break_units(text: &str) -> String {
    let is_unit = |word: &str| ["s", "ms", "%"].contains(&word.trim_end_matches(['.', ',', ')']));
    let mut joined = String::new();
    for (at, word) in text.split(' ').enumerate() {
        let space = if is_unit(word.lines().next().unwrap_or("")) { NO_BREAK_SPACE } else { ' ' };
        joined.extend((at > 0).then_some(space));
        joined.push_str(word);
    }
    joined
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

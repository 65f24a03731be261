//! The terminal's report: the run in a few words, its first figures, and broken promises.

use std::ops::Range;

use comfy_table::presets::UTF8_FULL;
use comfy_table::{Attribute, Cell, Color, ContentArrangement, Table};

use super::figures::{self, FigureRow, Measured};
use super::findings::Findings;
use super::opening::Opening;
use super::{JudgedRuns, prose};
use crate::promises::Verdict;

/// Longest line of text, however wide the terminal is.
const TEXT_MAX: u16 = 100;
/// Least width of a column. Systems for which there is no room get a further table.
const COLUMN_MIN: u16 = 20;
/// Violations that are printed for each broken promise.
const EVIDENCE_MAX: usize = 3;
const INDENT: &str = "  ";

pub(super) fn text(judged: &JudgedRuns, width: u16) -> String {
    let text_width = usize::from(width.min(TEXT_MAX));
    let mut lines = vec![wrap(&Opening::of(judged).sentence(), text_width), String::new()];
    let (rows, systems) = (figures::rows(judged, figures::FIRST), judged.findings.len());
    let tables = systems.div_ceil(usize::from((width / COLUMN_MIN).max(2) - 1));
    for nth in 0..tables {
        let columns = (nth * systems).div_ceil(tables)..((nth + 1) * systems).div_ceil(tables);
        lines.extend([table(judged, &rows, columns, width), String::new()]);
    }
    for (run, found) in judged.set.runs.iter().zip(&judged.findings) {
        if found.verdict != Verdict::Holds {
            lines.push(wrap(&format!("{}: {}", found.system, prose::headline(found)), text_width));
        }
        let indented = |line: &String| wrap(line, text_width - INDENT.len()).replace('\n', &format!("\n{INDENT}"));
        lines.extend(reasons(found).iter().map(|line| format!("{INDENT}{}", indented(line))));
        let notes = prose::notes(run, found);
        lines.extend(notes.iter().map(|note| wrap(&format!("{}: {note}", found.system), text_width)));
    }
    let skipped = judged.set.skipped.iter().map(|skipped| format!("{}: skipped: {}", skipped.system, skipped.why));
    lines.extend(skipped.map(|text| wrap(&text, text_width)));
    lines.join("\n")
}

/// Returns a table with a column for each of these systems.
fn table(judged: &JudgedRuns, rows: &[FigureRow], systems: Range<usize>, width: u16) -> String {
    let mut table = Table::new();
    table.load_preset(UTF8_FULL).set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    let names = judged.set.runs[systems.clone()].iter().map(|run| {
        let note = if prose::is_teaching_model(run) { "\nteaching model" } else { "" };
        Cell::new(format!("{}{note}", run.header.system)).add_attribute(Attribute::Bold)
    });
    table.set_header([Cell::new("")].into_iter().chain(names));
    let promises = judged.findings[systems.clone()].iter().map(|found| {
        Cell::new(prose::promise_counts(found)).fg(match found.verdict {
            Verdict::Holds => Color::Green,
            Verdict::Violated => Color::Red,
            Verdict::Unknown => Color::Yellow,
        })
    });
    table.add_row([Cell::new("Promises")].into_iter().chain(promises));
    table.add_row(
        ["This run was"].into_iter().chain(judged.findings[systems.clone()].iter().map(prose::linearizability)),
    );
    for row in rows {
        let values = row.values[systems.clone()].iter().map(|measured| match measured {
            Some(Measured { value, note }) => format!("{value}\n{note}").trim_end().to_owned(),
            None => "–".to_owned(),
        });
        table.add_row([row.title.to_owned()].into_iter().chain(values));
    }
    if std::env::var_os("NO_COLOR").is_some() {
        // Without this, the table would leave out colours but not bold text.
        table.force_no_tty();
    }
    table.to_string()
}

/// Returns the first violations of each broken promise, and why each unknown one is unknown.
fn reasons(found: &Findings) -> Vec<String> {
    let mut lines = Vec::new();
    for promise in prose::with_verdict(found, Verdict::Violated) {
        let (title, all) = (promise.title, promise.violations.len());
        lines.extend(promise.violations.iter().take(EVIDENCE_MAX).map(|violation| format!("{title}: {violation}")));
        if all > EVIDENCE_MAX {
            lines.push(format!("{title}: these are the first {EVIDENCE_MAX} of {all} violations"));
        }
    }
    let unknown = prose::with_verdict(found, Verdict::Unknown);
    lines.extend(unknown.map(|promise| format!("{}: {}", promise.title, promise.detail)));
    lines
}

/// Breaks a line between words, but not between a number and its unit.
fn wrap(text: &str, width: usize) -> String {
    let text = [" s.", " s,", " ms"]
        .iter()
        .fold(text.to_owned(), |text, unit| text.replace(unit, &unit.replace(' ', "\u{a0}")));
    let (mut lines, mut column) = (String::new(), 0);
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
    lines.replace('\u{a0}', " ")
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

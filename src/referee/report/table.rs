//! The terminal's report: the run in a few words, three figures for each system, broken promises.

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{Attribute, Cell, Color, ContentArrangement, Table};

use super::opening::{FIGURES, Opening, promises};
use super::{JudgedRuns, prose};
use crate::promises::Verdict;

/// Longest line of text, however wide the terminal is.
const TEXT_MAX: u16 = 100;
/// Lines of evidence for each broken promise.
const EVIDENCE_MAX: usize = 3;
const INDENT: &str = "  ";

pub(super) fn text(judged: &JudgedRuns, width: u16) -> String {
    let mut table = Table::new();
    table.load_preset(UTF8_FULL_CONDENSED).set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    table.set_header(["", "Promises"].into_iter().chain(FIGURES.map(|(title, _)| title)));
    for (run, found) in judged.set.runs.iter().zip(&judged.findings) {
        let color = match found.verdict {
            Verdict::Holds => Color::Green,
            Verdict::Violated => Color::Red,
            Verdict::Unknown => Color::Yellow,
        };
        let note = if prose::is_teaching_model(run) { "\nteaching model" } else { "" };
        let name = Cell::new(format!("{}{note}", found.system)).add_attribute(Attribute::Bold);
        let figures = FIGURES.map(|(_, figure)| Cell::new(figure(found).unwrap_or_else(|| "–".to_owned())));
        table.add_row([name, Cell::new(promises(found)).fg(color)].into_iter().chain(figures));
    }
    if std::env::var_os("NO_COLOR").is_some() {
        // Without this, the table would leave out colours but not bold text.
        table.force_no_tty();
    }
    let text_width = usize::from(width.min(TEXT_MAX));
    let mut lines =
        vec![wrap(&Opening::of(judged).sentence(), text_width), String::new(), table.to_string(), String::new()];
    for (run, found) in judged.set.runs.iter().zip(&judged.findings) {
        let text = prose::interrupted(run, found).map(|text| format!("{}: {text}", found.system));
        lines.extend(text.map(|text| wrap(&text, text_width)));
    }
    for found in judged.findings.iter().filter(|found| found.verdict != Verdict::Holds) {
        lines.push(wrap(&format!("{}: {}", found.system, prose::headline(found)), text_width));
        for promise in found.promises.iter().filter(|promise| promise.counts() && promise.verdict == Verdict::Violated)
        {
            let evidence = promise.violations.iter().take(EVIDENCE_MAX);
            let evidence = evidence.map(|line| wrap(&format!("{}: {line}", promise.title), text_width - INDENT.len()));
            lines.extend(evidence.map(|text| format!("{INDENT}{}", text.replace('\n', &format!("\n{INDENT}")))));
        }
    }
    let skipped = judged.set.skipped.iter().map(|skipped| format!("{}: skipped: {}", skipped.system, skipped.why));
    lines.extend(skipped.map(|text| wrap(&text, text_width)));
    lines.join("\n")
}

/// Breaks a line between words, but not between a number and its unit.
fn wrap(text: &str, width: usize) -> String {
    let text = text.replace(" %", "\u{a0}%").replace(" s.", "\u{a0}s.");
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
        assert_eq!(wrap("cp refused 99 % of them.", 15), "cp refused 99 %\nof them.");
        assert_eq!(wrap("cp refused 99 % of them.", 14), "cp refused\n99 % of them.");
        assert_eq!(wrap("a unbreakable b", 5), "a\nunbreakable\nb");
    }
}

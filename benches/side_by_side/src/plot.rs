//! SVG plots: panels side by side, each with one labelled line or bar per system.

use std::fmt::Write;

use super::report::short;

/// The size of a panel. Two panels make a row.
const PANEL: (f64, f64) = (400.0, 250.0);
/// The plot area within a panel: left, top, right, bottom.
const FIELD: (f64, f64, f64, f64) = (52.0, 58.0, 322.0, 206.0);
/// The size of a group of bars. Two groups make a row.
const GROUP: (f64, f64) = (400.0, 122.0);
/// The longest first bar within a group: left, top, width, height.
const BAR: (f64, f64, f64, f64) = (96.0, 50.0, 230.0, 15.0);
/// The distance from the top of one bar to the top of the next.
const BAR_STEP: f64 = 20.0;
/// The minimum distance between two labels.
const TEXT_HEIGHT: f64 = 14.0;
/// The page may be light or dark whatever the reader's system prefers, so the plot has its own
/// background. The colours also work for colour-blind readers.
const STYLE: &str = "
  svg { font: 12px system-ui, sans-serif; --ground: #fff; --text: #1f2328; --pale: #59636e; --grid: #d8dee4;
    --line0: #c2410c; --line1: #0b62c4; --line2: #0f7b62; --line3: #8b3fa8 }
  @media (prefers-color-scheme: dark) { svg { --ground: #0d1117; --text: #e6edf3; --pale: #9198a1; --grid: #30363d;
    --line0: #ff9457; --line1: #6cb2ff; --line2: #4fd1a5; --line3: #d9a0ee } }
  text { fill: var(--text) } .pale { fill: var(--pale) } .what { font-weight: 600; font-size: 13px }
  .ground { fill: var(--ground) } .grid { stroke: var(--grid) }
  .end { text-anchor: end } .middle { text-anchor: middle } polyline { fill: none; stroke-width: 2 }
";

/// One figure of one system along an axis.
pub struct Line {
    pub name: String,
    pub points: Vec<(u64, f64)>,
}

/// The lines of all systems.
pub struct Panel {
    pub what: &'static str,
    pub label: &'static str,
    pub lines: Vec<Line>,
}

/// One figure of all systems.
pub struct BarGroup {
    pub title: String,
    pub unit: &'static str,
    pub more_is_better: bool,
    /// The figure of each system, or none if its measurement failed.
    pub values: Vec<Option<f64>>,
}

impl BarGroup {
    pub fn caption(&self) -> String {
        format!("{}, {} is better", self.unit, if self.more_is_better { "more" } else { "less" })
    }
}

/// Draws panels, two per row, over the same logarithmic axis. 0 is drawn at the position of 1.
pub fn draw(axis: &str, panels: &[Panel]) -> String {
    draw_grid(PANEL, panels.iter().map(|panel| draw_panel(axis, panel)))
}

/// Draws groups of bars, two per row. Each group has its own linear scale, which begins at 0.
pub fn draw_bars(systems: &[&str], groups: &[BarGroup]) -> String {
    draw_grid(GROUP, groups.iter().map(|group| draw_group(systems, group)))
}

fn draw_grid(size: (f64, f64), cells: impl ExactSizeIterator<Item = String>) -> String {
    let (width, height) = (2.0 * size.0, cells.len().div_ceil(2) as f64 * size.1);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
         height=\"{height}\">\n<style>{STYLE}</style>\n<rect class=\"ground\" width=\"100%\" height=\"100%\"/>\n"
    );
    for (at, cell) in cells.enumerate() {
        let (x, y) = ((at % 2) as f64 * size.0, (at / 2) as f64 * size.1);
        let _ = writeln!(svg, "<g transform=\"translate({x} {y})\">\n{cell}</g>");
    }
    svg + "</svg>\n"
}

fn draw_group(systems: &[&str], group: &BarGroup) -> String {
    let (left, top, width_max, height) = BAR;
    let most = group.values.iter().flatten().copied().fold(0.0, f64::max);
    let mut svg = text(16.0, 22.0, "what", &group.title) + &text(16.0, 39.0, "pale", &group.caption());
    for (at, (name, value)) in systems.iter().zip(&group.values).enumerate() {
        let (y, width) = (top + at as f64 * BAR_STEP, value.map_or(0.0, |value| width_max * value / most));
        svg += &text(16.0, y + 12.0, "name", name);
        let _ = writeln!(
            svg,
            "<rect style=\"fill: var(--line{at})\" x=\"{left}\" y=\"{y}\" width=\"{width:.1}\" height=\"{height}\"/>"
        );
        svg += &text(left + width + 6.0, y + 12.0, "value", &value.map_or("failed".to_owned(), short));
    }
    svg
}

fn draw_panel(axis: &str, panel: &Panel) -> String {
    let (left, top, right, bottom) = FIELD;
    let points = || panel.lines.iter().flat_map(|line| &line.points);
    let mut counts = points().map(|(count, _)| *count).collect::<Vec<_>>();
    counts.sort_unstable();
    counts.dedup();
    let log = |count: u64| (count.max(1) as f64).ln();
    let (first, last) = (log(counts[0]), log(counts[counts.len() - 1]));
    let x = |count| left + (right - left) * (log(count) - first) / (last - first);
    let most = points().map(|(_, value)| *value).fold(0.0, f64::max);
    let step = grid_step(most);
    let steps = (most / step).ceil();
    let y = |value: f64| bottom - (bottom - top) * value / (steps * step);

    let mut svg = text(16.0, 22.0, "what", panel.what) + &text(16.0, 40.0, "pale", panel.label);
    for at in 0..=steps as u32 {
        let value = f64::from(at) * step;
        let y = y(value);
        let _ = writeln!(svg, "<line class=\"grid\" x1=\"{left}\" x2=\"{right}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>");
        let shown = if step < 1.0 { format!("{value:.1}") } else { grouped(value as u64) };
        svg += &text(left - 8.0, y + 4.0, "pale end", &shown);
    }
    for count in counts {
        svg += &text(x(count), bottom + 18.0, "pale middle", &grouped(count));
    }
    svg += &text(f64::midpoint(left, right), bottom + 35.0, "pale middle", axis);
    let mut names = Vec::new();
    for (at, line) in panel.lines.iter().enumerate() {
        let colour = format!("var(--line{at})");
        let points = line.points.iter().map(|(count, value)| (x(*count), y(*value))).collect::<Vec<_>>();
        let path = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect::<Vec<_>>().join(" ");
        let _ = writeln!(svg, "<polyline style=\"stroke: {colour}\" points=\"{path}\"/>");
        for (x, y) in &points {
            let _ = writeln!(svg, "<circle style=\"fill: {colour}\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\"/>");
        }
        let (x, y) = points[points.len() - 1];
        names.push((y + 4.0, x + 8.0, colour, &line.name));
    }
    // From the lowest label up, so that none overlaps the axis.
    names.sort_by(|a, b| b.0.total_cmp(&a.0));
    let mut free_to = f64::MAX;
    for (y, x, colour, name) in names {
        let y = y.min(free_to);
        free_to = y - TEXT_HEIGHT;
        let _ = writeln!(svg, "<text style=\"fill: {colour}\" x=\"{x:.1}\" y=\"{y:.1}\">{name}</text>");
    }
    svg
}

fn text(x: f64, y: f64, class: &str, text: &str) -> String {
    format!("<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>\n")
}

/// Returns the distance of the grid's lines: 1, 2 or 5 times a power of ten, for four lines or
/// more.
fn grid_step(most: f64) -> f64 {
    let power = 10_f64.powf((most / 3.0).log10().floor());
    power
        * if most / 3.0 >= 5.0 * power {
            5.0
        } else if most / 3.0 >= 2.0 * power {
            2.0
        } else {
            1.0
        }
}

/// Writes a number with a comma between thousands.
pub fn grouped(number: u64) -> String {
    if number < 1_000 { number.to_string() } else { format!("{},{:03}", grouped(number / 1_000), number % 1_000) }
}

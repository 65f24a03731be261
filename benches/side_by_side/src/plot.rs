//! The picture: groups of labelled bars, in SVG.

use std::fmt::Write;

/// The size of a group of bars. Two groups make a row.
const GROUP: (f64, f64) = (400.0, 142.0);
/// The longest first bar within a group: left, top, width, height.
const BAR: (f64, f64, f64, f64) = (96.0, 50.0, 230.0, 15.0);
/// The distance from the top of one bar to the top of the next.
const BAR_STEP: f64 = 20.0;
/// The page may be light or dark regardless of the reader's system setting, so the plot has its own
/// background. The colours also work for colour-blind readers.
const STYLE: &str = "
  svg { font: 12px system-ui, sans-serif; --ground: #fff; --text: #1f2328; --pale: #59636e;
    --line0: #c2410c; --line1: #0b62c4; --line2: #0f7b62; --line3: #8b3fa8 }
  @media (prefers-color-scheme: dark) { svg { --ground: #0d1117; --text: #e6edf3; --pale: #9198a1;
    --line0: #ff9457; --line1: #6cb2ff; --line2: #4fd1a5; --line3: #d9a0ee } }
  text { fill: var(--text) } .pale { fill: var(--pale) } .what { font-weight: 600; font-size: 13px }
  .ground { fill: var(--ground) }
";

/// One figure of one system.
pub struct Bar {
    pub name: &'static str,
    pub value: Option<f64>,
    pub label: String,
}

/// One figure of all systems.
pub struct BarGroup {
    pub title: String,
    pub caption: String,
    pub bars: Vec<Bar>,
}

/// Draws groups of bars, two per row. Each group has its own linear scale, which begins at 0.
pub fn draw(groups: &[BarGroup]) -> String {
    let width = 2.0 * GROUP.0;
    let height = groups.len().div_ceil(2) as f64 * GROUP.1;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" \
         width=\"{width}\" height=\"{height}\">\n<style>{STYLE}</style>\n\
         <rect class=\"ground\" width=\"100%\" height=\"100%\"/>\n"
    );
    for (at, cell) in groups.iter().map(draw_group).enumerate() {
        let x = (at % 2) as f64 * GROUP.0;
        let y = (at / 2) as f64 * GROUP.1;
        let _ = writeln!(svg, "<g transform=\"translate({x} {y})\">\n{cell}</g>");
    }
    svg + "</svg>\n"
}

fn draw_group(group: &BarGroup) -> String {
    let (left, top, width_max, height) = BAR;
    let most = group.bars.iter().filter_map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
    let mut svg =
        text(16.0, 22.0, "what", &group.title) + &text(16.0, 39.0, "pale", &group.caption);
    for (at, bar) in group.bars.iter().enumerate() {
        let y = top + at as f64 * BAR_STEP;
        let width = bar.value.map_or(0.0, |value| width_max * value / most);
        let class = if bar.value.is_some() { "value" } else { "pale" };
        svg += &text(16.0, y + 12.0, "name", bar.name);
        let _ = writeln!(
            svg,
            "<rect style=\"fill: var(--line{at})\" x=\"{left}\" y=\"{y}\" width=\"{width:.1}\" \
             height=\"{height}\"/>"
        );
        svg += &text(left + width + 6.0, y + 12.0, class, &bar.label);
    }
    svg
}

fn text(x: f64, y: f64, class: &str, text: &str) -> String {
    format!("<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>\n")
}

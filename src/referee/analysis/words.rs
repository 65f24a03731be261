//! Counts and times as sentences have them.

/// Returns a count with its noun, whose plural ends in "s".
pub fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns a time of the run, given in nanoseconds, as `2.260 s`.
pub fn seconds(ns: u64) -> String {
    format!("{:.3} s", ns as f64 / 1e9)
}

//! Formats counts, times and lists for use in sentences.

use quorate_api::NodeId;

/// Returns a count with its noun, whose plural ends in "s".
pub fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns a time of the run, given in nanoseconds, as `2.260 s`.
pub fn seconds(ns: u64) -> String {
    format!("{:.3} s", ns as f64 / 1e9)
}

/// Joins words as in "a, b and c".
pub fn enumerate(words: &[impl AsRef<str>]) -> String {
    match words {
        [] => String::new(),
        [one] => one.as_ref().to_owned(),
        [first @ .., last] => {
            let first = first.iter().map(AsRef::as_ref).collect::<Vec<_>>();
            format!("{} and {}", first.join(", "), last.as_ref())
        }
    }
}

/// Lists servers in words: "servers 1, 2 and 3".
pub fn servers(nodes: &[NodeId]) -> String {
    let ids = nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
    format!("server{} {}", if ids.len() == 1 { "" } else { "s" }, enumerate(&ids))
}

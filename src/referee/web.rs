//! The scripts and styles that the comparison's page shares with the server's live page.

/// Colours, text, controls and the timeline's looks.
pub const STYLE: &str = include_str!("../web/style.css");
/// Defines `el` and `node`, which find and make elements, and words for numbers. Comes first.
pub const DOM: &str = include_str!("../web/dom.js");
/// Defines `timeline(element, data)`, which draws who owns a name, server by server.
pub const TIMELINE: &str = include_str!("../web/timeline.js");

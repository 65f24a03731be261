//! The scripts and styles that the comparison's page shares with the server's live page.

#[path = "../web/bundle.rs"]
mod bundle;

pub use self::bundle::bundle;

/// Colours, text, controls and the timeline's styles.
pub const STYLE: &str = include_str!("../web/style.css");
/// The module that draws who owns a name, server by server. It imports nothing.
pub const TIMELINE: &str = include_str!("../web/timeline.js");

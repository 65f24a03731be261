//! The live page's text, style and scripts. `http::page` puts them together.

pub const PAGE: &str = include_str!("page.html");

pub const STYLES: [&str; 2] = [include_str!("../../web/style.css"), include_str!("page.css")];

/// In the order in which they run.
pub const SCRIPTS: [&str; 12] = [
    include_str!("../../web/dom.js"),
    include_str!("../../web/timeline.js"),
    include_str!("api.js"),
    include_str!("cluster.js"),
    include_str!("faults.js"),
    include_str!("circle.js"),
    include_str!("owners.js"),
    include_str!("demonstration.js"),
    include_str!("words.js"),
    include_str!("machines.js"),
    include_str!("lists.js"),
    include_str!("page.js"),
];

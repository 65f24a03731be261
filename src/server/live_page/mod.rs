//! The live page's text, style and script. `http::page` puts them together.

pub const PAGE: &str = include_str!("page.html");

/// The styles that the live page shares with the comparison page, and then its own.
pub const STYLES: [&str; 2] = [quorate_web::STYLE, include_str!("page.css")];

/// The modules of the page's script. Each imports only from those before it, so this is also the
/// order in which to read them.
const MODULES: &[&str] = &[
    quorate_web::DOM,
    quorate_web::FORMAT,
    quorate_web::TIMELINE,
    include_str!("api.js"),
    include_str!("display.js"),
    include_str!("cluster.js"),
    include_str!("faults.js"),
    include_str!("owners.js"),
    include_str!("demonstration.js"),
    include_str!("server_table.js"),
    include_str!("circle.js"),
    include_str!("guide.js"),
    include_str!("participants.js"),
    include_str!("history.js"),
    include_str!("lists.js"),
    include_str!("main.js"),
];

/// Joins the page's modules into its one script.
pub fn script() -> String {
    quorate_web::bundle(MODULES)
}

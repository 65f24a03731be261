//! The scripts and styles that the server's live page shares with the referee's page.

#![forbid(unsafe_code)]

/// Colours, text, controls and the timeline's styles.
pub const STYLE: &str = include_str!("style.css");
/// The module that creates and finds elements.
pub const DOM: &str = include_str!("dom.js");
/// The module that formats times and counts.
pub const FORMAT: &str = include_str!("format.js");
/// The module that draws who owns a name, server by server. It imports nothing.
pub const TIMELINE: &str = include_str!("timeline.js");

/// Joins `modules` into one strict script, without their imports and the keyword `export`.
///
/// Neither page may load a second file, and a browser cannot import one inline module from another.
/// All top-level names therefore share one scope. The script does what the modules would do if no
/// name is defined twice, and if each module imports only from earlier ones.
pub fn bundle(modules: &[&str]) -> String {
    let mut script = String::from("\"use strict\";\n");
    let mut in_import = false;
    for line in modules.iter().flat_map(|module| module.lines()) {
        if in_import || line.starts_with("import ") {
            in_import = !line.ends_with(';');
        } else {
            script.push_str(line.strip_prefix("export ").unwrap_or(line));
            script.push('\n');
        }
    }
    script
}

#[cfg(test)]
mod tests {
    use super::bundle;

    #[test]
    fn imports_and_the_keyword_export_are_dropped() {
        let first = "export const a = \"export b\";";
        let second =
            "import { a } from \"./a.js\";\nimport {\n  b,\n} from \"./b.js\";\nimportant(a);\n";
        assert_eq!(
            bundle(&[first, second]),
            "\"use strict\";\nconst a = \"export b\";\nimportant(a);\n"
        );
    }
}

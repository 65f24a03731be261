//! Joins JavaScript modules into the one inline script of a page.
//!
//! Neither page may load a second file, and a browser cannot import one inline module from another.
//! The server and the referee both compile this file, because neither depends on the other.

/// Joins `modules` into one strict script, without their imports and the keyword `export`.
///
/// All top-level names then share one scope. The script does what the modules would do if no name
/// is defined twice, and if each module imports only from earlier ones.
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

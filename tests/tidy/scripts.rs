//! Each JavaScript module names what it uses.
//!
//! A page runs its modules as one script (`src/web/bundle.rs`), so no browser checks their imports.
//! These tests do. They know names but no scopes, so a local variable may not have the name of
//! anything at the top level of another module.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use super::style::GONE_WORDS;
use super::{Breach, Source, assert_none, read};

/// The Rust files that list the modules of a page, in order.
const PAGES: &[&str] = &["src/server/live_page/mod.rs", "src/referee/report/page.rs"];
const COMMENT_COLUMNS_MAX: usize = 100;

/// A JavaScript module. Each name comes with a line on which it appears.
struct Module<'a> {
    source: &'a Source,
    /// Imported names, and the files that they come from.
    imports: BTreeMap<String, (usize, PathBuf)>,
    /// Names that are defined at the top level.
    defined: BTreeMap<String, usize>,
    exported: BTreeSet<String>,
    /// Names that appear outside of imports, other than as properties.
    used: BTreeMap<String, usize>,
}

impl<'a> Module<'a> {
    fn parse(source: &'a Source) -> Self {
        let (imports, defined, exported, used) = Default::default();
        let mut module = Self { source, imports, defined, exported, used };
        let code = code_of(&source.text);
        let mut import: Option<String> = None;
        let mut previous = ';';
        for ((number, text), line) in source.lines().zip(code.lines()) {
            if import.is_some() || line.starts_with("import ") {
                import.get_or_insert_default().push_str(text);
                if let Some(statement) = import.take_if(|_| line.ends_with(';')) {
                    module.add_import(number, &statement);
                }
                continue;
            }
            if let Some(name) = defined_name(line.strip_prefix("export ").unwrap_or(line)) {
                module.defined.insert(name.to_owned(), number);
                module.exported.extend(line.starts_with("export ").then(|| name.to_owned()));
            }
            for name in variables(line, previous) {
                module.used.entry(name.to_owned()).or_insert(number);
            }
            previous = line.trim_end().chars().last().unwrap_or(previous);
        }
        module
    }

    fn add_import(&mut self, line: usize, statement: &str) {
        let parts = statement.strip_prefix("import {").and_then(|rest| rest.split_once("} from \""));
        let (names, path) = parts.unwrap_or_else(|| panic!("write import {{ a }} from \"b\", not {statement}"));
        let file = beside(&self.source.file, path.trim_end_matches("\";"));
        for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            self.imports.insert(name.to_owned(), (line, file.clone()));
        }
    }
}

/// Resolves a path that is relative to a file.
fn beside(file: &Path, relative: &str) -> PathBuf {
    let mut path = file.parent().unwrap().to_owned();
    for part in Path::new(relative).components() {
        match part {
            Component::ParentDir => assert!(path.pop(), "{relative} leaves the repository"),
            Component::Normal(name) => path.push(name),
            _ => {}
        }
    }
    path
}

/// Removes comments, and empties strings and regular expressions. Keeps the line breaks, and the
/// code inside templates.
fn code_of(text: &str) -> String {
    let mut code = String::new();
    // For each open brace: whether it is the `${` of a template.
    let mut braces = Vec::new();
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        let ends: &[&str] = match c {
            '/' if rest.starts_with('/') => &["\n"],
            '/' if rest.starts_with('*') => &["*/"],
            // No value precedes it, so it is no division.
            '/' if code.trim_end().ends_with(['(', ',', '=', ':']) => &["/"],
            '"' => &["\""],
            '\'' => &["'"],
            '`' => &["`", "${"],
            '}' if braces.pop() == Some(true) => &["`", "${"],
            _ => {
                braces.extend((c == '{').then_some(false));
                code.push(c);
                continue;
            }
        };
        let (skipped, end) = skip_to(rest, ends);
        rest = &rest[skipped.len()..];
        braces.extend((end == "${").then_some(true));
        if !matches!(end, "\n" | "*/") {
            code.push('"');
        }
        code.extend(skipped.matches('\n'));
    }
    code
}

/// Returns the text up to and with the first of `ends` that no backslash escapes, and that end.
fn skip_to<'a>(text: &'a str, ends: &[&'static str]) -> (&'a str, &'static str) {
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        if let Some(end) = ends.iter().find(|end| !escaped && text[at..].starts_with(**end)) {
            return (&text[..at + end.len()], end);
        }
        escaped = !escaped && c == '\\';
    }
    (text, "")
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns the name that a line defines at the top level, where lines are not indented.
fn defined_name(line: &str) -> Option<&str> {
    let keywords = ["const ", "let ", "function ", "async function ", "class "];
    let rest = keywords.iter().find_map(|keyword| line.strip_prefix(keyword))?;
    rest.split(|c| !is_in_name(c)).next()
}

/// Returns the names in a line of code, except properties (`a.name`) and keys (`{ name: a }`).
/// `previous` is the last character of the code before the line.
fn variables(line: &str, previous: char) -> Vec<&str> {
    let mut names = Vec::new();
    let mut end = 0;
    while let Some(start) = line[end..].find(is_in_name).map(|at| end + at) {
        end = line[start..].find(|c| !is_in_name(c)).map_or(line.len(), |at| start + at);
        let before = line[..start].trim_end();
        let is_property = before.ends_with('.') && !before.ends_with("...");
        let is_key = matches!(before.chars().last().unwrap_or(previous), '{' | ',') && line[end..].starts_with(':');
        if !is_property && !is_key {
            names.push(&line[start..end]);
        }
    }
    names
}

/// Returns what is wrong with the imports of a page's modules, which are given in their order.
fn import_breaches(sources: &[Source]) -> Vec<Breach> {
    let modules = sources.iter().map(Module::parse).collect::<Vec<_>>();
    let mut found = Vec::new();
    for (at, module) in modules.iter().enumerate() {
        let mut breach = |line: usize, what: String| found.push(module.source.breach(line, what));
        for (name, (line, file)) in &module.imports {
            match modules[..at].iter().find(|earlier| earlier.source.file == *file) {
                None => breach(*line, format!("{} is no earlier module of the page", file.display())),
                Some(from) if !from.exported.contains(name) => breach(*line, format!("{name} is not exported")),
                Some(_) if !module.used.contains_key(name) => breach(*line, format!("{name} is not used")),
                Some(_) => {}
            }
        }
        for other in modules.iter().filter(|other| other.source.file != module.source.file) {
            let file = other.source.file.display();
            for name in other.defined.keys() {
                if let Some(line) = module.defined.get(name) {
                    breach(*line, format!("{name} is also defined in {file}"));
                } else if let Some(line) = module.used.get(name).filter(|_| !module.imports.contains_key(name)) {
                    breach(*line, format!("{name} is a name of {file}: import it, or choose another name"));
                }
            }
        }
    }
    found
}

/// Returns the gone words in a file's names, comments and texts, and the comments that are too wide.
fn word_breaches(source: &Source) -> Vec<Breach> {
    let mut found = Vec::new();
    for (number, line) in source.lines() {
        // A property of CSS is not ours to rename.
        let ours = line.replace("letter-spacing", "");
        let mut spaced = String::new();
        for (c, before) in ours.chars().zip(" ".chars().chain(ours.chars())) {
            spaced.extend((c.is_ascii_uppercase() && before.is_ascii_lowercase()).then_some(' '));
            spaced.push(c.to_ascii_lowercase());
        }
        for word in spaced.split(|c: char| !c.is_ascii_alphabetic()) {
            let gone = GONE_WORDS.iter().find(|(gone, _)| word == *gone || word.strip_suffix('s') == Some(*gone));
            found.extend(gone.map(|(_, instead)| source.breach(number, format!("{word}: say {instead}"))));
        }
        let is_comment = ["//", "/*", "* "].iter().any(|start| line.trim_start().starts_with(start));
        let columns = line.chars().count();
        if is_comment && columns > COMMENT_COLUMNS_MAX {
            found.push(source.breach(number, format!("a comment of {columns} columns")));
        }
    }
    found
}

/// Returns the files with one of these extensions that a Rust file includes, in order.
fn included(page: &str, extensions: &[&str]) -> Vec<Source> {
    let text = read(page);
    let paths = text.split("include_str!(\"").skip(1).filter_map(|rest| rest.split('"').next());
    let paths = paths.filter(|path| extensions.iter().any(|extension| path.ends_with(extension)));
    let files = paths.map(|path| beside(Path::new(page), path).display().to_string());
    let sources = files.map(|file| Source::new(&file, &read(&file))).collect::<Vec<_>>();
    assert!(sources.len() > 5, "{page} includes only {} files", sources.len());
    sources
}

#[test]
fn each_module_imports_exactly_what_it_uses() {
    assert_none(PAGES.iter().flat_map(|page| import_breaches(&included(page, &[".js"]))).collect());
}

#[test]
fn the_pages_are_in_plain_words() {
    let sources = PAGES.iter().flat_map(|page| included(page, &[".js", ".css", ".html"]));
    assert_none(sources.flat_map(|source| word_breaches(&source)).collect());
}

#[test]
fn planted_import_breaches_are_found() {
    let found = |text: &str| {
        let sources = [
            Source::new("web/a.js", "export const shared = 1;\nasync function hidden() {}\n"),
            Source::new("page/b.js", text),
            Source::new("page/c.js", "export let later = 2;\n"),
        ];
        import_breaches(&sources).into_iter().map(|breach| breach.what).collect::<Vec<_>>().join("\n")
    };
    let planted = [
        ("f(shared);", "shared is a name of web/a.js"),
        ("f(...shared);", "shared is a name of"),
        ("f({ shared });", "shared is a name of"),
        ("f(a ? shared : b);", "shared is a name of"),
        ("f(`a ${g({ b: `${c}` }) + hidden()}`);", "hidden is a name of"),
        ("f(/\"/, a / 2, later, \"\\\"\", b / 2);", "later is a name of"),
        ("import { hidden } from \"../web/a.js\";\nhidden();", "hidden is not exported"),
        ("import { shared } from \"../web/a.js\";", "shared is not used"),
        ("import { shared } from \"./a.js\";\nf(shared);", "page/a.js is no earlier module"),
        ("import { later } from \"./c.js\";\nf(later);", "page/c.js is no earlier module"),
        ("function hidden() {}", "hidden is also defined in web/a.js"),
    ];
    for (text, expected) in planted {
        assert!(found(text).contains(expected), "{text}: {}", found(text));
    }
    let allowed = [
        "import {\n  shared,\n} from \"../web/a.js\";\nf(shared);",
        "f(a.shared, a?.hidden, { later: 1,\n  shared: 2 });",
        "// shared\n/* hidden\n later */ f(\"shared\", `hidden ${a} later`, /shared/);\n",
    ];
    for text in allowed {
        assert_eq!(found(text), "", "{text}");
    }
}

#[test]
fn planted_words_are_found() {
    let count = |text: &str| word_breaches(&Source::new("a.js", text)).len();
    assert_eq!(["drawSituation();", ".tl-lanes {}", "// It was told.", "untold(plane);"].map(count), [1, 1, 1, 0]);
    assert_eq!(count(&format!(" * {}", "w".repeat(COMMENT_COLUMNS_MAX))), 1);
}

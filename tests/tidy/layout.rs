//! The rules of layout that rustfmt does not enforce: the width of strings, comments and macros,
//! and one binding for each `let`.

use super::{Source, Violation, assert_none, read, root, text_files};

const COLUMNS_MAX: usize = 100;

/// Returns the length of the comment or literal at the start of `text`, if there is one.
fn comment_or_literal_len(text: &str) -> Option<usize> {
    let end_of = |end: &str, from: usize| Some(from + text[from..].find(end)? + end.len());
    match text.as_bytes() {
        [b'/', b'/', ..] => end_of("\n", 2).or(Some(text.len())),
        [b'/', b'*', ..] => end_of("*/", 2),
        [b'\'', b'\\', _, ..] => end_of("'", 3),
        [b'\'', _, b'\'', ..] => Some(3),
        [b'r', rest @ ..] => {
            let hashes = rest.iter().take_while(|byte| **byte == b'#').count();
            if rest.get(hashes) != Some(&b'"') {
                return None;
            }
            end_of(&format!("\"{}", "#".repeat(hashes)), hashes + 2)
        }
        [b'"', rest @ ..] => {
            let mut at = 0;
            while *rest.get(at)? != b'"' {
                at += if rest[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 2)
        }
        _ => None,
    }
}

/// Replaces comments and literals with spaces. All lines keep their numbers.
pub fn code_only(mut text: &str) -> String {
    let mut code = String::new();
    while let Some(first) = text.chars().next() {
        if let Some(len) = comment_or_literal_len(text) {
            code.extend(text[..len].chars().map(|c| if c == '\n' { c } else { ' ' }));
            text = &text[len..];
        } else {
            code.push(first);
            text = &text[first.len_utf8()..];
        }
    }
    code
}

/// Returns the code after the tuple at the start of `code`, if there is one.
fn after_tuple(code: &str) -> Option<&str> {
    let inside = code.strip_prefix('(')?;
    let mut depth = 0;
    let mut has_comma = false;
    for (at, c) in inside.char_indices() {
        match c {
            ')' if depth == 0 => return has_comma.then(|| inside[at + 1..].trim_start()),
            ',' if depth == 0 => has_comma = true,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Strips a leading `(a, b) = (x, y)` or `(a, b) = Default::default()`, and returns the rest.
fn after_tuple_assignment(code: &str) -> Option<&str> {
    let mut rest = after_tuple(code)?;
    if let Some(types) = rest.strip_prefix(": ") {
        rest = after_tuple(types)?;
    }
    let value = rest.strip_prefix('=')?.trim_start();
    value.strip_prefix("Default::default()").or_else(|| after_tuple(value))
}

fn violations(source: &Source) -> Vec<Violation> {
    let mut found = Vec::new();
    for (number, line) in source.lines() {
        let columns = line.chars().count();
        if columns > COLUMNS_MAX {
            found.push(source.violation(number, format!("{columns} columns; break the line")));
        }
    }

    let code = code_only(&source.text);
    for (at, _) in code.match_indices('(') {
        let Some(rest) = after_tuple_assignment(&code[at..]) else { continue };
        let is_type = code[..at].trim_end().ends_with(':');
        // `if let` and `let … else` continue after the tuple. They match several values together.
        if !is_type && rest.starts_with([';', ',', '}', ')']) {
            let number = code[..=at].lines().count();
            found.push(source.violation(number, "bind or assign each value in its own statement"));
        }
    }
    found
}

#[test]
fn lines_fit_and_each_statement_binds_one_value() {
    assert!(read("rustfmt.toml").contains(&format!("max_width = {COLUMNS_MAX}\n")));
    let directories = ["src", "tests", "benches", "examples"].map(|name| root().join(name));
    let files = directories.iter().flat_map(|directory| text_files(directory));
    let rust = files.filter(|source| source.file.extension().is_some_and(|ending| ending == "rs"));
    assert_none(rust.flat_map(|source| violations(&source)).collect());
}

#[test]
fn deliberate_violations_are_detected() {
    let lines = |text: &str| {
        let found = violations(&Source::new("src/new.rs", &format!("//! A file.\n{text}\n")));
        found.iter().map(|violation| violation.line).collect::<Vec<_>>()
    };
    let invalid = [
        &format!("// {}", "w".repeat(COLUMNS_MAX - 2)),
        &format!("let text = \"{}\";", "w".repeat(COLUMNS_MAX)),
        "let (a, mut b) = (f(1, 2), \")\");",
        "let (a, b) =\n    (x, y);",
        "let (a, b): (u8, u8) = (\n    x,\n    y,\n);",
        "let (a, b) = Default::default();",
        "(self.a, self.b) = ('\"', '\\'');",
        "Some(x) => (a, b) = (x, r\"\\\"),",
    ];
    for text in invalid {
        assert_eq!(lines(text), [2], "{text}");
    }

    let allowed = [
        &"é".repeat(COLUMNS_MAX),
        "let (sender, receiver) = channel();",
        "let (a, b) = (self.split)(x, y);",
        "let (a, b) = (x, y).max(other);",
        "let pair: (u8, u8) = (x, y);",
        "let is_same = (a, b) == (x, y);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "if let (Some(a), true) = (x, y) {}",
        "// let (a, b) = (x, y);",
        "let script = r#\"\" (a, b) = (x, y);\"#;",
    ];
    for text in allowed {
        assert!(lines(text).is_empty(), "{text}");
    }
}

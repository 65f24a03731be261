//! Sizes, names, comments and cited rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use super::layout::code_only;
use super::{Source, Violation, assert_none, product_sources, protocol, read, root, sources};

const FILE_LINES_MAX: usize = 700;
/// Non-standard words that are banned from identifiers, each with the term to use instead. The
/// glossary is in docs/internals/architecture.md.
const BANNED_WORDS: &[(&str, &str)] = &[
    ("acquit", "pass"),
    ("adoption", "handover"),
    ("aim", "target"),
    ("belief", "lease validity"),
    ("convict", "detect"),
    ("convicted", "detected"),
    ("course", "fault plan"),
    ("door", "admission"),
    ("expelled", "removed"),
    ("founded", "bootstrapped"),
    ("founder", "initial member"),
    ("founders", "initial members"),
    ("harm", "fault action"),
    ("hearing", "heartbeats"),
    ("keeper", "lease holder, or a more specific term"),
    ("lane", "connection"),
    ("lens", "visibility"),
    ("letter", "message"),
    ("luggage", "body bytes"),
    ("mend", "fix"),
    ("misused", "usage error"),
    ("moment", "instant"),
    ("nursery", "child spawner"),
    ("office", "message router"),
    ("papers", "TLS files"),
    ("parcel", "message"),
    ("patience", "timeout"),
    ("planted", "injected"),
    ("pulse", "leader status"),
    ("refuse", "reject"),
    ("rival", "competitor"),
    ("rivals", "competitors"),
    ("scene", "run context"),
    ("seat", "permit"),
    ("settle", "resolve conflicts"),
    ("situation", "active faults"),
    ("story", "timeline"),
    ("stranger", "outsider"),
    ("strangers", "rejected"),
    ("tidings", "notices"),
    ("told", "event, or reply"),
    ("trail", "change log"),
    ("vouch", "lease timer"),
    ("welcome", "handshake"),
    ("witness", "gap check"),
];
/// Names that each module may define for itself.
const COMMON_TYPES: &[&str] = &["Config", "Error"];

/// Returns the rules that a file breaks.
fn violations(source: &Source, rules: &BTreeSet<String>) -> Vec<Violation> {
    let mut found = Vec::new();
    let count = source.text.lines().count();
    if count > FILE_LINES_MAX {
        found.push(source.violation(0, format!("{count} lines; split it by subject")));
    }
    for ((number, line), code) in source.lines().zip(code_only(&source.text).lines()) {
        for rule in cited(line).filter(|rule| !rules.contains(*rule)) {
            found.push(
                source.violation(number, format!("docs/internals/protocol has no rule {rule}")),
            );
        }
        let banned = |word: &String| BANNED_WORDS.iter().find(|(banned, _)| word == banned);
        for (word, instead) in words(code).iter().filter_map(banned) {
            found.push(source.violation(number, format!("{word} in a name: use {instead}")));
        }
        if comment_words(line).any(|word| word.eq_ignore_ascii_case("told")) {
            found.push(
                source.violation(number, "told in a comment: use notified, received or reported"),
            );
        }
    }
    found
}

/// Returns the words of all names in a line of code, in lower case.
fn words(line: &str) -> Vec<String> {
    // A product's name, not the word "keeper".
    let code = line.replace("ZooKeeper", "Zookeeper");
    let mut words = vec![String::new()];
    let mut was_lower = false;
    for c in code.chars() {
        if !c.is_ascii_alphabetic() || (c.is_ascii_uppercase() && was_lower) {
            words.push(String::new());
        }
        if c.is_ascii_alphabetic() {
            words.last_mut().unwrap().push(c.to_ascii_lowercase());
        }
        was_lower = c.is_ascii_lowercase();
    }
    words
}

/// Returns the words after the first `//` of a line.
fn comment_words(line: &str) -> impl Iterator<Item = &str> {
    let comment = line.split_once("//").map_or("", |(_, comment)| comment);
    comment.split(|c: char| !c.is_ascii_alphabetic())
}

/// Returns the public types of a file, with their lines.
fn public_types(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let is_kind = |word: &str| matches!(word, "struct" | "enum" | "trait" | "type");
    source.lines().filter_map(move |(number, line)| {
        let (kind, rest) = line.strip_prefix("pub ")?.split_once(' ')?;
        let name = rest.split(|c: char| !c.is_alphanumeric()).next()?;
        (is_kind(kind) && !COMMON_TYPES.contains(&name)).then_some((number, name))
    })
}

/// Returns a violation for each public type whose name is also defined in another file.
fn defined_twice(sources: &[Source]) -> Vec<Violation> {
    let mut places = BTreeMap::<&str, Vec<(&Source, usize)>>::new();
    for source in sources {
        for (number, name) in public_types(source) {
            places.entry(name).or_default().push((source, number));
        }
    }
    let twice = places.into_iter().filter(|(_, places)| places.len() > 1);
    let violation = |name, (source, number): &(&Source, usize)| {
        source.violation(*number, format!("{name} is defined twice"))
    };
    twice
        .flat_map(|(name, places)| {
            places.iter().map(|place| violation(name, place)).collect::<Vec<_>>()
        })
        .collect()
}

/// Returns the paths below `src` that a page mentions.
fn named_paths(page: &str) -> impl Iterator<Item = &str> {
    page.split('`').skip(1).step_by(2).filter(|word| word.starts_with("src/"))
}

/// Returns the rules that a line cites, as in "protocol A5".
fn cited(line: &str) -> impl Iterator<Item = &str> {
    let after = line.split("protocol ").skip(1);
    after
        .map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default())
        .filter(|word| {
            let (letter, number) = word.split_at(word.len().min(1));
            matches!(letter, "A" | "C" | "G" | "H" | "M" | "S" | "T" | "V")
                && !number.is_empty()
                && number.bytes().all(|byte| byte.is_ascii_digit())
        })
}

/// Returns the ids of the protocol's rules.
fn rules(page: &str) -> BTreeSet<String> {
    protocol::rules(page).iter().map(|rule| rule.id.to_owned()).collect()
}

#[test]
fn every_file_follows_the_style_rules() {
    let chapters = test_kit::pages("docs/internals/protocol");
    let protocol: String = chapters.iter().map(|page| fs::read_to_string(page).unwrap()).collect();
    let rules = rules(&protocol);
    assert!(rules.len() > 20, "{rules:?}");
    let files = ["src", "tests", "benches"].into_iter().flat_map(sources);
    // Skip the tidy tests, which contain the banned words and deliberate violations.
    let checked = files.filter(|source| !source.file.starts_with("tests/tidy"));
    assert_none(checked.flat_map(|source| violations(&source, &rules)).collect());
}

#[test]
fn public_type_names_are_unique_in_each_crate() {
    for directory in
        ["src/api", "src/gossip", "src/client", "src/server", "src/check", "src/referee", "src/cli"]
    {
        assert_none(defined_twice(&product_sources(directory)));
    }
}

/// Every change to the core must happen inside a step, which then resolves conflicts and notifies
/// peers and watchers. Other files therefore borrow only the state that they change, instead of
/// adding methods to `Core`.
#[test]
fn the_gossip_core_has_one_file() {
    let others =
        sources("src/gossip").into_iter().filter(|source| !source.file.ends_with("gossip/core.rs"));
    let implement =
        |source: &Source| source.lines().any(|(_, line)| line.starts_with("impl Core "));
    assert_eq!(
        others.filter(implement).map(|source| source.file).collect::<Vec<_>>(),
        Vec::<PathBuf>::new()
    );
}

#[test]
fn the_architecture_page_lists_every_directory_under_src_and_only_paths_that_exist() {
    let page = read("docs/internals/architecture.md");
    let named = named_paths(&page).collect::<BTreeSet<_>>();
    let gone = named.iter().filter(|path| !root().join(path).exists()).collect::<Vec<_>>();
    assert_eq!(gone, Vec::<&&str>::new(), "the page lists paths that do not exist");
    let entries = fs::read_dir(root().join("src")).unwrap();
    let directories = entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    let names =
        directories.map(|path| format!("{}/", path.strip_prefix(root()).unwrap().display()));
    let missing = names.filter(|name| !named.contains(name.as_str())).collect::<Vec<_>>();
    assert_eq!(missing, Vec::<String>::new(), "the page omits these directories");
}

/// The modules of a page share one scope (`src/web/lib.rs`). A browser rejects a second constant
/// with the same name, but a second function silently replaces the first.
#[test]
fn no_page_defines_a_javascript_function_twice() {
    for page in ["src/server/live_page/mod.rs", "src/referee/report/page.rs"] {
        let text = read(page);
        let mut names = BTreeSet::new();
        for module in text.split('"').filter(|path| path.ends_with(".js")) {
            let script = fs::read_to_string(root().join(page).with_file_name(module)).unwrap();
            for line in script.lines() {
                let line = line.trim_start_matches("export ").trim_start_matches("async ");
                if let Some((name, _)) =
                    line.strip_prefix("function ").and_then(|rest| rest.split_once('('))
                {
                    assert!(names.insert(name.to_owned()), "{module} defines {name} again");
                }
            }
        }
        assert!(names.len() > 20, "{page} has only {names:?}");
    }
}

#[test]
fn deliberate_violations_are_detected() {
    let rules = rules("# Page\n### A1. Who counts\n\nwords\n### T2. Check\n");
    let count = |text: &str| violations(&Source::new("src/model/new.rs", text), &rules).len();
    assert_eq!(count("/// Decides (protocol A1, protocol T2). A protocol A word."), 0);
    assert_eq!(count("// see protocol A9"), 1);
    assert_eq!(count(&"let x = 1;\n".repeat(701)), 1);
    assert_eq!(count("let text = \"wait a \\\n    moment\"; let door = 1;"), 1);
    assert_eq!(
        (count("fn is_told(x: ToldTwice)"), count("let untold = \"told\"; // untold")),
        (2, 0)
    );
    assert_eq!((count("/// Told twice."), count("let x = 1; // The watcher was told.")), (1, 1));
    let twice =
        ["pub struct Lease;", "pub enum Lease {", "pub struct Error;", "pub type Error = ();"];
    let files = ["src/a.rs", "src/b.rs", "src/a.rs", "src/b.rs"].iter().zip(twice);
    assert_eq!(
        defined_twice(&files.map(|(file, text)| Source::new(file, text)).collect::<Vec<_>>()).len(),
        2
    );
}

//! Imports point downwards. Cargo keeps that between the crates, and these tests inside them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::{Breach, Source, assert_none, product_sources, read};

/// The layers of the crates, and which layers of its crate each may import.
const LAYERS: &[(&str, &[&str])] = &[
    ("api/connection_table", &[]),
    ("api/model", &[]),
    ("api/wire", &["model"]),
    ("api/memory", &["model"]),
    ("agent/index", &[]),
    ("agent/health", &[]),
    ("agent/catalog", &["index", "health"]),
    ("agent/config", &["catalog"]),
    ("agent/budget", &["config"]),
    ("agent/listener", &[]),
    ("agent/metrics", &[]),
    ("agent/dns", &["config", "listener", "metrics", "catalog"]),
    ("agent/registrations", &["budget", "config", "metrics", "health", "catalog"]),
    (
        "agent/consul",
        &["budget", "config", "index", "listener", "metrics", "health", "catalog", "registrations"],
    ),
    (
        "agent/agent",
        &["budget", "listener", "config", "metrics", "catalog", "registrations", "dns", "consul"],
    ),
    ("server/registry", &[]),
    ("server/cluster", &["registry"]),
    ("server/messages", &["registry"]),
    ("server/budget", &[]),
    ("server/room", &[]),
    ("server/flaws", &[]),
    ("server/feed", &["budget", "registry"]),
    ("server/log_queue", &[]),
    ("server/panics", &["log_queue"]),
    ("server/live_page", &[]),
    ("server/metrics", &["cluster", "log_queue"]),
    ("server/world", &["panics"]),
    ("server/net", &["panics", "world"]),
    ("server/gossip", &["budget", "room", "registry", "cluster", "feed", "net", "panics", "world"]),
    (
        "server/raft",
        &[
            "budget", "room", "registry", "cluster", "feed", "metrics", "net", "panics", "world",
            "flaws",
        ],
    ),
    ("server/delivery", &["registry", "messages", "net"]),
    ("server/service", &["budget", "registry", "messages", "cluster", "metrics"]),
    (
        "server/http",
        &[
            "budget",
            "registry",
            "messages",
            "cluster",
            "service",
            "metrics",
            "panics",
            "live_page",
            "world",
        ],
    ),
    (
        "server/node",
        &[
            "registry", "messages", "cluster", "feed", "metrics", "net", "gossip", "raft",
            "delivery", "service", "http", "panics", "world", "budget", "room", "flaws",
        ],
    ),
    ("check/call", &[]),
    ("check/hash", &[]),
    ("check/spec", &["hash"]),
    ("check/model", &["spec"]),
    ("check/search", &["call", "hash", "spec"]),
    ("check/specs", &["call", "hash", "spec", "search"]),
    ("check/formats", &["call", "spec", "search", "specs"]),
    ("check/examples", &[]),
    ("check/tests", &[]),
    ("web/bundle", &[]),
    ("referee/web", &[]),
    ("referee/run", &[]),
    ("referee/machine", &["run"]),
    ("referee/formats", &["run"]),
    ("referee/saved", &["run", "formats"]),
    ("referee/analysis", &["run", "formats"]),
    ("referee/promises", &["run", "saved", "analysis"]),
    ("referee/report", &["run", "formats", "saved", "analysis", "promises", "web"]),
    ("referee/check", &["run", "formats", "analysis"]),
    ("referee/compare", &["run", "formats", "saved"]),
    ("referee/systems", &["run", "formats", "report"]),
];
/// The crates whose files are one layer.
const FLAT: &[&str] = &["gossip", "client", "cli", "main", "patches", "process"];

/// What files may not use, by the beginning of their path below `src`.
const FORBIDDEN_WORDS: &[(&str, &[&str], &str)] = &[
    ("api/", IO, "it has no I/O"),
    ("server/raft/table/", IO, "replicas would differ if anything but the log decided"),
    (
        "server/raft/election/machine.rs",
        &["async", "::now", ".elapsed()", "World"],
        "its driver does the I/O",
    ),
    (
        "server/raft/state_machine.rs",
        CLOCKS,
        "replicas would differ if anything but the log decided",
    ),
    ("server/http/", UNCHECKED, "a route calls the service, which checks the caller"),
    ("referee/run/", CLIENT, "only a system knows how it is called"),
    ("referee/analysis/", CLIENT, "only a system knows how it is called"),
    (
        "referee/systems/",
        &["quorate_client::Client"],
        "a client that records a history never retries",
    ),
];
pub const IO: &[&str] = &[
    "tokio::",
    "axum::",
    "sled::",
    "openraft::",
    "rand::",
    "SystemTime",
    "Instant",
    "std::fs",
    "std::net",
];
const CLOCKS: &[&str] = &["SystemTime", "wall_ms", "rand::"];
/// The parts of a node that check no permission, and the ways to make up a caller.
const UNCHECKED: &[&str] = &[
    "Registry",
    "Messaging",
    "dyn Cluster",
    "Backends",
    "CommandOptions",
    "Principal::with",
    "Credentials",
];
const CLIENT: &[&str] = &["quorate_client"];

/// The files that import each other in a cycle, and why no type can simply move to end it.
const KNOWN_CYCLES: &[(&[&str], &str)] = &[(
    &["server/net/handshake", "server/net/links"],
    "the links dial and accept by the handshake, which reads and changes their shared state",
)];

/// Returns the crate's directory and the module that a file is. The program's crate is `src`
/// itself.
fn module_of(source: &Source) -> (String, Vec<String>) {
    let file: &Path = source.file.strip_prefix("src").unwrap();
    let parts = file.iter().map(|part| part.to_str().unwrap().trim_end_matches(".rs").to_owned());
    let mut module = parts.filter(|part| part != "mod" && part != "lib").collect::<Vec<_>>();
    let directory = if module[0] == "cli" { "cli".to_owned() } else { module.remove(0) };
    (directory, module)
}

/// Returns every path that a line names, from the crate's root on.
fn paths(line: &str, module: &[String]) -> Vec<String> {
    let is_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let pieces = line.split(|c| !is_path(c));
    let absolute = pieces.filter_map(|piece| {
        if let Some(path) = piece.strip_prefix("crate::") {
            return Some(path.to_owned());
        }
        // A module inside a file uses one `super` more than the file. Its path then begins further
        // up, where fewer imports are allowed.
        let rest = piece.strip_prefix("super::")?.trim_start_matches("super::");
        let base = &module[..module.len().saturating_sub(piece.matches("super::").count())];
        Some(base.iter().map(String::as_str).chain([rest]).collect::<Vec<_>>().join("::"))
    });
    absolute.collect()
}

/// Returns the lines of a file that are code, up to its tests.
pub fn code(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let lines = source.lines().take_while(|(_, line)| *line != "mod tests {");
    lines
        .map(|(number, line)| (number, line.trim_start()))
        .filter(|(_, line)| !line.starts_with("//"))
}

fn breaches(source: &Source) -> Vec<Breach> {
    let (directory, module) = module_of(source);
    let Some(layer) = module.first().filter(|_| !FLAT.contains(&directory.as_str())) else {
        return Vec::new();
    };
    let layer_named =
        |name: &str| LAYERS.iter().find(|(known, _)| *known == format!("{directory}/{name}"));
    let Some((_, allowed)) = layer_named(layer) else {
        return vec![source.breach(0, format!("{layer} is no layer: see docs/architecture.md"))];
    };
    let file = source.file.strip_prefix("src").unwrap().to_str().unwrap();
    let mut found = Vec::new();
    let mut breach = |line: usize, what: String| found.push(source.breach(line, what));
    for (number, code) in code(source) {
        if code.contains("crate::{") || code.contains("crate::*") {
            breach(number, "import each layer in a line of its own".to_owned());
        }
        if ["cfg(feature", "cfg(any(feature", "cfg(all(feature"]
            .iter()
            .any(|cfg| code.contains(cfg))
            && !code.contains("\"flaws\"")
        {
            breach(
                number,
                "only lib.rs and the command line depend on features other than flaws".to_owned(),
            );
        }
        for path in paths(code, &module) {
            let target = path.split("::").next().unwrap_or_default();
            if target != layer && layer_named(target).is_some() && !allowed.contains(&target) {
                breach(number, format!("{layer} may not import {target}"));
            }
        }
        for (prefix, words, why) in
            FORBIDDEN_WORDS.iter().filter(|(prefix, ..)| file.starts_with(prefix))
        {
            for word in words.iter().filter(|word| code.contains(**word)) {
                breach(number, format!("{prefix} may not use {word}: {why}"));
            }
        }
    }
    found
}

/// Returns the sets of files that import each other in a cycle, by their paths below `src`.
fn cycles(sources: &[Source]) -> BTreeSet<Vec<String>> {
    // A directory's `mod.rs` names all of its files.
    let files = sources
        .iter()
        .filter(|source| !source.file.ends_with("mod.rs") && !source.file.ends_with("lib.rs"));
    let files = files.map(|source| (module_of(source), source)).collect::<Vec<_>>();
    let name = |source: &Source| {
        source.file.strip_prefix("src").unwrap().with_extension("").display().to_string()
    };
    let mut imports = BTreeMap::new();
    for ((directory, module), source) in &files {
        let paths = code(source).flat_map(|(_, code)| paths(code, module)).collect::<Vec<_>>();
        let uses = |other: &str| {
            paths.iter().any(|path| path == other || path.starts_with(&format!("{other}::")))
        };
        let used = files.iter().filter(|((of, other), _)| {
            of == directory && other != module && uses(&other.join("::"))
        });
        imports.insert(name(source), used.map(|(_, source)| name(source)).collect::<Vec<_>>());
    }
    let reached_from = |file: &String| {
        let mut reached = BTreeSet::new();
        let mut open = vec![file];
        while let Some(next) = open.pop() {
            open.extend(imports[next].iter().filter(|used| reached.insert((*used).clone())));
        }
        reached
    };
    let reached = imports.keys().map(|file| (file, reached_from(file))).collect::<BTreeMap<_, _>>();
    let cycle_of = |file: &String| {
        reached[file].iter().filter(|other| reached[other].contains(file)).cloned().collect()
    };
    imports.keys().map(cycle_of).filter(|cycle: &Vec<String>| !cycle.is_empty()).collect()
}

#[test]
fn imports_point_downwards() {
    assert_none(product_sources("src").iter().flat_map(breaches).collect());
}

/// Returns all packages that a package needs with any feature, by `Cargo.lock`.
pub fn dependencies(lock: &str, package: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut open = vec![package.to_owned()];
    while let Some(next) = open.pop() {
        let sections = lock
            .split("[[package]]\n")
            .filter(|section| section.starts_with(&format!("name = \"{next}\"")));
        let names = sections
            .flat_map(str::lines)
            .filter_map(|line| line.strip_prefix(" \"")?.split([' ', '"']).next());
        open.extend(names.filter(|name| found.insert((*name).to_owned())).map(str::to_owned));
    }
    found
}

#[test]
fn neither_client_nor_referee_needs_the_server_or_its_libraries() {
    let lock = read("Cargo.lock");
    for library in ["quorate-server", "openraft", "sled", "axum", "clap"] {
        assert!(dependencies(&lock, "quorate").contains(library));
        for package in ["quorate-api", "quorate-client", "quorate-referee"] {
            assert!(!dependencies(&lock, package).contains(library), "{package} needs {library}");
        }
    }
    assert!(!dependencies(&lock, "quorate-server").contains("quorate-referee"));
}

#[test]
fn files_import_each_other_only_in_the_known_cycles() {
    let known = KNOWN_CYCLES
        .iter()
        .map(|(files, _)| files.iter().map(ToString::to_string).collect::<Vec<_>>());
    assert_eq!(cycles(&product_sources("src")), known.collect());
}

#[test]
fn the_checker_needs_no_other_crate_of_ours() {
    let needed = dependencies(&read("Cargo.lock"), "quorate-check");
    assert!(needed.contains("rayon"), "{needed:?}");
    assert!(!needed.iter().any(|name| name.starts_with("quorate")), "{needed:?}");
}

#[test]
fn a_planted_breach_is_found() {
    let planted = [
        ("api/model/query.rs", "use crate::wire::body::NamesBody;"),
        ("api/model/query.rs", "use std::time::Instant;"),
        ("server/raft/table/names.rs", "    let x = super::super::super::gossip::map::Map::new();"),
        ("server/gossip/map.rs", "use crate::raft::types::Request;"),
        ("server/gossip/map.rs", "fn f(x: crate::http::State) {}"),
        ("server/http/names.rs", "use crate::{raft, net};"),
        ("server/http/names.rs", "#[cfg(feature = \"referee\")]"),
        ("server/http/names.rs", "use crate::registry::Registry;"),
        ("server/service/calls.rs", "use crate::http::HttpState;"),
        ("server/net/links.rs", "use crate::cluster::Cluster;"),
        ("server/raft/state_machine.rs", "let at = UnixMillis(self.clock.wall_ms());"),
        ("server/attic/x.rs", ""),
        ("check/search/dfs.rs", "use crate::specs::names::NameSpec;"),
        ("referee/run/runner.rs", "use quorate_client::Caller;"),
        ("referee/systems/nodes.rs", "use quorate_client::Client;"),
    ];
    for (file, line) in planted {
        let found =
            breaches(&Source::new(&format!("src/{file}"), &format!("//! A file.\n{line}\n")));
        assert!(!found.is_empty(), "{file}: {line} was not found");
    }
    let allowed = [
        ("server/gossip/map.rs", "use crate::registry::Registry;"),
        ("server/gossip/map.rs", "// crate::raft is another layer"),
        ("cli/serve.rs", "use super::logging;"),
        ("api/model/query.rs", "use super::ident::Name;"),
    ];
    for (file, line) in allowed {
        let found = breaches(&Source::new(&format!("src/{file}"), line));
        assert!(found.is_empty(), "{file}: {line}: {}", found[0].what);
    }
    let files = ["use super::b::B;", "use super::c::C;", "use crate::gossip::b;", ""];
    let files = files.iter().zip(["a", "b", "c", "d"]);
    let files = files
        .map(|(text, name)| Source::new(&format!("src/server/gossip/{name}.rs"), text))
        .collect::<Vec<_>>();
    assert_eq!(
        cycles(&files),
        [vec!["server/gossip/b".to_owned(), "server/gossip/c".to_owned()]].into()
    );
    assert_eq!(cycles(&files[..1]), BTreeSet::new());
}

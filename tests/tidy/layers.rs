//! Checks that a layer imports only lower layers. Cargo enforces this between crates, and these
//! tests enforce it inside each crate.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::builds::crates;
use super::{Source, Violation, assert_none, product_sources, read};

/// Each layer, with the layers of the same crate that it may import.
const LAYERS: &[(&str, &[&str])] = &[
    ("api/injected_bugs", &[]),
    ("api/model", &[]),
    ("api/wire", &["model"]),
    ("api/memory", &["model"]),
    ("agent/index", &[]),
    ("agent/jitter", &[]),
    ("agent/private_file", &[]),
    ("agent/health", &[]),
    ("agent/catalog", &["index", "private_file", "health"]),
    ("agent/config", &["catalog"]),
    ("agent/budget", &["config"]),
    ("agent/listener", &[]),
    ("agent/metrics", &[]),
    ("agent/dns", &["config", "listener", "metrics", "catalog"]),
    ("agent/machine", &["jitter", "config", "metrics", "health", "catalog"]),
    (
        "agent/registrations",
        &["jitter", "private_file", "budget", "config", "metrics", "health", "catalog", "machine"],
    ),
    (
        "agent/consul",
        &[
            "budget",
            "config",
            "index",
            "private_file",
            "listener",
            "metrics",
            "health",
            "catalog",
            "machine",
            "registrations",
        ],
    ),
    (
        "agent/agent",
        &[
            "budget",
            "listener",
            "config",
            "metrics",
            "catalog",
            "machine",
            "registrations",
            "dns",
            "consul",
        ],
    ),
    ("table/credentials", &[]),
    ("table/command", &["credentials"]),
    ("table/state", &["credentials", "command"]),
    ("table/formats", &["credentials", "command", "state"]),
    ("table/proposal", &["command", "formats"]),
    ("table/snapshot", &["state", "formats"]),
    ("server/registry", &[]),
    ("server/credentials", &[]),
    ("server/cluster", &["registry", "credentials"]),
    ("server/messages", &["registry"]),
    ("server/limits", &["metrics"]),
    ("server/feed", &["limits", "registry"]),
    ("server/panics", &[]),
    ("server/live_page", &[]),
    ("server/metrics", &["cluster"]),
    ("server/env", &["panics"]),
    ("server/trust", &[]),
    ("server/net", &["panics", "env", "trust"]),
    ("server/gossip", &["limits", "registry", "cluster", "feed", "net", "panics", "env"]),
    (
        "server/raft",
        &[
            "limits",
            "registry",
            "cluster",
            "feed",
            "metrics",
            "net",
            "panics",
            "env",
            "credentials",
        ],
    ),
    ("server/delivery", &["registry", "messages", "net"]),
    (
        "server/service",
        &["limits", "registry", "messages", "cluster", "metrics", "trust", "credentials", "env"],
    ),
    (
        "server/http",
        &[
            "limits",
            "registry",
            "messages",
            "cluster",
            "service",
            "metrics",
            "panics",
            "live_page",
            "trust",
            "net",
            "env",
            "credentials",
        ],
    ),
    (
        "server/node",
        &[
            "registry",
            "messages",
            "cluster",
            "feed",
            "metrics",
            "net",
            "gossip",
            "raft",
            "delivery",
            "service",
            "http",
            "panics",
            "env",
            "limits",
            "trust",
            "credentials",
        ],
    ),
    ("client/clock", &[]),
    ("client/error", &[]),
    ("client/event", &["error"]),
    ("client/transport", &["clock", "error", "event"]),
    ("client/client", &["error", "event", "transport"]),
    ("client/hedge", &["error", "transport", "client"]),
    ("client/busy", &["error", "transport", "client"]),
    ("client/entries", &["error", "transport", "client"]),
    ("client/lookup", &["error", "event", "transport", "client", "entries"]),
    ("client/leases", &["clock", "error", "event", "transport", "client", "entries"]),
    ("client/watches", &["error", "event", "transport", "client", "entries"]),
    ("client/recipes", &["error", "event", "client", "entries", "leases", "watches"]),
    ("client/admin", &["error", "transport", "client"]),
    ("check/call", &[]),
    ("check/hash", &[]),
    ("check/spec", &["hash"]),
    ("check/model", &["spec"]),
    ("check/search", &["call", "hash", "spec"]),
    ("check/specs", &["call", "hash", "spec", "search"]),
    ("check/formats", &["call", "spec", "search", "specs"]),
    ("check/examples", &[]),
    ("check/tests", &[]),
    ("referee/shared", &[]),
    ("referee/plan", &["shared"]),
    ("referee/run", &["shared", "plan"]),
    ("referee/machine", &["shared"]),
    ("referee/formats", &["shared"]),
    ("referee/saved", &["shared", "formats"]),
    ("referee/analysis", &["shared", "formats"]),
    ("referee/guarantees", &["shared", "saved", "analysis"]),
    ("referee/report", &["shared", "formats", "saved", "analysis", "guarantees"]),
    ("referee/check", &["shared", "formats", "analysis"]),
    ("referee/compare", &["shared", "plan", "run", "formats", "saved"]),
    ("referee/systems", &["shared", "formats", "report"]),
];
/// The crates that are not divided into layers.
const FLAT: &[&str] = &["gossip", "cli", "input", "main", "process", "web"];

/// A path prefix below `src`, the words that are forbidden in those files, and the reason.
const FORBIDDEN_WORDS: &[(&str, &[&str], &str)] = &[
    ("api/", IO, "it has no I/O"),
    ("table/", IO, "replicas would diverge if their state depended on anything but the log"),
    (
        "server/raft/election/machine.rs",
        &["async", "::now", ".elapsed()", "Env"],
        "its driver does the I/O",
    ),
    (
        "server/raft/state_machine.rs",
        CLOCKS,
        "replicas would diverge if their state depended on anything but the log",
    ),
    ("server/http/", UNCHECKED, "routes must use the service, which checks permissions"),
    ("referee/shared/", CLIENT, "only the code in systems/ may depend on a client"),
    ("referee/plan/", CLIENT, "only the code in systems/ may depend on a client"),
    ("referee/run/", CLIENT, "only the code in systems/ may depend on a client"),
    ("referee/analysis/", CLIENT, "only the code in systems/ may depend on a client"),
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
/// The parts of a node that do not check permissions, and the ways to forge a client's identity.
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

/// The permitted import cycles, each with the reason why moving a type would not break it.
const KNOWN_CYCLES: &[(&[&str], &str)] = &[];

/// Returns the crate directory and the module path of a file. The binary's crate is `src` itself.
fn module_of(source: &Source) -> (String, Vec<String>) {
    let file: &Path = source.file.strip_prefix("src").unwrap();
    let parts = file.iter().map(|part| part.to_str().unwrap().trim_end_matches(".rs").to_owned());
    let mut module = parts.filter(|part| part != "mod" && part != "lib").collect::<Vec<_>>();
    let directory = if module[0] == "cli" { "cli".to_owned() } else { module.remove(0) };
    (directory, module)
}

/// Returns the `crate::` and `super::` paths in a line, relative to the crate root.
fn paths(line: &str, module: &[String]) -> Vec<String> {
    let is_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let pieces = line.split(|c| !is_path(c));
    let absolute = pieces.filter_map(|piece| {
        if let Some(path) = piece.strip_prefix("crate::") {
            return Some(path.to_owned());
        }
        // An inline module needs one more `super` than its file. Such a path is resolved one level
        // too high here, where fewer imports are allowed.
        let rest = piece.strip_prefix("super::")?.trim_start_matches("super::");
        let base = &module[..module.len().saturating_sub(piece.matches("super::").count())];
        Some(base.iter().map(String::as_str).chain([rest]).collect::<Vec<_>>().join("::"))
    });
    absolute.collect()
}

/// Returns the lines of a file, without comment lines and without its test module.
pub fn code(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let lines = source.lines().take_while(|(_, line)| *line != "mod tests {");
    lines
        .map(|(number, line)| (number, line.trim_start()))
        .filter(|(_, line)| !line.starts_with("//"))
}

fn violations(source: &Source) -> Vec<Violation> {
    let (directory, module) = module_of(source);
    let layer = match module.first() {
        Some(layer) if !FLAT.contains(&directory.as_str()) => layer,
        _ => return Vec::new(),
    };
    let layer_named =
        |name: &str| LAYERS.iter().find(|(known, _)| *known == format!("{directory}/{name}"));
    let Some((_, allowed)) = layer_named(layer) else {
        return vec![
            source.violation(
                0,
                format!("{layer} is not a layer: see docs/internals/architecture.md"),
            ),
        ];
    };
    let file = source.file.strip_prefix("src").unwrap().to_str().unwrap();
    let mut found = Vec::new();
    let mut violation = |line: usize, what: String| found.push(source.violation(line, what));
    for (number, code) in code(source) {
        if code.contains("crate::{") || code.contains("crate::*") {
            violation(number, "import each layer on a separate line".to_owned());
        }
        if ["cfg(feature", "cfg(any(feature", "cfg(all(feature"]
            .iter()
            .any(|cfg| code.contains(cfg))
            && !code.contains("\"injected-bugs\"")
        {
            violation(
                number,
                "only lib.rs and the command line depend on features other than injected-bugs"
                    .to_owned(),
            );
        }
        for path in paths(code, &module) {
            let target = path.split("::").next().unwrap_or_default();
            if target != layer && layer_named(target).is_some() && !allowed.contains(&target) {
                violation(number, format!("{layer} may not import {target}"));
            }
        }
        for (prefix, words, reason) in
            FORBIDDEN_WORDS.iter().filter(|(prefix, ..)| file.starts_with(prefix))
        {
            for word in words.iter().filter(|word| code.contains(**word)) {
                violation(number, format!("{prefix} may not use {word}: {reason}"));
            }
        }
    }
    found
}

/// Returns the sets of files that import each other in a cycle, by their paths below `src`.
fn cycles(sources: &[Source]) -> BTreeSet<Vec<String>> {
    // Skip `mod.rs` and `lib.rs`, which refer to all files of their directory.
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
    assert_none(product_sources("src").iter().flat_map(violations).collect());
}

#[test]
fn only_quorate_input_reads_the_files_of_users() {
    // These read the files of the operating system, or those that Quorate has written.
    const EXEMPT: &str = "input/ process/ agent/dns/system_resolver resolver/ \
        agent/registrations/file server/env/ server/metrics/exposition server/node/memory \
        referee/systems/clock referee/systems/damage referee/systems/leftovers \
        referee/systems/process agent/consul/last_reads";

    let mut found = Vec::new();
    for source in product_sources("src") {
        let file = source.file.strip_prefix("src").unwrap().to_str().unwrap();
        if file.ends_with("tests.rs") || EXEMPT.split(' ').any(|path| file.starts_with(path)) {
            continue;
        }
        for (number, code) in code(&source) {
            if ["fs::read(", "read_to_string(", "PemObject"].iter().any(|call| code.contains(call))
            {
                found.push(source.violation(number, "use quorate_input::Text or Pem"));
            }
        }
    }
    assert_none(found);
}

/// Returns the transitive dependencies of a package in `Cargo.lock`, which covers all features.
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
    // Its tests use the shared helpers, which its users do not get.
    let needed = crates(&["--package=quorate-check", "--all-features", "--edges=normal,build"]);
    let named = |prefix| needed.iter().filter(|line| line.starts_with(prefix)).count();
    assert_eq!((named("rayon "), named("quorate")), (1, 1), "{needed:?}");
}

#[test]
fn deliberate_violations_are_detected() {
    let invalid = [
        ("api/model/query.rs", "use crate::wire::body::NamesBody;"),
        ("api/model/query.rs", "use std::time::Instant;"),
        ("server/raft/lease/timers.rs", "let x = super::super::super::gossip::map::Map::new();"),
        ("table/state/names.rs", "use std::time::Instant;"),
        ("server/gossip/map.rs", "use crate::raft::types::Request;"),
        ("server/gossip/map.rs", "fn f(x: crate::http::State) {}"),
        ("server/http/handlers/names.rs", "use crate::{raft, net};"),
        ("server/http/handlers/names.rs", "#[cfg(feature = \"referee\")]"),
        ("server/http/handlers/names.rs", "use crate::registry::Registry;"),
        ("server/service/requests.rs", "use crate::http::HttpConfig;"),
        ("server/net/transport.rs", "use crate::cluster::Cluster;"),
        ("server/raft/state_machine.rs", "let at = UnixMillis(self.clock.wall_ms());"),
        ("server/attic/x.rs", ""),
        ("check/search/dfs.rs", "use crate::specs::names::NameSpec;"),
        ("referee/run/runner.rs", "use quorate_client::Caller;"),
        ("referee/systems/nodes.rs", "use quorate_client::Client;"),
    ];
    for (file, line) in invalid {
        let found =
            violations(&Source::new(&format!("src/{file}"), &format!("//! A file.\n{line}\n")));
        assert!(!found.is_empty(), "{file}: {line} was not found");
    }
    let allowed = [
        ("server/gossip/map.rs", "use crate::registry::Registry;"),
        ("server/gossip/map.rs", "// crate::raft is another layer"),
        ("cli/serve.rs", "use super::logging;"),
        ("api/model/query.rs", "use super::ident::Name;"),
    ];
    for (file, line) in allowed {
        let found = violations(&Source::new(&format!("src/{file}"), line));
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

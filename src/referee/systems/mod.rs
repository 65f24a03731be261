//! The systems that `--systems` can select. The referee can start each of them, send it operations,
//! and inject faults.
//!
//! What all systems share:
//!
//! - [`environment`]: the program, the directory, addresses, and fault support
//! - [`process`], [`network`], [`disk`], [`clock`]: what the nodes of a system run on, each with
//!   its faults
//! - [`delay_line`]: slow links between network namespaces
//! - [`power`]: the instant of a power failure, which it chooses by intercepting [`syscalls`]
//! - [`program`], [`messages`]: a user-supplied command, and its protocol of JSON lines
//! - [`calls`]: helpers for operation results
//! - [`leftovers`]: removes the data of a run that was killed
//!
//! The systems:
//!
//! - [`mod@quorate`]: our own nodes
//! - [`maelstrom`]: nodes that were written for Maelstrom
//! - [`external`]: real servers that a file describes, such as etcd
//! - [`teaching`]: small protocol implementations to read alongside their papers
//! - `injected_bugs`: systems with an injected bug, in test builds only

mod calls;
pub mod clock;
mod delay_line;
pub mod disk;
pub mod environment;
mod external;
#[cfg(any(test, feature = "injected-bugs"))]
mod injected_bugs;
pub mod leftovers;
mod maelstrom;
mod messages;
mod namespace;
pub mod network;
mod power;
pub mod process;
mod program;
pub mod quorate;
pub mod syscalls;
mod teaching;

use std::ffi::OsStr;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::environment::TestEnvironment;
pub use self::external::SystemFileError;
use quorate_api::Mode;

use self::external::{ExternalSystem, built_in};
use self::maelstrom::{Maelstrom, MaelstromWorkload};
use self::quorate::{ClientSetting, Quorate};
use crate::shared::system::System;

/// Locks a mutex whose data is consistent even after a panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Quorate's own systems: name, mode, and the consistency that clients request.
const OURS: [(&str, Mode, ClientSetting); 4] = [
    ("cp", Mode::Cp, ClientSetting::Default),
    ("ap", Mode::Ap, ClientSetting::Default),
    ("cp-stale", Mode::Cp, ClientSetting::StaleReads),
    ("ap-quorum", Mode::Ap, ClientSetting::Quorums),
];

/// `cp` behind the agent. It is described by a file, like the third-party systems.
const CP_AGENT: &str = "cp-agent";

/// Returns the system for one item of `--systems`, not started yet: a built-in name,
/// `maelstrom:COMMAND`, `maelstrom-broadcast:COMMAND` or `FILE.toml`. `NAME=` before the last three
/// gives them a name. The error is one line.
pub fn system_named(
    name: &str,
    environment: &TestEnvironment,
) -> Result<Box<dyn System>, SystemChoiceError> {
    #[cfg(any(test, feature = "injected-bugs"))]
    if let Some(system) = injected_bugs::system_named(name, environment) {
        return Ok(system);
    }
    if let Some((name, mode, setting)) = OURS.into_iter().find(|(known, ..)| *known == name) {
        let environment = environment.for_system(name);
        let name = name.to_owned();
        return Ok(Box::new(Quorate { name, mode, setting, flags: Vec::new(), environment }));
    }
    if let Some(model) = teaching::MODELS.iter().find(|model| model.name == name) {
        return Ok(Box::new(*model));
    }
    match ExternalSystem::built_in(name, environment) {
        Some(system) => Ok(Box::new(system)),
        None => users_system(name, environment),
    }
}

/// The reason why [`system_named`] rejected an item of `--systems`.
#[derive(Debug, thiserror::Error)]
pub enum SystemChoiceError {
    #[error("unknown system {given:?}; the built-in systems are {known}. For your own system, use \
        maelstrom:COMMAND, maelstrom-broadcast:COMMAND or FILE.toml", known = all_names())]
    Unknown { given: String },
    #[error("{given:?} needs a name that begins with a letter, as in mine={system}")]
    InvalidName { given: String, system: String },
    #[error("{given:?} needs a command, as in {given}./my-node")]
    MissingCommand { given: String },
    #[error(transparent)]
    File(#[from] SystemFileError),
}

fn users_system(
    given: &str,
    environment: &TestEnvironment,
) -> Result<Box<dyn System>, SystemChoiceError> {
    let named = given.split_once('=').filter(|(name, _)| !name.contains(['/', ':']));
    let (name, system) = named.map_or((None, given), |(name, system)| (Some(name), system));
    // The name becomes a directory.
    let name_or = |of_file: Option<&OsStr>| {
        let is_plain = |name: &&str| {
            name.starts_with(char::is_alphanumeric) && !name.contains(char::is_control)
        };
        let name = name.or(of_file.and_then(OsStr::to_str)).filter(is_plain).map(str::to_owned);
        name.ok_or_else(|| SystemChoiceError::InvalidName {
            given: given.to_owned(),
            system: system.to_owned(),
        })
    };
    let (workload, command) = match system.split_once(':') {
        Some(("maelstrom", command)) => (MaelstromWorkload::LinKv, command),
        Some(("maelstrom-broadcast", command)) => (MaelstromWorkload::Broadcast, command),
        _ if system.ends_with(".toml") => {
            let path = Path::new(system);
            return Ok(Box::new(ExternalSystem::read(
                &name_or(path.file_stem())?,
                path,
                environment,
            )?));
        }
        _ => return Err(SystemChoiceError::Unknown { given: given.to_owned() }),
    };
    let words = || command.split_whitespace().map(Path::new);
    let program = words().rfind(|word| word.is_file()).or(words().next());
    let program =
        program.ok_or_else(|| SystemChoiceError::MissingCommand { given: given.to_owned() })?;
    let name = name_or(program.file_name())?;
    Ok(Box::new(Maelstrom {
        environment: environment.for_system(&name),
        name,
        workload,
        command: command.to_owned(),
    }))
}

/// Returns the names of the built-in systems that are not our own nodes.
fn other_names() -> impl Iterator<Item = &'static str> {
    built_in::systems().map(|(name, _)| name).chain(teaching::MODELS.iter().map(|model| model.name))
}

/// Returns the names of all built-in systems, except those with injected bugs.
pub fn system_names() -> impl Iterator<Item = &'static str> {
    OURS.iter().map(|(name, ..)| *name).chain(other_names())
}

fn all_names() -> String {
    system_names().collect::<Vec<_>>().join(", ")
}

/// Returns whether the verdict on an item of `--systems` affects the exit code. This is true for
/// Quorate and the user's systems, and false for the other built-in systems.
pub fn decides(name: &str) -> bool {
    let others = other_names();
    #[cfg(any(test, feature = "injected-bugs"))]
    let others = others.chain([teaching::injected_bugs::FORGETS_FREE.name]);
    name == CP_AGENT || !others.into_iter().any(|other| other == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::about::about;
    use crate::shared::system::Guarantees;

    fn system(name: &str) -> Box<dyn System> {
        system_named(name, &TestEnvironment::new("quorate".into(), "runs".into())).unwrap()
    }

    #[test]
    fn every_listed_name_is_a_system_that_the_page_describes() {
        for name in all_names().split(", ") {
            assert_eq!(system(name).name(), name);
            let has_own =
                built_in::systems().any(|(known, file)| known == name && file.contains("about = "));
            assert!(has_own || !about(name).is_empty(), "the page says nothing of {name}");
        }
        let unknown = system_named("raft", &TestEnvironment::new("quorate".into(), "runs".into()))
            .err()
            .unwrap();
        assert!(unknown.to_string().starts_with(&format!(
            "unknown system \"raft\"; the built-in systems are {}.",
            all_names()
        )));
        assert!(all_names().starts_with("cp, ap, cp-stale, ap-quorum, etcd,"));
    }

    #[test]
    fn a_users_node_is_named_after_its_file_and_affects_the_exit_code() {
        for (given, name) in [
            ("maelstrom:./bin/my-raft --fast=1", "my-raft"),
            ("maelstrom-broadcast:python3 ./lib.rs --fast", "lib.rs"),
            ("mine=maelstrom:FAST=1 ./node", "mine"),
        ] {
            assert_eq!((system(given).name(), decides(given)), (name, true));
        }
        assert!(decides("cp-agent") && !decides("etcd") && !decides("3pc"));
    }

    #[test]
    fn an_injected_bug_does_not_change_what_a_system_guarantees() {
        for (name, mode, _) in injected_bugs::BUGGY {
            assert_eq!(system(name).guarantees(), system(mode.as_str()).guarantees());
        }
    }

    #[test]
    fn clients_that_request_weaker_consistency_get_fewer_guarantees() {
        let Guarantees { linearizable, one_order, .. } = system("cp-stale").guarantees();
        assert!(!linearizable && one_order);
        assert!(system("ap").guarantees().available && !system("ap-quorum").guarantees().available);
    }
}

//! The systems under test. The referee can start each of them, send it operations, and inject
//! faults. This file turns an item of the flag `--systems` into a [`System`]: see [`system_named`].
//!
//! The parts that the systems share:
//!
//! - [`environment`]: the program, the directory, addresses, and fault support
//! - [`process`], [`network`], [`disk`], [`clock`]: what the nodes of a system run on, each with
//!   its faults
//! - [`spawner`]: starts processes that end with the referee
//! - [`logs`]: reads the last lines of a log
//! - [`tools`]: runs short-lived programs, such as `mount`
//! - [`damage`]: corrupts a node's files
//! - [`namespace`]: the Linux namespaces that keep the network and the disks private
//! - [`probe`]: tests whether a link between two network namespaces works
//! - [`partition`]: the reachable peers, where the referee carries the messages itself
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
mod damage;
mod delay_line;
pub mod disk;
pub mod environment;
mod external;
#[cfg(any(test, feature = "injected-bugs"))]
mod injected_bugs;
pub mod leftovers;
mod logs;
mod maelstrom;
mod messages;
mod namespace;
pub mod network;
mod partition;
mod power;
mod probe;
mod process;
mod program;
pub mod quorate;
pub mod spawner;
pub mod syscalls;
mod teaching;
pub mod tools;

use std::ffi::OsStr;
use std::path::Path;

pub use self::environment::TestEnvironment;
pub use self::external::SystemFileError;
use quorate_api::Mode;

use self::external::{ExternalSystem, built_in};
use self::maelstrom::{Maelstrom, MaelstromWorkload};
use self::quorate::{ClientSetting, Quorate};
use crate::shared::system::System;

/// One of Quorate's own systems: a mode, and the consistency that its clients request.
struct OwnSystem {
    name: &'static str,
    mode: Mode,
    setting: ClientSetting,
}

const OWN_SYSTEMS: [OwnSystem; 4] = [
    OwnSystem { name: "cp", mode: Mode::Cp, setting: ClientSetting::Default },
    OwnSystem { name: "ap", mode: Mode::Ap, setting: ClientSetting::Default },
    OwnSystem { name: "cp-stale", mode: Mode::Cp, setting: ClientSetting::StaleReads },
    OwnSystem { name: "ap-quorum", mode: Mode::Ap, setting: ClientSetting::Quorums },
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

    if let Some(own) = OWN_SYSTEMS.iter().find(|own| own.name == name) {
        return Ok(Box::new(Quorate {
            name: name.to_owned(),
            mode: own.mode,
            setting: own.setting,
            flags: Vec::new(),
            environment: environment.for_system(name),
        }));
    }
    if let Some(model) = teaching::MODELS.iter().find(|model| model.name == name) {
        return Ok(Box::new(*model));
    }
    if let Some(system) = ExternalSystem::built_in(name, environment) {
        return Ok(Box::new(system));
    }

    UserChoice::parse(name).to_system(environment)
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

/// An item of `--systems` that is not a built-in name, such as `mine=maelstrom:./node`.
struct UserChoice<'a> {
    /// The whole item, for error messages.
    given: &'a str,
    /// The name that the user has chosen, here `mine`.
    name: Option<&'a str>,
    /// The rest of the item, here `maelstrom:./node`.
    system: &'a str,
}

impl<'a> UserChoice<'a> {
    fn parse(given: &'a str) -> Self {
        match given.split_once('=') {
            // A `=` can also be part of a path or a command, as in `maelstrom:./node --fast=1`.
            Some((name, system)) if !name.contains(['/', ':']) => {
                Self { given, name: Some(name), system }
            }
            _ => Self { given, name: None, system: given },
        }
    }

    fn to_system(
        &self,
        environment: &TestEnvironment,
    ) -> Result<Box<dyn System>, SystemChoiceError> {
        match self.system.split_once(':') {
            Some(("maelstrom", command)) => {
                self.to_maelstrom(MaelstromWorkload::LinKv, command, environment)
            }
            Some(("maelstrom-broadcast", command)) => {
                self.to_maelstrom(MaelstromWorkload::Broadcast, command, environment)
            }
            _ if self.system.ends_with(".toml") => {
                let path = Path::new(self.system);
                let name = self.name_or(path.file_stem())?;
                Ok(Box::new(ExternalSystem::read(&name, path, environment)?))
            }
            _ => Err(SystemChoiceError::Unknown { given: self.given.to_owned() }),
        }
    }

    fn to_maelstrom(
        &self,
        workload: MaelstromWorkload,
        command: &str,
        environment: &TestEnvironment,
    ) -> Result<Box<dyn System>, SystemChoiceError> {
        let words: Vec<&Path> = command.split_whitespace().map(Path::new).collect();
        let Some(first_word) = words.first() else {
            return Err(SystemChoiceError::MissingCommand { given: self.given.to_owned() });
        };

        // `python3 ./node.py` is named after the script, and not after its interpreter.
        let program = words.iter().rfind(|word| word.is_file()).unwrap_or(first_word);
        let name = self.name_or(program.file_name())?;

        Ok(Box::new(Maelstrom {
            environment: environment.for_system(&name),
            name,
            workload,
            command: command.to_owned(),
        }))
    }

    /// Returns the name that the user has chosen, or else `file_name`. The name becomes a
    /// directory, so a name such as `..` is rejected.
    fn name_or(&self, file_name: Option<&OsStr>) -> Result<String, SystemChoiceError> {
        let default_name = file_name.and_then(OsStr::to_str);
        if let Some(name) = self.name.or(default_name)
            && name.starts_with(char::is_alphanumeric)
            && !name.contains(char::is_control)
        {
            return Ok(name.to_owned());
        }

        Err(SystemChoiceError::InvalidName {
            given: self.given.to_owned(),
            system: self.system.to_owned(),
        })
    }
}

/// Returns the names of all built-in systems, except those with injected bugs.
pub fn system_names() -> impl Iterator<Item = &'static str> {
    OWN_SYSTEMS.iter().map(|own| own.name).chain(other_names())
}

/// Returns the names of the built-in systems that are not in [`OWN_SYSTEMS`].
fn other_names() -> impl Iterator<Item = &'static str> {
    let external = built_in::systems().map(|(name, _)| name);
    let models = teaching::MODELS.iter().map(|model| model.name);
    external.chain(models)
}

/// Returns [`system_names`] as a list for an error message.
fn all_names() -> String {
    system_names().collect::<Vec<_>>().join(", ")
}

/// Returns whether an unknown verdict on an item of `--systems` affects the exit code. This is true
/// for Quorate and the user's systems, and false for the other built-in systems.
pub fn decides(name: &str) -> bool {
    // Like the teaching model that it is derived from, this system is not Quorate.
    #[cfg(any(test, feature = "injected-bugs"))]
    if name == teaching::injected_bugs::FORGETS_FREE.name {
        return false;
    }

    name == CP_AGENT || !other_names().any(|other| other == name)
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
        for injected_bugs::BuggySystem { name, mode, .. } in injected_bugs::BUGGY {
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

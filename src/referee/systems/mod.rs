//! The systems that `--systems` names. The referee can start each of them, call it, and put it
//! through faults.
//!
//! What all systems share:
//!
//! - [`environment`]: program, directory, addresses, and what faults need
//! - [`process`], [`network`], [`disk`], [`clock`]: what the nodes of a system run on, each with
//!   its faults
//! - [`leftovers`]: removes the data of a run that was killed
//!
//! The systems:
//!
//! - [`mod@quorate`]: our own nodes
//! - [`external`], [`entry_store`]: what systems by others have in common, nodes and calls;
//!   [`etcd`], [`zookeeper`], [`erlang`], and [`postgresql`], which needs a
//!   client crate
//! - [`teaching`]: protocols to be read beside their papers

pub mod clock;
pub mod disk;
pub mod entry_store;
pub mod environment;
pub mod erlang;
pub mod etcd;
pub mod external;
pub mod leftovers;
mod namespace;
pub mod network;
#[cfg_attr(not(feature = "rivals"), path = "postgresql/disabled.rs")]
mod postgresql;
pub mod process;
pub mod quorate;
mod teaching;
pub mod zookeeper;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::environment::TestEnvironment;
use quorate_api::Mode;

use self::erlang::{Erlang, OtpRegistry, OtpSettings};
use self::etcd::Etcd;
use self::quorate::{ClientSetting, Quorate};
use self::zookeeper::Zookeeper;
use crate::run::system::System;

/// Locks a mutex whose data is consistent even after a panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Our systems: name, mode, and what clients ask for.
const OURS: [(&str, Mode, ClientSetting); 4] = [
    ("cp", Mode::Cp, ClientSetting::Default),
    ("ap", Mode::Ap, ClientSetting::Default),
    ("cp-stale", Mode::Cp, ClientSetting::StaleReads),
    ("ap-quorum", Mode::Ap, ClientSetting::Quorums),
];

const GLOBAL: OtpSettings = OtpSettings { registry: OtpRegistry::Global, prevents_overlap: true, redials: false };

/// Erlang's registries: name and settings.
const ERLANG: [(&str, OtpSettings); 4] = [
    ("erlang-global", GLOBAL),
    ("erlang-global-overlap", OtpSettings { prevents_overlap: false, ..GLOBAL }),
    ("erlang-global-redial", OtpSettings { redials: true, ..GLOBAL }),
    ("erlang-pg", OtpSettings { registry: OtpRegistry::Pg, ..GLOBAL }),
];

/// Our systems with a planted flaw: name, mode, and the value of `serve --flaw`.
const FLAWED: [(&str, Mode, &str); 15] = [
    ("cp-local-reads", Mode::Cp, "local-reads"),
    ("cp-ack-early", Mode::Cp, "ack-early"),
    ("ap-never-resolves", Mode::Ap, "never-resolve"),
    ("cp-loses-fsyncs", Mode::Cp, "lost-fsync"),
    ("cp-expires-early", Mode::Cp, "early-expiry"),
    ("cp-expires-late", Mode::Cp, "late-expiry"),
    ("cp-wall-clock-leases", Mode::Cp, "wall-clock-leases"),
    ("cp-no-fencing", Mode::Cp, "no-fencing"),
    ("cp-duplicate-member", Mode::Cp, "duplicate-member"),
    ("cp-drops-on-resume", Mode::Cp, "drop-on-resume"),
    ("ap-forgets-context", Mode::Ap, "forget-context"),
    ("ap-remote-wins", Mode::Ap, "remote-wins"),
    ("ap-forgets-records", Mode::Ap, "forget-records"),
    ("ap-mute-losers", Mode::Ap, "mute-losers"),
    ("ap-drops-on-resume", Mode::Ap, "drop-on-resume"),
];

/// Returns the system with this name, not started yet. The error is one line that lists all names.
pub fn system_named(name: &str, environment: &TestEnvironment) -> Result<Box<dyn System>, String> {
    let flawed = FLAWED.iter().filter(|_| crate::FLAWS);
    let flawed = flawed.map(|(name, mode, flaw)| (*name, *mode, ClientSetting::Default, Some(*flaw)));
    let mut ours = OURS.iter().map(|(name, mode, setting)| (*name, *mode, *setting, None)).chain(flawed);
    if let Some((name, mode, setting, flaw)) = ours.find(|(known, ..)| *known == name) {
        let (name, environment) = (name.to_owned(), environment.for_system(name));
        return Ok(Box::new(Quorate { name, mode, setting, flaw, environment }));
    }
    if let Some((_, settings)) = ERLANG.iter().find(|(known, _)| *known == name) {
        return Ok(Box::new(Erlang::new(name, *settings, environment)));
    }
    let flawed = teaching::FLAWED.iter().filter(|_| crate::FLAWS);
    if let Some(model) = teaching::MODELS.iter().chain(flawed).find(|model| model.name == name) {
        return Ok(Box::new(*model));
    }
    match name {
        "etcd" | "etcd-stale" => Ok(Box::new(Etcd::new(name, name == "etcd-stale", environment))),
        "zookeeper" => Ok(Box::new(Zookeeper::new(environment))),
        "postgresql" | "postgresql-2pc" => {
            Ok(crate::systems::postgresql::system(name, name == "postgresql-2pc", environment))
        }
        _ => Err(format!("unknown system {name:?}; known are {}", all_names())),
    }
}

/// Lists the names of all systems without planted flaws.
fn all_names() -> String {
    let ours = OURS.iter().map(|(name, ..)| *name);
    let erlang = ERLANG.iter().map(|(name, _)| *name);
    ours.chain(["etcd", "etcd-stale", "zookeeper"])
        .chain(erlang)
        .chain(["postgresql", "postgresql-2pc"])
        .chain(teaching::MODELS.iter().map(|model| model.name))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns whether a system is one of ours, whose verdicts decide the result of a comparison.
pub fn is_ours(name: &str) -> bool {
    OURS.iter().any(|(ours, ..)| *ours == name) || FLAWED.iter().any(|(flawed, ..)| *flawed == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::about::about;
    use crate::run::system::Promises;

    fn system(name: &str) -> Box<dyn System> {
        system_named(name, &TestEnvironment::new("quorate".into(), "runs".into())).unwrap()
    }

    #[test]
    fn every_listed_name_is_a_system_that_the_page_describes() {
        for name in all_names().split(", ") {
            assert_eq!(system(name).name(), name);
            assert!(!about(name).is_empty(), "the page says nothing of {name}");
        }
        let unknown = system_named("raft", &TestEnvironment::new("quorate".into(), "runs".into())).err().unwrap();
        assert_eq!(unknown, format!("unknown system \"raft\"; known are {}", all_names()));
        assert!(all_names().starts_with("cp, ap, cp-stale, ap-quorum, etcd,"));
    }

    #[test]
    fn a_planted_flaw_does_not_change_what_a_system_promises() {
        for (name, mode, _) in FLAWED {
            assert_eq!(system(name).promises(), system(mode.as_str()).promises());
        }
    }

    #[test]
    fn clients_that_ask_for_less_are_promised_less() {
        let Promises { linearizable, one_order, .. } = system("cp-stale").promises();
        assert!(!linearizable && one_order);
        assert!(system("ap").promises().available && !system("ap-quorum").promises().available);
    }
}

//! Systems with an injected bug, which show that the referee detects violations. Only test builds
//! compile this module.

use quorate_api::Mode;

use super::environment::TestEnvironment;
use super::quorate::{ClientSetting, Quorate};
use super::teaching::injected_bugs::FORGETS_FREE;
use crate::shared::system::System;

/// Quorate in one mode, with one bug switched on.
pub(super) struct BuggySystem {
    /// The name in `--systems`.
    pub name: &'static str,
    pub mode: Mode,
    /// The value of `quorate serve --inject-bug`.
    bug: &'static str,
}

pub(super) const BUGGY: [BuggySystem; 10] = [
    BuggySystem { name: "cp-local-reads", mode: Mode::Cp, bug: "local-reads" },
    BuggySystem { name: "ap-never-resolves", mode: Mode::Ap, bug: "never-resolve" },
    BuggySystem { name: "cp-loses-fsyncs", mode: Mode::Cp, bug: "lost-fsync" },
    BuggySystem { name: "cp-range-syncs", mode: Mode::Cp, bug: "range-syncs" },
    BuggySystem { name: "cp-no-fencing", mode: Mode::Cp, bug: "no-fencing" },
    BuggySystem { name: "cp-ignores-epochs", mode: Mode::Cp, bug: "ignore-epochs" },
    BuggySystem { name: "cp-ignores-guards", mode: Mode::Cp, bug: "ignore-guards" },
    BuggySystem { name: "cp-guards-without-epochs", mode: Mode::Cp, bug: "guards-without-epochs" },
    BuggySystem { name: "cp-torn-lists", mode: Mode::Cp, bug: "torn-lists" },
    BuggySystem { name: "cp-split-transactions", mode: Mode::Cp, bug: "split-transactions" },
];

/// Returns the system with this name, if it is one with an injected bug.
pub(super) fn system_named(name: &str, environment: &TestEnvironment) -> Option<Box<dyn System>> {
    // This bug is in a teaching model, and not in Quorate.
    if name == FORGETS_FREE.name {
        return Some(Box::new(FORGETS_FREE));
    }

    let BuggySystem { mode, bug, .. } = BUGGY.into_iter().find(|system| system.name == name)?;
    Some(Box::new(Quorate {
        name: name.to_owned(),
        mode,
        setting: ClientSetting::Default,
        flags: vec!["--inject-bug".to_owned(), bug.to_owned()],
        environment: environment.for_system(name),
    }))
}

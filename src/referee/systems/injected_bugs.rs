//! Systems with an injected bug, which show that the referee detects violations. Only test builds
//! compile this module.

use quorate_api::Mode;

use super::environment::TestEnvironment;
use super::quorate::{ClientSetting, Quorate};
use super::teaching::injected_bugs::FORGETS_FREE;
use crate::shared::system::System;

/// Our systems with an injected bug: name, mode, and the value of `serve --inject-bug`.
pub(super) const BUGGY: [(&str, Mode, &str); 5] = [
    ("cp-local-reads", Mode::Cp, "local-reads"),
    ("ap-never-resolves", Mode::Ap, "never-resolve"),
    ("cp-loses-fsyncs", Mode::Cp, "lost-fsync"),
    ("cp-range-syncs", Mode::Cp, "range-syncs"),
    ("cp-no-fencing", Mode::Cp, "no-fencing"),
];

/// Returns the system with this name, if it is one with an injected bug.
pub(super) fn system_named(name: &str, environment: &TestEnvironment) -> Option<Box<dyn System>> {
    if name == FORGETS_FREE.name {
        return Some(Box::new(FORGETS_FREE));
    }
    let (_, mode, bug) = BUGGY.into_iter().find(|(known, ..)| *known == name)?;
    Some(Box::new(Quorate {
        name: name.to_owned(),
        mode,
        setting: ClientSetting::Default,
        flags: vec!["--inject-bug".to_owned(), bug.to_owned()],
        environment: environment.for_system(name),
    }))
}

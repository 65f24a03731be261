//! The file that describes a system. `docs/guides/your-system.md` explains its keys.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::time::Duration;

use rustix::process::Signal;
use serde::Deserialize;
use toml::Spanned;

use crate::shared::system::{Capabilities, Guarantees, Pace};
use crate::shared::toml_file::{self, Mistake};

/// The placeholders that are valid everywhere, in addition to the ports, and those that are valid
/// only in commands.
const NODE_PLACEHOLDERS: [&str; 2] = ["node", "address"];
const COMMAND_PLACEHOLDERS: [&str; 5] = ["peers", "servers", "data", "shared", "quorate"];
/// With longer bounds no run would have room for two faults.
const BOUND_MS: Range<u64> = 100..60_001;

/// A validated file: its commands use only known placeholders, and its guarantees can be checked.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SystemFile {
    pub about: Option<String>,
    has: Spanned<Vec<Feature>>,
    #[serde(rename = "promises")]
    guarantees: Spanned<Vec<GuaranteeName>>,
    election_ms: Option<Spanned<u64>>,
    convergence_ms: Option<Spanned<u64>>,
    /// Number of nodes that run a server. By default, all nodes do.
    pub servers: Option<NonZeroUsize>,
    #[serde(default = "one_port")]
    pub ports: Spanned<Vec<String>>,
    peer: Option<Spanned<String>>,
    pub server: Spanned<String>,
    pub adapter: Spanned<String>,
    stop_signal: Option<StopSignal>,
    pub needs: Option<Requirement>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Requirement {
    /// A command that fails if something is not installed.
    pub check: String,
    /// The advice to print if the check fails. It is never executed.
    pub install: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Feature {
    Names,
    Groups,
    Tokens,
    Leader,
    Views,
    EphemeralEntries,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum GuaranteeName {
    Linearizable,
    LinearizableWrites,
    Majority,
    Available,
    Converges,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum StopSignal {
    Term,
    Int,
    Quit,
}

fn one_port() -> Spanned<Vec<String>> {
    Spanned::new(0..0, vec!["port".to_owned()])
}

impl SystemFile {
    /// Parses a file. The error begins with the number of the invalid line, if there is one.
    pub fn parse(text: &str) -> Result<Self, String> {
        toml_file::parse(text, |file: Self| file.check(text).map(|()| file))
    }

    fn check(&self, text: &str) -> Result<(), Mistake> {
        let require = |holds: bool, span, reason: &str| {
            if holds { Ok(()) } else { Err((span, reason.to_owned())) }
        };
        let has = self.capabilities();
        let guarantees = self.guarantees();
        let guaranteed = || self.guarantees.span();
        require(
            has.names || has.groups,
            self.has.span(),
            "`has` needs \"names\", \"groups\" or both",
        )?;
        require(
            guarantees != Guarantees::NONE,
            guaranteed(),
            "list at least one guarantee in `promises`, such as \"linearizable\"",
        )?;
        require(
            has.views || !guarantees.converges,
            guaranteed(),
            "\"converges\" needs \"views\" in `has`",
        )?;
        let reason = "\"majority\" rejects requests in a minority, but \"available\" serves them: \
            choose one";
        require(!(guarantees.majority && guarantees.available), guaranteed(), reason)?;
        for bound in self.election_ms.iter().chain(&self.convergence_ms) {
            require(
                BOUND_MS.contains(bound.get_ref()),
                bound.span(),
                "expected 100 to 60000 milliseconds",
            )?;
        }
        require(
            (1..=16).contains(&self.ports.get_ref().len()),
            self.ports.span(),
            "expected 1 to 16 port names",
        )?;
        let mut known = NODE_PLACEHOLDERS.to_vec();
        for port in self.ports.get_ref() {
            let is_new =
                !known.contains(&port.as_str()) && !COMMAND_PLACEHOLDERS.contains(&port.as_str());
            let reason = format!(
                "a port cannot be called {port:?}: use a lowercase word that is not already a \
                 placeholder"
            );
            require(is_new && is_word(port), self.ports.span(), &reason)?;
            known.push(port);
        }
        let all = [&known[..], &COMMAND_PLACEHOLDERS].concat();
        let commands = [(&self.server, &all), (&self.adapter, &all)];
        for (template, known) in self.peer.iter().map(|peer| (peer, &known)).chain(commands) {
            let Range { start, end } = template.span();
            require(!template.get_ref().trim().is_empty(), start..end, "this cannot be empty")?;
            if let Some((at, name)) =
                placeholders(&text[start..end]).find(|(_, name)| !known.contains(name))
            {
                let reason = format!(
                    "unknown placeholder {{{name}}}; expected one of {{{}}}",
                    known.join("}, {")
                );
                return Err((start + at.start..end, reason));
            }
        }
        Ok(())
    }

    pub fn capabilities(&self) -> Capabilities {
        let has = |feature| self.has.get_ref().contains(&feature);
        Capabilities {
            names: has(Feature::Names),
            groups: has(Feature::Groups),
            leaves: has(Feature::Groups),
            tokens: has(Feature::Tokens),
            leader: has(Feature::Leader) || self.has_one_server(),
            views: has(Feature::Views),
            ephemeral: has(Feature::EphemeralEntries),
            ..Capabilities::NAMES
        }
    }

    /// Returns whether there is a single server, which then takes the place of a leader.
    pub fn has_one_server(&self) -> bool {
        self.servers == Some(NonZeroUsize::MIN)
    }

    pub fn guarantees(&self) -> Guarantees {
        let has = |guarantee| self.guarantees.get_ref().contains(&guarantee);
        Guarantees {
            linearizable: has(GuaranteeName::Linearizable),
            one_order: has(GuaranteeName::Linearizable) || has(GuaranteeName::LinearizableWrites),
            majority: has(GuaranteeName::Majority),
            available: has(GuaranteeName::Available),
            converges: has(GuaranteeName::Converges),
            ..Guarantees::NONE
        }
    }

    pub fn pace(&self) -> Pace {
        let time =
            |ms: &Option<Spanned<u64>>| ms.as_ref().map(|ms| Duration::from_millis(*ms.get_ref()));
        Pace {
            election: time(&self.election_ms),
            convergence: time(&self.convergence_ms),
            ..Pace::default()
        }
    }

    /// Returns the template for one server in `{peers}`.
    pub fn peer(&self) -> String {
        let first_port = || format!("{{address}}:{{{}}}", self.ports.get_ref()[0]);
        self.peer.as_ref().map_or_else(first_port, |peer| peer.get_ref().clone())
    }

    pub fn stop_signal(&self) -> Signal {
        match self.stop_signal {
            None => Signal::KILL,
            Some(StopSignal::Term) => Signal::TERM,
            Some(StopSignal::Int) => Signal::INT,
            Some(StopSignal::Quit) => Signal::QUIT,
        }
    }
}

fn is_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

/// Finds each `{word}`. All other braces, including `${word}`, are left for the shell.
fn placeholders(template: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    template.match_indices('{').filter_map(|(at, _)| {
        let (name, _) = template[at + 1..].split_once('}')?;
        (is_word(name) && !template[..at].ends_with('$')).then_some((at..at + name.len() + 2, name))
    })
}

/// Replaces placeholders by their values.
pub fn fill(template: &str, values: &BTreeMap<&str, String>) -> String {
    let mut filled = String::new();
    let mut done = 0;
    for (at, value) in placeholders(template).filter_map(|(at, name)| Some((at, values.get(name)?)))
    {
        filled.extend([&template[done..at.start], value]);
        done = at.end;
    }
    filled + &template[done..]
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "has = ['names']\npromises = ['linearizable']\nadapter = 'a'\nserver = '''\n\
        cd {data}\ns'''\n";

    #[test]
    fn an_invalid_file_is_rejected_with_its_line() {
        SystemFile::parse(GOOD).unwrap();
        for (from, to, expected) in [
            ("'names'", "'name'", "line 1: unknown variant `name`, expected one of `names`"),
            ("'names'", "'tokens'", "line 1: `has` needs"),
            ("'linearizable'", "", "line 2: list at least one guarantee in `promises`"),
            ("'linearizable'", "'converges'", "line 2: \"converges\" needs"),
            ("'linearizable'", "'majority', 'available'", "line 2: \"majority\" rejects"),
            ("adapter", "adaptor", "line 3: unknown field `adaptor`"),
            ("adapter = 'a'", "", "missing field `adapter`"),
            ("'a'", "a b", "line 3: "),
            ("'a'", "' '", "line 3: this cannot be empty"),
            ("'a'", "'a'\nservers = 0", "line 4: "),
            ("'a'", "'a'\nelection_ms = 5", "line 4: expected 100 to"),
            ("'a'", "'a'\nports = ['data']", "line 4: a port cannot be called \"data\""),
            ("'a'", "'a'\npeer = '{peers}'", "line 4: unknown placeholder {peers}"),
            (
                "{data}",
                "{dir}",
                "line 5: unknown placeholder {dir}; expected one of {node}, {address}, {port},",
            ),
        ] {
            let reason = SystemFile::parse(&GOOD.replace(from, to)).unwrap_err();
            assert!(reason.starts_with(expected), "{to}: {reason}");
        }
    }

    #[test]
    fn the_shells_own_braces_are_not_placeholders() {
        let values = BTreeMap::from([("node", "2".to_owned())]);
        assert_eq!(
            fill("{ a ${node} n{node}; } {\"id\":{node}}", &values),
            "{ a ${node} n2; } {\"id\":2}"
        );
    }
}

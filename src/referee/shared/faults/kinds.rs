//! The list of all kinds of fault, as `--faults` names them.

use std::fmt;
use std::str::FromStr;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use serde::{Deserialize, Serialize};

use super::actions::ActionName;
use super::spec::{FaultSpec, FaultStep, FaultSteps};
use super::{clock, disk, links, membership, mixed, partition, process};

macro_rules! fault_kinds {
    ($($(#[$attribute:meta])* $kind:ident: $spec:expr,)*) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FaultKind {
            $($(#[$attribute])* $kind,)*
        }

        impl FaultKind {
            pub const ALL: [Self; [$(stringify!($kind)),*].len()] = [$(Self::$kind),*];

            pub fn spec(self) -> FaultSpec {
                match self {
                    $(Self::$kind => $spec,)*
                }
            }
        }
    };
}

fault_kinds! {
    Halves: partition::HALVES,
    IsolateLeader: partition::ISOLATE_LEADER,
    Ring: partition::RING,
    Bridge: partition::BRIDGE,
    Oneway: partition::ONEWAY,
    Flap: partition::FLAP,
    Kill: process::KILL,
    KillAll: process::KILL_ALL,
    #[serde(rename = "power-cut")]
    PowerFailure: disk::POWER_FAILURE,
    Pause: process::PAUSE,
    Skew: clock::SKEW,
    Loss: links::LOSS,
    Delay: links::DELAY,
    DropResponse: links::DROP_RESPONSE,
    Membership: membership::MEMBERSHIP,
    Transfer: membership::TRANSFER,
    DiskFull: disk::DISK_FULL,
    DiskHang: disk::DISK_HANG,
    DiskSlow: disk::DISK_SLOW,
    Corrupt: disk::CORRUPT,
    Chaos: mixed::CHAOS,
    CoreOnly: mixed::CORE_ONLY,
}

impl FaultKind {
    pub fn as_str(self) -> &'static str {
        self.spec().name
    }

    /// Returns the steps of a fault between two times; `turn` counts the earlier ones of its kind.
    pub(crate) fn steps(
        self,
        turn: usize,
        from: u64,
        until: u64,
        rng: &mut Xoshiro256PlusPlus,
    ) -> Vec<FaultStep> {
        match self.spec().steps {
            FaultSteps::One(target) => vec![(target, from, Some(until))],
            FaultSteps::Alternate(targets) => vec![(targets[turn % 2], from, Some(until))],
            FaultSteps::Several(steps) => steps(from, until, rng),
        }
    }

    /// Returns the names of all actions that faults of this kind consist of.
    pub fn actions(self) -> Vec<ActionName> {
        self.sample_steps()
            .map(|(target, ..)| target.choose(0, &[1, 2, 3, 4, 5], 1).name())
            .collect()
    }

    /// Returns whether a step of this kind never ends, so that the fault must be the last of a run.
    pub fn outlasts_run(self) -> bool {
        self.sample_steps().any(|(.., until)| until.is_none())
    }

    fn sample_steps(self) -> impl Iterator<Item = FaultStep> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(0);
        [0, 1].into_iter().flat_map(move |turn| self.steps(turn, 0, 10_000, &mut rng))
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An invalid value of `--faults`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseFaultsError {
    #[error(
        "{0:?} is not a known fault; choose from {known}, or none",
        known = FaultKind::ALL.map(FaultKind::as_str).join(", ")
    )]
    UnknownKind(String),
    #[error("{0} is given twice")]
    Duplicate(FaultKind),
    #[error("{STRESS} is a whole schedule, so it cannot be combined with other faults")]
    StressInList,
}

/// A list in `--faults`: names of kinds joined by commas, or `none`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultKinds(pub Vec<FaultKind>);

impl FaultKinds {
    /// Returns the shortest duration in which each of these kinds can have an effect.
    pub(crate) fn least_ms(&self) -> u64 {
        self.0.iter().map(|kind| kind.spec().least_ms).max().unwrap_or_default()
    }
}

impl FromStr for FaultKinds {
    type Err = ParseFaultsError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "none" {
            return Ok(Self(Vec::new()));
        }
        let mut kinds = Vec::new();
        for word in text.split(',').map(str::trim) {
            let kind = FaultKind::ALL.into_iter().find(|kind| kind.as_str() == word);
            let kind = kind.ok_or_else(|| ParseFaultsError::UnknownKind(word.to_owned()))?;
            if kinds.contains(&kind) {
                return Err(ParseFaultsError::Duplicate(kind));
            }
            kinds.push(kind);
        }
        Ok(Self(kinds))
    }
}

impl fmt::Display for FaultKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        f.write_str(&self.0.iter().map(|kind| kind.as_str()).collect::<Vec<_>>().join(","))
    }
}

const STRESS: &str = "stress";

/// The value of `--faults`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultChoice {
    /// Kinds that take turns, with time to recover between them.
    Turns(FaultKinds),
    /// Many short faults, see `FaultPlan::stress`.
    Stress,
}

impl FaultChoice {
    /// Returns the kinds of fault that a system has to support for this choice.
    pub fn required_kinds(&self) -> &[FaultKind] {
        match self {
            Self::Turns(kinds) => &kinds.0,
            Self::Stress => &[FaultKind::Halves, FaultKind::Pause],
        }
    }
}

impl FromStr for FaultChoice {
    type Err = ParseFaultsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            STRESS => Ok(Self::Stress),
            _ if text.split(',').any(|word| word == STRESS) => Err(ParseFaultsError::StressInList),
            _ => text.parse().map(Self::Turns),
        }
    }
}

impl fmt::Display for FaultChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Turns(kinds) => kinds.fmt(f),
            Self::Stress => f.write_str(STRESS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_has_the_same_name_on_the_command_line_and_in_files() {
        for kind in FaultKind::ALL {
            assert_eq!(kind.as_str().parse(), Ok(FaultKinds(vec![kind])));
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.as_str());
        }
    }

    #[test]
    fn an_unknown_kind_is_rejected_with_a_list_of_the_known_ones() {
        let error = "halves,flip".parse::<FaultKinds>().unwrap_err().to_string();
        assert!(
            error.starts_with(
                "\"flip\" is not a known fault; choose from halves, isolate-leader, ring, bridge, "
            ),
            "{error}"
        );
        assert!(error.contains(", chaos, core-only, ") && error.ends_with(", or none"), "{error}");
        assert!("halves,halves".parse::<FaultKinds>().is_err());
        assert!("".parse::<FaultKinds>().is_err());
        assert_eq!("kill,halves".parse::<FaultKinds>().unwrap().to_string(), "kill,halves");
    }

    #[test]
    fn a_kind_knows_its_actions() {
        assert_eq!(FaultKind::DiskFull.actions(), [ActionName::FillDisk, ActionName::FillDisk]);
        assert!(FaultKind::Chaos.actions().contains(&ActionName::Replace));
    }
}

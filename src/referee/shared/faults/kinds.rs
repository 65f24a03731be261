//! The list of all kinds of fault, and the parser of `--faults`, which chooses among them.
//!
//! A [`FaultKind`] is only a name, such as `halves`. Its [`FaultSpec`] defines the *steps* of such
//! a fault: the actions that hit the nodes, and their times. The value of `--faults` is a
//! [`FaultChoice`]: a list of kinds such as `halves,kill`, or `none`, or `stress`.

use std::fmt;
use std::str::FromStr;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use serde::{Deserialize, Serialize};

use super::actions::ActionName;
use super::spec::{FaultSpec, FaultStep, FaultSteps};
use super::{clock, disk, links, membership, mixed, partition, process};

/// Defines [`FaultKind`], `FaultKind::ALL` and `FaultKind::spec` from one list of `Variant: spec`
/// pairs, so that a new kind cannot be missing from any of them.
macro_rules! fault_kinds {
    ($($(#[$attribute:meta])* $kind:ident: $spec:expr,)*) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FaultKind {
            $($(#[$attribute])* $kind,)*
        }

        impl FaultKind {
            /// All kinds, in the order in which messages list them.
            pub const ALL: [Self; [$(stringify!($kind)),*].len()] = [$(Self::$kind),*];

            /// Returns the definition of this kind.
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
    /// Returns the name in `--faults`.
    pub fn as_str(self) -> &'static str {
        self.spec().name
    }

    /// Returns the steps of a fault that lasts from `from_ms` to `until_ms`. `turn` is the number
    /// of earlier faults of this kind in the run.
    pub(crate) fn steps(
        self,
        turn: usize,
        from_ms: u64,
        until_ms: u64,
        rng: &mut Xoshiro256PlusPlus,
    ) -> Vec<FaultStep> {
        match self.spec().steps {
            FaultSteps::One(target) => vec![FaultStep::during(from_ms..until_ms, target)],
            FaultSteps::Alternate(targets) => {
                vec![FaultStep::during(from_ms..until_ms, targets[turn % 2])]
            }
            FaultSteps::Several(plan_steps) => plan_steps(from_ms, until_ms, rng),
        }
    }

    /// Returns the names of all actions that faults of this kind consist of. Names may repeat.
    pub fn actions(self) -> Vec<ActionName> {
        // The name of an action does not depend on the nodes that it hits, so any cluster will do.
        let seed = 0;
        let nodes = [1, 2, 3, 4, 5];
        let leader = 1;

        let steps = self.sample_steps();
        steps.iter().map(|step| step.target.choose(seed, &nodes, leader).name()).collect()
    }

    /// Returns whether a step of this kind never ends, so that the fault must be the last of a run.
    pub fn outlasts_run(self) -> bool {
        self.sample_steps().iter().any(|step| step.until_ms.is_none())
    }

    /// Plans two example faults, because a definition consists of functions, which can only be
    /// inspected by calling them. Two turns cover both targets of a kind that alternates.
    fn sample_steps(self) -> Vec<FaultStep> {
        const DURATION_MS: u64 = 10_000;

        let mut rng = Xoshiro256PlusPlus::seed_from_u64(0);
        let mut steps = Vec::new();
        for turn in 0..2 {
            steps.extend(self.steps(turn, 0, DURATION_MS, &mut rng));
        }
        steps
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
            let Some(kind) = FaultKind::ALL.into_iter().find(|kind| kind.as_str() == word) else {
                return Err(ParseFaultsError::UnknownKind(word.to_owned()));
            };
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
        let names: Vec<&str> = self.0.iter().map(|kind| kind.as_str()).collect();
        f.write_str(&names.join(","))
    }
}

/// The word for [`FaultChoice::Stress`] in `--faults`.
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
        if text == STRESS {
            return Ok(Self::Stress);
        }
        if text.split(',').any(|word| word == STRESS) {
            return Err(ParseFaultsError::StressInList);
        }
        Ok(Self::Turns(text.parse()?))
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

//! The identifiers of the guarantees.

use std::fmt;
use std::str::FromStr;

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

/// The identifier of a guarantee. Scripts know it by a stable text, such as `fresh-reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GuaranteeId {
    LinearizableNames,
    LinearizableGroups,
    LinearizableRegisters,
    LinearizableWrites,
    FreshReads,
    OneOwner,
    OneCertainOwner,
    GrantedOnce,
    TokensRise,
    StaleOwnersFenced,
    GuardsHold,
    CheckpointsAdvance,
    WholeReads,
    MinorityRefuses,
    MajorityGoesOn,
    ServesAgain,
    AllAnswer,
    AnswersFit,
    Durable,
    WritesStayDone,
    NothingLost,
    NothingResurrected,
    NothingInvented,
    NeverGoesBack,
    NoMemberTwice,
    Agreement,
    OneRecordPerLoser,
    LosersNotified,
    NoEarlyExpiry,
    NoLateExpiry,
    NoLeaseRevives,
    DigestsMatch,
    WatchExact,
    WatchView,
}

impl GuaranteeId {
    /// Returns whether the guarantee is the linearizability of reads and writes together.
    pub fn is_linearizability(self) -> bool {
        matches!(
            self,
            Self::LinearizableNames | Self::LinearizableGroups | Self::LinearizableRegisters
        )
    }
}

impl fmt::Display for GuaranteeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A formatter is a serde serializer, so the text is always the same as in JSON.
        self.serialize(f)
    }
}

impl FromStr for GuaranteeId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::deserialize(StrDeserializer::new(text))
    }
}

//! Member replacements and leadership transfers.

use super::actions::{Replace, Transfer};
use super::spec::FaultSpec;
use super::spec::FaultSteps::{Alternate, One};
use super::target::Target;
use super::target::Target::ByLeader;

/// A node is permanently removed and replaced. The target alternates between leader and follower.
pub(super) const MEMBERSHIP: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new("membership", Alternate([REPLACE_LEADER, REPLACE_FOLLOWER]))
};

const REPLACE_LEADER: Target = ByLeader(|_, leader, _| Replace { nodes: vec![leader] }.into());
pub(super) const REPLACE_FOLLOWER: Target =
    ByLeader(|_, _, others| Replace { nodes: vec![others[0]] }.into());

pub(super) const TRANSFER: FaultSpec =
    FaultSpec::new("transfer", One(ByLeader(|_, _, others| Transfer { to: others[0] }.into())));

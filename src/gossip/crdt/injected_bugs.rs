//! Deliberately wrong ways to choose which of a name's grants a node shows. Both make nodes
//! disagree about the owner, and tests switch them on to prove that the checkers notice. Only test
//! builds have them.

use quorate_api::NodeId;

use super::operation::CurrentGrant;
use super::rank::{Rank, RankPolicy};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RankBug {
    /// A node shows the grant that it heard of first.
    FirstCome,
    /// This node prefers the grants of all other nodes to its own.
    Remote(NodeId),
}

impl RankBug {
    /// Returns the grant that a node with this bug shows.
    pub fn best<'a>(
        self,
        policy: RankPolicy,
        mut grants: impl Iterator<Item = &'a CurrentGrant>,
    ) -> Option<&'a CurrentGrant> {
        match self {
            Self::FirstCome => grants.next(),
            Self::Remote(me) => grants.min_by_key(|current| {
                let is_own = current.grant.id.incarnation.node == me;
                (is_own, Rank::of(policy, &current.grant))
            }),
        }
    }
}

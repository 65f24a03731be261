//! The rank of a name's owners (protocol A4): a total order that is the same on every node.

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;

use super::operation::{Grant, Lineage};
use super::version_vector::OpId;

/// The cluster's policy for conflicts. All nodes have the same one, and handshakes compare it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RankPolicy {
    /// The established owner keeps the name.
    #[default]
    Oldest,
    /// The last one to register gets the name.
    Newest,
}

impl RankPolicy {
    /// Returns `oldest` or `newest`.
    pub fn as_str(self) -> &'static str {
        match self {
            RankPolicy::Oldest => "oldest",
            RankPolicy::Newest => "newest",
        }
    }
}

impl fmt::Display for RankPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for RankPolicy {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "oldest" => Ok(RankPolicy::Oldest),
            "newest" => Ok(RankPolicy::Newest),
            _ => Err(format!("{text:?} is not a conflict policy: expected oldest or newest")),
        }
    }
}

/// A grant's rank. Smaller is better, and the fields are compared in order.
///
/// The rank depends only on fields of the grant that never change. So all nodes pick the same
/// winner among the same grants, regardless of what else they know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The timestamp that the policy goes by, inverted if later is better.
    time: u64,
    /// Within a chain of takeovers, the grant with the most takeovers wins.
    takeovers: Reverse<u32>,
    /// Of two concurrent takeovers of the same grant, the earlier one wins.
    hlc: u64,
    /// Breaks ties, so that no two grants have the same rank.
    id: OpId,
}

impl Rank {
    pub fn of(policy: RankPolicy, grant: &Grant) -> Self {
        let id = grant.id;
        match policy {
            // A takeover inherits the root of the grant that it replaces, and increments the count.
            // So on every node it beats that grant, and loses to any grant that is older than the
            // chain.
            RankPolicy::Oldest => {
                let Lineage { root, takeovers } = grant.lineage();
                Rank { time: root, takeovers: Reverse(takeovers), hlc: grant.hlc, id }
            }

            // The lineage is not needed. A takeover has a later timestamp than every grant that its
            // node knew, including the one that it replaces.
            RankPolicy::Newest => {
                Rank { time: u64::MAX - grant.hlc, takeovers: Reverse(0), hlc: 0, id }
            }
        }
    }
}

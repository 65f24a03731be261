//! The rank of a name's owners (protocol A4): a total order that is the same on every node.

use std::fmt;
use std::str::FromStr;

use super::operation::Grant;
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

/// A grant's rank. Smaller is better, and no two grants have the same rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(u64, u32, u64, OpId);

impl Rank {
    pub fn of(policy: RankPolicy, grant: &Grant) -> Self {
        match policy {
            RankPolicy::Oldest => {
                let line = grant.lineage();
                // A takeover inherits the root of the grant that it replaces, and increments the
                // count. So on every node it ranks above that grant, and below any grant that is
                // older than the chain.
                Rank(line.root, u32::MAX - line.takeovers, grant.hlc, grant.id)
            }
            // A takeover has a later timestamp than every grant that its node knew, including the
            // one that it replaces.
            RankPolicy::Newest => Rank(u64::MAX - grant.hlc, 0, 0, grant.id),
        }
    }
}

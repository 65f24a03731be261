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
            _ => Err(format!("{text:?} is no conflict policy: expected oldest or newest")),
        }
    }
}

/// A grant's rank. The smallest is the best, and no two grants have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(u64, u32, u64, OpId);

impl Rank {
    pub fn of(policy: RankPolicy, grant: &Grant) -> Self {
        match policy {
            RankPolicy::Oldest => {
                let line = grant.lineage();
                // A takeover inherits its victim's root and counts one more. So it ranks above its
                // victim on every node, and below any grant that is older than the chain.
                Rank(line.root, u32::MAX - line.takeovers, grant.hlc, grant.id)
            }
            // A takeover has a later time than all that its node knew, its victim included.
            RankPolicy::Newest => Rank(u64::MAX - grant.hlc, 0, 0, grant.id),
        }
    }
}

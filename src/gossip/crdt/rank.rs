//! The rank of the grants (registrations) of a name, which decides conflicts (protocol A4).
//!
//! During a partition, both sides can grant the same name. Afterwards all nodes must pick the same
//! winner without voting, so they sort the grants by a rank that is computed from the grant alone.
//!
//! A *takeover* is a grant that deliberately replaces the current owner. It inherits the *root*,
//! the timestamp of the first grant in its chain of takeovers. For example:
//!
//! | time  | side | grant                       | root  | takeovers |
//! |-------|------|-----------------------------|-------|-----------|
//! | 10:00 | A    | Alice registers             | 10:00 | 0         |
//! | 10:01 | B    | Bob registers               | 10:01 | 0         |
//! | 10:02 | A    | Carol takes over from Alice | 10:00 | 1         |
//!
//! With the policy `oldest`, Carol beats Bob, because her root is older. With `newest` she beats
//! him too, because her own timestamp is later.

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
            // A takeover has the same root as the grant that it replaces, and a higher count. So it
            // beats that grant, and loses to a grant with an older root.
            RankPolicy::Oldest => {
                let Lineage { root, takeovers } = grant.lineage();
                Rank { time: root, takeovers: Reverse(takeovers), hlc: grant.hlc, id }
            }

            // The root is not needed. A takeover has a later timestamp than every grant that its
            // node knew, including the one that it replaces.
            RankPolicy::Newest => {
                Rank { time: u64::MAX - grant.hlc, takeovers: Reverse(0), hlc: 0, id }
            }
        }
    }
}

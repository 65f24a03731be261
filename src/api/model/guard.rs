//! Guards, which make a write depend on other names (protocol C22).
//!
//! A leader that is paused can lose its name without noticing, and then overwrite the work of its
//! successor. A guard lets the registry check the leader's fencing token as it applies the write:
//!
//! | write | guard | result |
//! |---|---|---|
//! | `progress` is 1, by Alice | `scheduler` has token 7 | applied |
//! | Alice's lease expires, and Bob gets token 9 | | |
//! | `progress` is 2, by Alice | `scheduler` has token 7 | rejected |

use super::ident::Name;
use super::token::{Revision, Token};

/// Maximum number of guards of one write.
pub const GUARDS_MAX: usize = 1_000;
/// Maximum number of names under all guarded prefixes of one write. With more, the guards fail.
pub const GUARDED_NAMES_MAX: usize = 10_000;

/// A condition on names, without which a write in `cp` is not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guard {
    /// The name has this fencing token, and its lease has not ended.
    Token(Name, Token),
    /// The name's entry is unchanged since this revision.
    Revision(Name, Revision),
    /// The name is free.
    Absent(Name),
    /// The prefix has exactly this many names, none of which has changed after this revision. A
    /// list provides both numbers. Only a batch takes this guard.
    #[allow(missing_docs, reason = "the variant describes its fields")]
    Prefix { prefix: String, count: u64, revision: Revision },
}

impl Guard {
    /// Returns the name that the guard is about, unless it is about a prefix.
    pub fn name(&self) -> Option<&Name> {
        match self {
            Self::Token(name, _) | Self::Revision(name, _) | Self::Absent(name) => Some(name),
            Self::Prefix { .. } => None,
        }
    }
}

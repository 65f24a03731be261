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

use super::entry::Entry;
use super::ident::Name;
use super::token::{Revision, Token};

/// Maximum number of guards of one write.
pub const GUARDS_MAX: usize = 1_000;

/// A condition on a name, without which a write in `cp` is not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guard {
    /// The name has this fencing token, and its lease has not ended.
    Token(Name, Token),
    /// The name's entry is unchanged since this revision.
    Revision(Name, Revision),
    /// The name is free.
    Absent(Name),
}

impl Guard {
    /// Returns the name that the guard is about.
    pub fn name(&self) -> &Name {
        let (Self::Token(name, _) | Self::Revision(name, _) | Self::Absent(name)) = self;
        name
    }

    /// Returns whether the guard holds if its name has this entry.
    pub fn holds(&self, current: Option<&Entry>) -> bool {
        match self {
            Self::Token(_, token) => current.is_some_and(|entry| entry.is_current(*token)),
            Self::Revision(_, revision) => current.is_some_and(|entry| entry.revision == *revision),
            Self::Absent(_) => current.is_none(),
        }
    }
}

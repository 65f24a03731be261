//! The change check, which asks whether names have changed without reading them (protocol G3).

use serde::{Deserialize, Serialize};

use crate::model::ident::{Name, Position, Revision};

/// The names that a change check is about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum NameSelection {
    /// Exactly this name.
    One(Name),
    /// All names that begin with this prefix.
    Prefix(String),
}

impl NameSelection {
    /// Returns whether the selection matches this name.
    pub fn contains(&self, name: &Name) -> bool {
        match self {
            Self::One(own) => own == name,
            Self::Prefix(prefix) => name.as_str().starts_with(prefix),
        }
    }
}

/// The result of a change check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangedBody {
    /// False only if the server knows that none of the names has changed after `since`.
    pub changed: bool,
    /// The `since=` of the next check. Null while the server's history lags behind its reads.
    pub position: Option<String>,
    /// A digest of the prefixes that the client may read. If it differs from the digest in the
    /// previous check, a list may differ even though no name has changed.
    pub scope: String,
}

impl ChangedBody {
    /// Returns whether a read with this revision includes every change up to the check's position.
    /// Being sent later does not guarantee this, because the read may have gone to another server.
    pub fn precedes(&self, read: &Revision) -> bool {
        let Some(position) = self.position.as_deref() else { return false };
        match read {
            Revision::Cp(revision) => matches!(
                Position::parse(read.mode(), position),
                Ok(Position { revision: Revision::Cp(checked), .. }) if checked <= *revision
            ),
            // A position is an incarnation and the number of its next event, which only rises.
            Revision::Ap(text) => {
                let of_read =
                    text.split_once('~').and_then(|(_, position)| position.rsplit_once('.'));
                of_read
                    .zip(position.rsplit_once('.'))
                    .is_some_and(|(read, checked)| read.0 == checked.0)
            }
        }
    }
}

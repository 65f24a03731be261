//! The change check, which asks whether names have changed without reading them (protocol G3).
//!
//! A client that polls a long list would mostly read the same data again. Instead, it reads the
//! list once, and then asks whether anything has changed since the position of its previous check:
//!
//! ```text
//! GET changed?prefix=rep            {"changed":true,"position":P1,...}    read the names
//! GET changed?prefix=rep&since=P1   {"changed":false,"position":P2,...}   keep the copy
//! ```
//!
//! This works only if the read includes everything up to P1. A read from a lagging server could
//! miss an earlier change, which no later check would report. [`ChangedBody::precedes`] tests for
//! that.

use serde::{Deserialize, Serialize};

use crate::model::ident::{Mode, Name};
use crate::model::token::{Position, Revision};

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
    /// With `list=true`, the names that have changed. Absent if the server does not know them all,
    /// or if they are more than 1,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub names: Option<Vec<String>>,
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

            // The revision of an `ap` response has the form `OPERATIONS~POSITION`. A position is
            // meaningful only within one incarnation, that is, one process of one server, where it
            // never decreases. The read was sent after the check, so it includes the check if the
            // same incarnation served both.
            Revision::Ap(text) => {
                let Some((_applied, read_position)) = text.split_once('~') else { return false };
                match (incarnation_of(read_position), incarnation_of(position)) {
                    (Some(of_read), Some(of_check)) => of_read == of_check,
                    _ => false,
                }
            }
        }
    }

    /// Returns whether a check that was sent after this one's response has reached its position.
    pub fn precedes_check(&self, mode: Mode, later: &Self) -> bool {
        let (Some(own), Some(later)) = (&self.position, &later.position) else { return false };
        match mode {
            Mode::Cp => Position::parse(mode, later).is_ok_and(|it| self.precedes(&it.revision)),
            Mode::Ap => incarnation_of(own).is_some_and(|it| incarnation_of(later) == Some(it)),
        }
    }
}

/// Returns the incarnation of an `ap` position, which has the form `INCARNATION.NEXT_EVENT`.
fn incarnation_of(position: &str) -> Option<&str> {
    let (incarnation, _next_event) = position.rsplit_once('.')?;
    Some(incarnation)
}

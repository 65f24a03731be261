//! The JSON of guards. They travel in the body, so that a server which does not know them rejects
//! the write instead of applying it unguarded.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::json::is_false;
use crate::model::guard::{GUARDS_MAX, Guard};
use crate::model::ident::{IdentError, Mode, Name};
use crate::model::token::{Revision, Token};

/// The reason why the guards of a write are invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidGuard {
    /// A name, fencing token or revision is invalid.
    #[error("{0}")]
    Ident(#[from] IdentError),
    /// The guard on this name has no condition, or several.
    #[error("the guard on {:?} needs exactly one of token, revision and absent: true", .0.as_str())]
    Condition(Name),
    /// The write has more than [`GUARDS_MAX`] guards.
    #[error("a write may have at most {GUARDS_MAX} guards")]
    TooMany,
    /// The write is in `ap`.
    #[error(
        "guards are only valid in cp, because an ap server cannot know whether another one has \
         changed the name: keep both the guarded name and the data in cp"
    )]
    InAp,
}

/// A condition on a name. It has exactly one of `token`, `revision` and `absent`, and needs the
/// permission to read the name.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct GuardBody<'a> {
    /// The name that the guard is about.
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    /// The fencing token that the name must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
    /// The revision at which the name's entry must have last changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Cow<'a, str>>,
    /// True if the name must be free.
    #[serde(default, skip_serializing_if = "is_false")]
    pub absent: bool,
}

impl GuardBody<'_> {
    /// Validates the guards of a write in this mode.
    pub fn parse_all(mode: Mode, bodies: &[Self]) -> Result<Vec<Guard>, InvalidGuard> {
        if mode == Mode::Ap {
            return Err(InvalidGuard::InAp);
        }
        if bodies.len() > GUARDS_MAX {
            return Err(InvalidGuard::TooMany);
        }
        bodies.iter().map(Self::parse).collect()
    }

    fn parse(&self) -> Result<Guard, InvalidGuard> {
        let name = self.name.parse()?;
        match (&self.token, &self.revision, self.absent) {
            (Some(token), None, false) => Ok(Guard::Token(name, Token::parse(Mode::Cp, token)?)),
            (None, Some(revision), false) => {
                Ok(Guard::Revision(name, Revision::parse(Mode::Cp, revision)?))
            }
            (None, None, true) => Ok(Guard::Absent(name)),
            _ => Err(InvalidGuard::Condition(name)),
        }
    }
}

impl<'a> From<&'a Guard> for GuardBody<'a> {
    fn from(guard: &'a Guard) -> Self {
        let mut body = Self { name: guard.name().as_str().into(), ..Self::default() };
        match guard {
            Guard::Token(_, token) => body.token = Some(token.to_string().into()),
            Guard::Revision(_, revision) => body.revision = Some(revision.to_string().into()),
            Guard::Absent(_) => body.absent = true,
        }
        body
    }
}

//! The JSON of guards. They travel in the body, so that a server which does not know them rejects
//! the write instead of applying it unguarded.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::json::is_false;
use crate::model::guard::{GUARDS_MAX, Guard};
use crate::model::ident::{IdentError, Mode};
use crate::model::token::{Revision, Token};

/// The reason why the guards of a write are invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidGuard {
    /// A name, fencing token or revision is invalid.
    #[error("{0}")]
    Ident(#[from] IdentError),
    /// A guard has no condition, or several.
    #[error(
        "a guard needs a name with exactly one of token, revision and absent: true, or else a \
         prefix with count and revision"
    )]
    Condition,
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

/// A condition on a name, with exactly one of `token`, `revision` and `absent`. In a batch, it may
/// instead have `prefix`, `count` and `revision`. It needs the permission to read those names.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct GuardBody<'a> {
    /// The name that the guard is about.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Cow<'a, str>>,
    /// The prefix of the names that the guard is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Cow<'a, str>>,
    /// The number of names that the prefix must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The fencing token that the name must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Cow<'a, str>>,
    /// The revision at which the name's entry must have last changed, or after which no name with
    /// the prefix may have changed.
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
        let token = self.token.as_ref().map(|it| Token::parse(Mode::Cp, it)).transpose()?;
        let revision =
            self.revision.as_ref().map(|it| Revision::parse(Mode::Cp, it)).transpose()?;

        match ((&self.name, &self.prefix, self.count), (token, revision, self.absent)) {
            ((Some(name), None, None), (Some(token), None, false)) => {
                Ok(Guard::Token(name.parse()?, token))
            }
            ((Some(name), None, None), (None, Some(revision), false)) => {
                Ok(Guard::Revision(name.parse()?, revision))
            }
            ((Some(name), None, None), (None, None, true)) => Ok(Guard::Absent(name.parse()?)),
            ((None, Some(prefix), Some(count)), (None, Some(revision), false)) => {
                Ok(Guard::Prefix { prefix: prefix.to_string(), count, revision })
            }
            _ => Err(InvalidGuard::Condition),
        }
    }
}

impl<'a> From<&'a Guard> for GuardBody<'a> {
    fn from(guard: &'a Guard) -> Self {
        let mut body = Self { name: guard.name().map(|it| it.as_str().into()), ..Self::default() };
        match guard {
            Guard::Token(_, token) => body.token = Some(token.to_string().into()),
            Guard::Revision(_, revision) => body.revision = Some(revision.to_string().into()),
            Guard::Absent(_) => body.absent = true,
            Guard::Prefix { prefix, count, revision } => {
                body.prefix = Some(prefix.into());
                body.count = Some(*count);
                body.revision = Some(revision.to_string().into());
            }
        }
        body
    }
}

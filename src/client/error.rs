//! Errors of a client of several servers.

use std::fmt;

use quorate_api::{IdentError, Refusal, refusal_code};

use super::call::Cause;

/// Why a call failed. Each variant says what is known about the registry (protocol C3).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The registry refused the call in its present state. An earlier attempt of the same call may
    /// have been applied, and undone by somebody since.
    #[error("refused: {}", refusal_code(.0).row().title)]
    Refused(Box<Refusal>),
    /// The call was not applied, and will not be.
    #[error("not applied: {0}")]
    NotApplied(Causes),
    /// The call may have been applied, or may still be applied until its deadline.
    #[error("unknown, perhaps applied: {0}")]
    Unknown(Causes),
    /// No server answered a query.
    #[error("no answer: {0}")]
    Unanswered(Causes),
    /// An argument is not a valid name, owner, id or message. Nothing was sent.
    #[error("{0}")]
    Invalid(#[from] IdentError),
}

/// The servers that were asked, and why each of them failed. The most important cause comes first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Causes(Vec<(String, Cause)>);

impl Error {
    /// Returns the registry's refusal, if the error is one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Error::Refused(refusal) => Some(refusal),
            Error::NotApplied(_) | Error::Unknown(_) | Error::Unanswered(_) | Error::Invalid(_) => None,
        }
    }

    /// Returns the most important of the servers' causes.
    pub fn cause(&self) -> Option<&Cause> {
        match self {
            Error::NotApplied(causes) | Error::Unknown(causes) | Error::Unanswered(causes) => Some(causes.first()),
            Error::Refused(_) | Error::Invalid(_) => None,
        }
    }

    pub(super) fn refused(refusal: Refusal) -> Self {
        Error::Refused(Box::new(refusal))
    }
}

impl Causes {
    /// Makes the causes of a call that only one server was asked for.
    pub fn of(server: impl Into<String>, cause: Cause) -> Self {
        Self(vec![(server.into(), cause)])
    }

    /// Makes the causes from at least one, with the most important first.
    pub(super) fn of_all(all: Vec<(String, Cause)>) -> Self {
        assert!(!all.is_empty(), "some server was asked");
        Self(all)
    }

    /// Returns the URL of each server that was asked, with its cause.
    pub fn by_server(&self) -> &[(String, Cause)] {
        &self.0
    }

    /// Returns the most important cause.
    pub fn first(&self) -> &Cause {
        &self.0[0].1
    }
}

impl fmt::Display for Causes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (server, cause)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{server}: {cause}")?;
        }
        Ok(())
    }
}

/// Lets [`IntoIdent`](super::entries::IntoIdent) accept values that need no parsing.
impl From<std::convert::Infallible> for Error {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}

//! The reasons why a request is refused before it reaches a registry.

use std::borrow::Cow;

use quorate_api::{Code, IdentError, InvalidCommand};

use crate::service::Forbidden;

/// A refused request. Nothing was applied.
#[derive(Debug)]
pub(super) struct Rejection {
    pub code: Code,
    pub detail: Cow<'static, str>,
}

impl Rejection {
    pub fn malformed(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::Malformed, detail: detail.into() }
    }

    pub fn wrong_shape(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::WrongShape, detail: detail.into() }
    }

    pub fn too_large(detail: &'static str) -> Self {
        Self { code: Code::TooLarge, detail: detail.into() }
    }

    pub fn overloaded(detail: &'static str) -> Self {
        Self { code: Code::Overloaded, detail: detail.into() }
    }

    pub fn body_late() -> Self {
        Self { code: Code::BodyLate, detail: "nothing was done".into() }
    }

    /// Rejects a path that exists only where an operator has enabled it.
    pub fn not_enabled(detail: &'static str) -> Self {
        Self { code: Code::NoSuchRoute, detail: detail.into() }
    }
}

impl From<Forbidden> for Rejection {
    fn from(forbidden: Forbidden) -> Self {
        Self { code: Code::Forbidden, detail: forbidden.to_string().into() }
    }
}

impl From<IdentError> for Rejection {
    fn from(error: IdentError) -> Self {
        Self::malformed(error.to_string())
    }
}

/// For a single call. A batch is `malformed` whatever is wrong with one of its commands.
impl From<InvalidCommand> for Rejection {
    fn from(error: InvalidCommand) -> Self {
        match error {
            InvalidCommand::Meta(IdentError::TooLong { .. }) => {
                Self::too_large("a meta may have 16 KiB at most")
            }
            InvalidCommand::Meta(_) | InvalidCommand::Json(_) => {
                Self::wrong_shape(error.to_string())
            }
            InvalidCommand::Ident(_)
            | InvalidCommand::Condition(_)
            | InvalidCommand::TtlInBatch => Self::malformed(error.to_string()),
        }
    }
}

//! The error with which the HTTP layer rejects a request, for example for invalid input, a missing
//! permission, or overload.
//!
//! A handler returns a [`RequestError`] with `?`. Its [`Code`] determines the status, and is what
//! programs match on. Its `detail` tells a person what to change. [`RequestError::respond`] builds
//! the response from both.

use std::borrow::Cow;

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quorate_api::{Code, IdentError, InvalidCommand};

use crate::service::Forbidden;

/// A rejected request. Nothing was applied.
#[derive(Clone, Debug)]
pub(super) struct RequestError {
    pub code: Code,
    pub detail: Cow<'static, str>,
}

impl RequestError {
    /// Rejects a request that cannot be parsed, or whose parameters are invalid.
    pub fn malformed(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::Malformed, detail: detail.into() }
    }

    /// Rejects a body that is valid JSON, but not what the route expects.
    pub fn wrong_shape(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::WrongShape, detail: detail.into() }
    }

    /// Rejects a body, or a field in it, that exceeds its size limit.
    pub fn too_large(detail: &'static str) -> Self {
        Self { code: Code::TooLarge, detail: detail.into() }
    }

    /// Rejects a request with 429, because a limit on requests, connections or memory is reached.
    pub fn overloaded(detail: &'static str) -> Self {
        Self { code: Code::Overloaded, detail: detail.into() }
    }

    /// Rejects a request because its client asks for more than its share of the server's time.
    pub fn congested() -> Self {
        Self::overloaded(
            "too many requests of this client are waiting, or are still being replicated; try \
             again in a moment",
        )
    }

    /// Rejects a request whose body has not arrived by its deadline.
    pub fn body_late() -> Self {
        Self { code: Code::BodyLate, detail: "nothing was applied".into() }
    }

    /// Rejects a path that exists only where an operator has enabled it.
    pub fn not_enabled(detail: &'static str) -> Self {
        Self { code: Code::NoSuchRoute, detail: detail.into() }
    }
}

/// Returns a placeholder that carries the error, and that the client never sees. The real body
/// depends on the request's method, which is unknown here, so the [`middleware`](super::middleware)
/// builds it.
impl IntoResponse for RequestError {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, Extension(self)).into_response()
    }
}

impl From<Forbidden> for RequestError {
    fn from(forbidden: Forbidden) -> Self {
        Self { code: Code::Forbidden, detail: forbidden.to_string().into() }
    }
}

impl From<IdentError> for RequestError {
    fn from(error: IdentError) -> Self {
        Self::malformed(error.to_string())
    }
}

/// Converts the error of a request with a single command. A batch does not use this conversion, and
/// reports every invalid command as `malformed`.
impl From<InvalidCommand> for RequestError {
    fn from(error: InvalidCommand) -> Self {
        match error {
            InvalidCommand::Meta(IdentError::TooLong { .. }) => {
                Self::too_large("meta must be at most 16 KiB, or 700 KiB for a name in cp")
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

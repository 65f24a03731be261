//! Responses and errors in Consul's format.
//!
//! As in Consul, an error is one line of plain text. Consul's clients decide by the status what to
//! do next, so this file maps each of the agent's errors to a status. Every transient error is a
//! 500, because that is the only status that Patroni and `consul lock` retry.

use std::fmt::{Debug, Display};
use std::time::Duration;

use axum::Extension;
use axum::response::IntoResponse;
use hyper::header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::{Response, StatusCode};
use quorate_api::{Code, FailureReason, IdentError};
use quorate_client::{Cause, Error};

use super::body::{ResponseBody, TooLong};
use crate::catalog::{CatalogState, Uncertain};
use crate::registrations::RegistrationError;

pub(super) type HttpResponse = Response<ResponseBody>;

const INDEX: &str = "x-consul-index";
/// Maximum length of an error in bytes. Errors quote the request, so without truncation they could
/// exceed the memory that each connection has for a short response.
const LINE_LEN_MAX: usize = 4 * 1024;

/// An error response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{line}")]
pub(super) struct ApiError {
    status: u16,
    line: String,
}

impl ApiError {
    pub fn new(status: u16, line: impl Into<String>) -> Self {
        let line: String = line.into();
        Self { status, line: line[..line.floor_char_boundary(LINE_LEN_MAX)].to_owned() }
    }

    /// Returns the error for a malformed or unsupported request.
    pub fn bad(line: impl Into<String>) -> Self {
        Self::new(400, line)
    }

    pub fn forbidden(reason: &impl Display) -> Self {
        Self::new(
            403,
            format!(
                "Permission denied: {reason}. The Consul token has to be a Quorate access token \
                 that allows this request"
            ),
        )
    }

    /// Returns the error for a query that looks for failing checks on other machines. An empty
    /// result would keep an alert green forever.
    pub fn unknown_failures(own_node: &str) -> Self {
        let reason = format!(
            "Quorate's agent knows the critical checks of other machines only in cp: alert on the \
             metric quorate_agent_critical_checks of all agents, or ask each agent for its own \
             node, here health/node/{own_node}"
        );
        Self::new(501, reason)
    }

    /// Returns the error for a key whose value does not fit into the metadata of a name.
    pub fn too_large() -> Self {
        Self::new(
            413,
            "the value is too large: a key takes 524,288 bytes in cp, and in ap 16,000 bytes of \
             plain text, or 12,000 bytes of other data",
        )
    }

    /// Returns the error for a server's response that does not match the request.
    pub fn unexpected(response: &impl Debug) -> Self {
        Self::new(500, format!("a server's response does not match the request: {response:?}"))
    }

    /// Explains the rejection of a request that the agent knows to be well-formed.
    pub fn advise_upgrade(self) -> Self {
        if self.status != 400 {
            return self;
        }
        let advice = "If the servers are older than this agent, upgrade them first";
        Self::new(self.status, format!("{}. {advice}", self.line))
    }

    /// Returns whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        self.status == 500
    }

    /// Returns whether a program has asked for something that the agent lacks or forbids. Such
    /// errors are logged, because they usually need an operator.
    pub fn is_rejection(&self) -> bool {
        matches!(self.status, 400 | 403 | 405 | 409 | 413 | 501)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> axum::response::Response {
        let response = plain(self.status, "text/plain; charset=utf-8", self.line.clone());
        // The middleware that logs errors finds them in this extension.
        (Extension(self), response).into_response()
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        // After an attempt with an unknown outcome, a rejection by another server proves nothing.
        if matches!(error, Error::Unknown(_)) {
            return Self::new(500, error.to_string());
        }

        match error.cause() {
            Some(Cause::Rejected { code: Code::Unauthorized | Code::Forbidden, detail }) => {
                Self::forbidden(&detail.trim_end_matches('.'))
            }
            Some(Cause::Rejected { code: Code::Malformed | Code::WrongShape, detail }) => {
                Self::bad(detail)
            }
            Some(Cause::Rejected { code: Code::TooLarge, detail }) => {
                Self::new(413, format!("the request is too large for the servers: {detail}"))
            }
            Some(Cause::Server(FailureReason::Full)) => {
                Self::new(500, format!("{error} `quorate usage` shows what you could delete."))
            }
            Some(_) | None => Self::new(500, error.to_string()),
        }
    }
}

impl From<TooLong> for ApiError {
    fn from(_: TooLong) -> Self {
        let advice = "ask for less, such as a longer prefix or ?keys with a separator, or raise \
            the agent's --memory";
        Self::new(413, format!("the response does not fit into the agent's memory: {advice}"))
    }
}

impl From<Uncertain> for ApiError {
    fn from(reason: Uncertain) -> Self {
        Self::new(500, reason.to_string())
    }
}

impl From<IdentError> for ApiError {
    fn from(reason: IdentError) -> Self {
        Self::bad(format!("a key is a name in Quorate, and {reason}"))
    }
}

impl From<RegistrationError> for ApiError {
    fn from(error: RegistrationError) -> Self {
        let status = match error {
            RegistrationError::Forbidden(reason) => return Self::forbidden(&reason),
            // RabbitMQ and Spring register again after this status.
            RegistrationError::UnknownService(_)
            | RegistrationError::UnknownCheck(_)
            | RegistrationError::Suspended(_) => 404,
            RegistrationError::TooLarge(..) => 413,
            RegistrationError::NotTtl(_)
            | RegistrationError::Unverified(_)
            | RegistrationError::NoAddress
            | RegistrationError::Full
            | RegistrationError::TooManyProvisional
            | RegistrationError::Unsaved(_) => 500,
        };
        Self::new(status, error.to_string())
    }
}

/// Returns a response without a body. It has no content type, or clients would try to parse it.
pub(super) fn empty(status: u16) -> HttpResponse {
    with_status(status, ResponseBody::default())
}

fn with_status(status: u16, body: ResponseBody) -> HttpResponse {
    let mut response = Response::new(body);
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// Returns a response with a short body, which needs no room in the memory budget.
pub(super) fn plain(
    status: u16,
    content_type: &'static str,
    body: impl Into<Vec<u8>>,
) -> HttpResponse {
    typed(status, content_type, ResponseBody::short(body.into()))
}

/// Returns a response with a body and its content type.
pub(super) fn typed(status: u16, content_type: &'static str, body: ResponseBody) -> HttpResponse {
    let mut response = with_status(status, body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));

    // A browser must not guess the type, because a key's value may be another client's HTML.
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The age of the data of a read, and whether it follows a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Freshness {
    pub has_leader: bool,
    /// The time since the data was last known to be current.
    pub age: Duration,
}

impl Freshness {
    pub const CURRENT: Self = Self { has_leader: true, age: Duration::ZERO };

    pub fn of(copy: &CatalogState) -> Self {
        Self { has_leader: copy.is_current(), age: copy.age() }
    }
}

/// Adds the headers of a query: the index at which the client can block next, and whether the data
/// is current. Consul's Go client fails if any of the three headers is missing.
pub(super) fn with_index(
    mut response: HttpResponse,
    index: u64,
    freshness: Freshness,
) -> HttpResponse {
    response.headers_mut().insert(INDEX, index.into());
    with_freshness(response, freshness)
}

/// Returns the index that [`with_index`] has added.
pub(super) fn index_of(response: &HttpResponse) -> u64 {
    let index = response.headers().get(INDEX).and_then(|it| it.to_str().ok()?.parse().ok());
    index.expect("it is the response to a query")
}

/// Adds the headers of a read that say whether it is current.
pub(super) fn with_freshness(mut response: HttpResponse, freshness: Freshness) -> HttpResponse {
    let has_leader = if freshness.has_leader { "true" } else { "false" };
    let headers = response.headers_mut();
    headers.insert("x-consul-knownleader", HeaderValue::from_static(has_leader));
    headers.insert("x-consul-lastcontact", (freshness.age.as_millis() as u64).into());
    response
}

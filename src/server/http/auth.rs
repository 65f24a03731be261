//! Authenticates a request by its header `Authorization: Bearer TOKEN`.
//!
//! A server with credentials maps each access token to a [`Principal`]: the client's identity, with
//! its permissions. A server without credentials treats all clients as the same anonymous
//! principal. This file only finds the principal, and the service checks what it may do.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, Method, Response};
use quorate_api::{Code, CredentialName};

use super::request_error::RequestError;
use crate::service::{Principal, Service, TokenError};

const BEARER: &[u8] = b"Bearer ";

/// Returns the principal that sent a request.
pub(super) fn authenticate(service: &Service, request: &Request) -> Result<Principal, AuthError> {
    // A request that a peer has relayed carries its principal as an extension. A client cannot
    // forge that, because extensions are not part of HTTP.
    if let Some(principal) = request.extensions().get::<Principal>() {
        return Ok(principal.clone());
    }

    let headers = request.headers();
    service
        .authenticate(|| bearer_token(headers).ok())
        .map_err(|error| AuthError::of(error, headers))
}

/// Returns the request's access token. Rejects a repeated header, and any scheme but `Bearer`.
pub(super) fn bearer_token(headers: &HeaderMap) -> Result<&[u8], AuthError> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let value = values.next().ok_or(AuthError::Missing)?;
    if values.next().is_some() {
        return Err(AuthError::Invalid);
    }

    let (scheme, token) =
        value.as_bytes().split_at_checked(BEARER.len()).ok_or(AuthError::Invalid)?;
    if !scheme.eq_ignore_ascii_case(BEARER) {
        return Err(AuthError::Invalid);
    }
    Ok(token.trim_ascii())
}

/// The reason why authentication failed.
pub(super) enum AuthError {
    /// The request has no `Authorization` header.
    Missing,
    /// The header is malformed, or its access token is unknown.
    Invalid,
    Expired(Option<CredentialName>),
    /// The server's credentials are out of date, for this reason.
    Unavailable(&'static str),
}

impl AuthError {
    /// Explains why the service has rejected the request with these headers.
    pub fn of(error: TokenError, headers: &HeaderMap) -> Self {
        match error {
            TokenError::Unknown => bearer_token(headers).err().unwrap_or(Self::Invalid),
            TokenError::Expired(name) => Self::Expired(name),
            TokenError::Unavailable(reason) => Self::Unavailable(reason),
        }
    }

    /// Returns the response, which for a 401 has the challenge that RFC 6750 prescribes.
    pub fn respond(&self, method: &Method) -> Response<Body> {
        let (challenge, detail) = match self {
            Self::Missing => ("Bearer", "send the header Authorization: Bearer TOKEN"),
            Self::Invalid => (
                "Bearer error=\"invalid_token\"",
                "that access token is unknown here, has expired or was revoked",
            ),
            Self::Expired(_) => (
                "Bearer error=\"invalid_token\"",
                "that access token has expired; `quorate credential create` makes a new one",
            ),
            // The token may be valid, so the client has to try another server.
            Self::Unavailable(reason) => {
                return RequestError { code: Code::Starting, detail: (*reason).into() }
                    .respond(method);
            }
        };

        let mut response =
            RequestError { code: Code::Unauthorized, detail: detail.into() }.respond(method);
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        response
    }
}

/// Returns whether a path needs no credential. Load balancers have none, and neither the live page
/// nor the OpenAPI description is secret.
pub(super) fn is_public(path: &str) -> bool {
    matches!(path, "/" | "/livez" | "/readyz" | "/openapi.json")
}

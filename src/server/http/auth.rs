//! Authenticates a request by its header `Authorization: Bearer TOKEN`.
//!
//! A server that was started with `--credentials` maps each access token to a [`Principal`]: the
//! client's identity, with its permissions. A server without credentials treats all clients as the
//! same anonymous principal. This file only finds the principal, and the service checks what that
//! principal may do.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, Method, Response};
use quorate_api::Code;

use super::request_error::RequestError;
use crate::service::{Principal, Service};

const BEARER: &[u8] = b"Bearer ";

/// Returns the principal that sent a request.
pub(super) fn authenticate(service: &Service, request: &Request) -> Result<Principal, AuthError> {
    // A request that a peer has relayed carries its principal as an extension. A client cannot
    // forge that, because extensions are not part of HTTP.
    if let Some(principal) = request.extensions().get::<Principal>() {
        return Ok(principal.clone());
    }

    // A server without credentials ignores the header.
    if let Some(anybody) = service.anybody() {
        return Ok(anybody);
    }

    let token = bearer_token(request.headers())?;
    service.authenticate(token).ok_or(AuthError::Invalid)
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
}

impl AuthError {
    /// Returns the 401 response, with the challenge that RFC 6750 prescribes.
    pub fn respond(&self, method: &Method) -> Response<Body> {
        let (challenge, detail) = match self {
            Self::Missing => ("Bearer", "send the header Authorization: Bearer TOKEN"),
            Self::Invalid => {
                ("Bearer error=\"invalid_token\"", "this server does not know that access token")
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

//! A request as its handler sees it: the path, the parameters, the headers and the body.
//!
//! Every handler takes an [`HttpRequest`] instead of axum's `Path`, `Query` and `Json`. Those
//! extractors accept invalid escapes and unknown parameters, and read a body without a deadline and
//! without counting its memory. Here, input that a route has not declared is an error. If `DELETE
//! /names/a` ignored an `If-Match` header, for example, it would delete an entry that the client
//! meant to keep.
//!
//! The request also holds up to two permits for the node's resources:
//!
//! - Its [`Permit`] counts the request and its body against the server's limits.
//! - A write may hold a [`WindowPermit`]. A *window* limits how much work one tenant (a credential,
//!   or else a client address) has in progress, such as 512 KiB of commands (protocol M7).
//!
//! The file ends with the functions that parse JSON bodies.

use std::str::FromStr;
use std::sync::{Arc, Mutex};

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{FromRequest, Request};
use axum::http::Method;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::request::Parts;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use quorate_api::path::unquote;
use quorate_api::{Code, IdentError, Mode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::time::{Instant, timeout_at};

use super::ApiContext;
use super::endpoint::{Admitted, RequestSource, take_or_reject};
use super::params::{Param, Params, query_params};
use super::request_error::RequestError;
use crate::limits::{ConnectionTurns, Permit, Resource, WindowKind, WindowPermit};
use crate::service::{Principal, Service};

/// The longest body, in bytes.
pub(super) const BODY_LEN_MAX: usize = 1 << 20;

/// The length of the longest placeholder, such as `null` or `{}`, that a client may send instead of
/// no body. A route without a body reads at most this much.
const PLACEHOLDER_LEN_MAX: usize = "null\r\n".len();

/// The extractor of a request that the middleware has admitted.
///
/// - The body is taken at most once: by [`Self::read_body`] if the route declares one, and
///   otherwise only to reject it.
/// - The bytes of the body stay charged until the request ends, because the handler holds them or
///   what was parsed from them.
/// - A request holds at most one window permit. A second one would replace the first, and release
///   it before its work is done.
pub(super) struct HttpRequest {
    pub head: Parts,
    /// The mode in the path, or else the server's default one.
    pub mode: Mode,
    admitted: Arc<Admitted>,
    /// The lock lets handlers share the request across an `await`, which `Body` does not allow.
    body: Mutex<Option<Body>>,
    /// The request's share of its tenant's window, once [`Self::reserve_in_window`] has taken one.
    window_permit: Mutex<Option<WindowPermit>>,
}

impl<S: Sync> FromRequest<S> for HttpRequest {
    type Rejection = RequestError;

    async fn from_request(request: Request, _: &S) -> Result<Self, RequestError> {
        let (mut head, body) = request.into_parts();
        let admitted =
            head.extensions.remove::<Arc<Admitted>>().expect("every route has the middleware");
        let endpoint = &admitted.endpoint;
        let mode = endpoint.mode.unwrap_or(endpoint.context.state.default_mode);

        // A read that concerns no registry may be a health probe, which must not fail because of a
        // body. Any other request with an undeclared body is rejected.
        let is_for_registry = endpoint.mode.is_some() || head.uri.path().starts_with("/v1/ap/");
        let is_probe = !is_for_registry && head.method.is_safe();
        let has_stray_body = !endpoint.takes_body && !is_probe && !body.is_end_stream();

        let request = Self {
            head,
            mode,
            admitted,
            body: Mutex::new(Some(body)),
            window_permit: Mutex::default(),
        };
        request.reject_undeclared_conditions()?;
        if has_stray_body {
            // Boxed, so that the future of an ordinary request does not grow.
            Box::pin(request.reject_body()).await?;
        }
        Ok(request)
    }
}

/// Keeps the window permit of an `ap` write until the write is replicated, which happens after the
/// response. Otherwise one tenant could write faster than the peers can receive, and delay the
/// writes of all others. This is in `drop` so that it also covers errors and cancellation.
impl Drop for HttpRequest {
    fn drop(&mut self) {
        if self.mode == Mode::Ap
            && let Ok(held) = self.window_permit.get_mut()
            && let Some(permit) = held.take()
        {
            self.service().release_when_replicated(self.mode, permit);
        }
    }
}

/// The checks for input that the route has not declared. Ignoring such input would apply a request
/// that the client meant to be conditional.
impl HttpRequest {
    /// Rejects a write with a conditional header that its route does not evaluate.
    fn reject_undeclared_conditions(&self) -> Result<(), RequestError> {
        // Caches add conditions to reads, and accept a full response.
        if self.head.method.is_safe() {
            return Ok(());
        }

        let declared = &self.admitted.endpoint.params;
        for name in self.head.headers.keys() {
            let is_condition = matches!(*name, IF_MATCH | IF_NONE_MATCH | IF_UNMODIFIED_SINCE);
            if is_condition && !declared.iter().any(|param| name == param.name) {
                return Err(RequestError::malformed(format!(
                    "{name} is not supported here; use token= to select an entry by its fencing \
                     token"
                )));
            }
        }
        Ok(())
    }

    /// Fails unless the body is empty or a placeholder. A chunked body has to be read to find out.
    async fn reject_body(&self) -> Result<(), RequestError> {
        let body = self.take_body();
        if body.size_hint().lower() > PLACEHOLDER_LEN_MAX as u64 {
            return Err(self.unexpected_body());
        }

        let reading = timeout_at(self.deadline()?, to_bytes(body, PLACEHOLDER_LEN_MAX));
        let Ok(Ok(bytes)) = reading.await else { return Err(self.unexpected_body()) };

        // Some HTTP libraries send an empty object instead of no body.
        let is_placeholder = bytes == "{}" && self.head.method != Method::DELETE;
        if is_placeholder || is_omitted(&bytes) {
            return Ok(());
        }
        Err(self.unexpected_body())
    }

    /// Returns the error for a body on a route without one. It lists the query parameters, because
    /// the client has probably put options in the body.
    fn unexpected_body(&self) -> RequestError {
        let declared = &self.admitted.endpoint.params;
        let accepted =
            query_params(declared).map(|param| format!("?{}=", param.name)).collect::<Vec<_>>();

        let mut detail = format!("{} takes no body here", self.head.method);
        if !accepted.is_empty() {
            detail += &format!("; pass options in the URL: {}", accepted.join(", "));
        }
        RequestError::malformed(detail)
    }

    /// Returns whether the body, which must be unread, has a declared length of at most `len`.
    pub fn has_body_of_at_most(&self, len: usize) -> bool {
        let body = self.body.lock().expect("no panic while held");
        body.as_ref().is_none_or(|body| body.size_hint().upper().is_some_and(|it| it <= len as u64))
    }

    fn take_body(&self) -> Body {
        let body = self.body.lock().expect("no panic while held").take();
        body.expect("a body is read once")
    }
}

impl HttpRequest {
    pub fn context(&self) -> &ApiContext {
        &self.admitted.endpoint.context
    }

    /// Returns the context for a stream, which outlives its request.
    pub fn shared_context(&self) -> Arc<ApiContext> {
        self.admitted.endpoint.context.clone()
    }

    pub fn service(&self) -> &Service {
        &self.context().state.service
    }

    pub fn caller(&self) -> &Principal {
        &self.admitted.caller
    }

    pub fn permit(&self) -> &Permit {
        &self.admitted.permit
    }

    /// Waits until `amount` fits into the tenant's window of this kind, and keeps the permit in the
    /// request. Fails with 429 if that takes too long.
    pub async fn reserve_in_window(
        &self,
        kind: WindowKind,
        amount: usize,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        // `ap` applies a write immediately, so only the replication of a large one is in progress
        // long enough to need a limit.
        let kind = match self.mode {
            Mode::Cp => kind,
            Mode::Ap if kind == WindowKind::LargeCommandBytes => WindowKind::UnreplicatedBytes,
            Mode::Ap => return Ok(()),
        };

        let windows = &self.context().windows;
        let permit = windows.reserve(kind, self.caller().tenant(), amount, deadline).await;
        let permit = permit.ok_or_else(RequestError::congested)?;

        let mut held = self.window_permit.lock().expect("no panic while held");
        debug_assert!(held.is_none(), "a request to {} reserves room twice", self.head.uri.path());
        *held = Some(permit);
        Ok(())
    }

    /// Takes the window permit, for `cp` work that may continue after the response. In `ap` it
    /// returns `None`, because `drop` passes the permit on.
    pub fn take_window_permit(&self) -> Option<WindowPermit> {
        match self.mode {
            Mode::Cp => self.window_permit.lock().expect("no panic while held").take(),
            Mode::Ap => None,
        }
    }

    /// Returns the connection's handle on the CPU scheduler. A request that the node sends to
    /// itself has none.
    pub fn turns(&self) -> Option<&Arc<ConnectionTurns>> {
        self.head.extensions.get::<Arc<RequestSource>>().map(|source| &source.turns)
    }

    /// Parses the query string. A route that never calls this ignores its query string.
    pub fn params(&self) -> Result<Params<'_>, RequestError> {
        Params::parse(self.head.uri.query(), &self.admitted.endpoint.params, self.mode)
    }

    /// Returns the deadline of a request whose only query parameter is `timeout_ms`.
    pub fn deadline(&self) -> Result<Instant, RequestError> {
        self.params()?.deadline()
    }

    /// Rejects an invalid query string, for a handler that never waits and so needs no deadline.
    pub fn check_params(&self) -> Result<(), RequestError> {
        self.deadline()?;
        Ok(())
    }

    /// Returns a parameter of the path, still percent-encoded, or `None` if the route lacks it. For
    /// the route `/names/{name}` and the path `/names/a%2Fb`, `name` is `a%2Fb`.
    ///
    /// The router's decoding is not used, because it treats an invalid escape as plain text, which
    /// would let two URLs name the same key.
    pub fn raw_path_param(&self, param: &Param) -> Option<&str> {
        let is_wanted = |part: &str| {
            part.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) == Some(param.name)
        };

        // Both paths have equally many segments, and the parameters are near the end.
        let template = &self.admitted.endpoint.template;
        let mut segments = template.rsplit('/').zip(self.head.uri.path().rsplit('/'));
        segments.find(|(part, _)| is_wanted(part)).map(|(_, segment)| segment)
    }

    /// Decodes and parses a parameter of the path. Panics if the route lacks it.
    pub fn path_param<T: FromStr<Err = IdentError>>(
        &self,
        param: &Param,
    ) -> Result<T, RequestError> {
        let quoted =
            self.raw_path_param(param).expect("a handler reads the parameters of its own path");
        let text = unquote(quoted).map_err(|error| {
            RequestError::malformed(format!("the path cannot be read: {error}"))
        })?;
        Ok(text.parse()?)
    }

    /// Returns a header that may be given once, without the space around it.
    pub fn header(&self, param: &Param) -> Result<Option<&str>, RequestError> {
        let name = param.name;
        let mut values = self.head.headers.get_all(name).iter();
        let Some(value) = values.next() else { return Ok(None) };
        if values.next().is_some() {
            return Err(RequestError::malformed(format!("{name} is given twice")));
        }

        match value.to_str() {
            Ok(text) => Ok(Some(text.trim())),
            Err(_) => Err(RequestError::malformed(format!("{name} is not visible ASCII"))),
        }
    }

    /// Returns a header that is `true` or `false`.
    pub fn header_flag(&self, param: &Param) -> Result<Option<bool>, RequestError> {
        let invalid = |_| RequestError::malformed(format!("{} must be true or false", param.name));
        self.header(param)?.map(str::parse).transpose().map_err(invalid)
    }

    /// Reads the whole body. Its bytes count against the permit as they arrive, until the request
    /// ends.
    pub async fn read_body(&self, deadline: Instant) -> Result<Bytes, RequestError> {
        if !self.admitted.endpoint.takes_body {
            return Ok(Bytes::new());
        }

        // A declared length that is too large is rejected before any of the body is read.
        let body = self.take_body();
        if body.size_hint().lower() > BODY_LEN_MAX as u64 {
            return Err(too_large());
        }

        let Ok(collected) = timeout_at(deadline, collect_body(body, self.permit())).await else {
            return Err(RequestError::body_late());
        };
        let mut whole = collected?;
        if let Some(text) = quorate_input::without_mark(&whole) {
            if text.len() > BODY_LEN_MAX {
                return Err(too_large());
            }
            whole = text.into();
        }

        // A client could delay its body until after its access token has been revoked.
        if self.service().is_revoked(self.caller()) {
            let detail = "the access token was revoked or changed before the body arrived; nothing \
                was applied";
            return Err(RequestError { code: Code::BodyLate, detail: detail.into() });
        }
        Ok(whole)
    }
}

/// Reads a body to its end, and charges each piece to the permit as it arrives.
async fn collect_body(mut body: Body, permit: &Permit) -> Result<Bytes, RequestError> {
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame
            .map_err(|error| RequestError::malformed(format!("the body is incomplete: {error}")))?;

        // A frame without data holds trailers, which are ignored.
        let Ok(data) = frame.into_data() else { continue };

        // A chunked body declares no length, so the limit is checked here too.
        if whole.len() + data.len() > BODY_LEN_MAX {
            return Err(too_large());
        }
        take_or_reject(permit, Resource::BodyBytes, data.len())?;

        // Most bodies arrive in one piece, which is not copied.
        if whole.is_empty() && body.is_end_stream() {
            return Ok(data);
        }
        whole.extend_from_slice(&data);
    }
    Ok(whole.into())
}

fn too_large() -> RequestError {
    RequestError::too_large("the body must be at most 1 MiB")
}

/// Parses a body that must be a JSON object, regardless of its Content-Type.
pub(super) fn parse_json<'b, T: Deserialize<'b>>(body: &'b [u8]) -> Result<T, RequestError> {
    if body.is_empty() {
        return Err(RequestError::malformed("the body is empty: expected a JSON object"));
    }

    // Serde would also read a struct from an array of its fields.
    let is_object = body.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'{');
    let shape_error = match serde_json::from_slice(body) {
        Ok(value) if is_object => return Ok(value),
        Err(error) if is_object => error.to_string(),
        Ok(_) | Err(_) => "expected a JSON object".to_owned(),
    };

    // Valid JSON of the wrong shape has its own error code. Serde stops at the first wrong field,
    // so the rest of the body may not even be JSON, and has to be checked.
    if std::str::from_utf8(body).is_err() {
        return Err(RequestError::malformed("the body is not UTF-8"));
    }
    match serde_json::from_slice::<IgnoredAny>(body) {
        Ok(_) => Err(RequestError::wrong_shape(shape_error)),
        Err(error) => Err(RequestError::malformed(format!("the body is not JSON: {error}"))),
    }
}

/// Parses a body that may be omitted.
pub(super) fn parse_optional_json<'b, T: Deserialize<'b> + Default>(
    body: &'b [u8],
) -> Result<T, RequestError> {
    if is_omitted(body) { Ok(T::default()) } else { parse_json(body) }
}

/// Returns whether the client has omitted the body. Generated clients send `null` in that case.
fn is_omitted(body: &[u8]) -> bool {
    body.is_empty() || body.trim_ascii() == b"null"
}

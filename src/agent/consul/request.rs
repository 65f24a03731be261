//! Parses and checks a request, before its handler runs.
//!
//! Every handler of Consul's API takes a [`ConsulRequest`]. Extracting it has three steps:
//!
//! 1. Read the request within fixed limits, and reject it if it is meant for another host,
//!    datacenter or namespace.
//! 2. Redirect a path that is not canonical.
//! 3. Record what the connection is busy with, so that a flood evicts only connections of its own
//!    kind (protocol G5).
//!
//! The handler then names its parameters with [`ConsulRequest::allow`]. An unknown parameter is
//! rejected, because it may be a filter, and the client would mistake the response for a filtered
//! one.

use std::borrow::Cow;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::RequestPartsExt;
use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, LOCATION};
use hyper::http::request::Parts;
use hyper::{Method, Uri};
use quorate_api::host::{is_allowed, without_port};
use quorate_api::path::{quote, unquote, unquote_parameter};
use quorate_client::AccessToken;
use serde::Serialize;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::api::{ConsulApi, hash};
use super::duration;
use super::key::VALUE_LEN_MAX;
use super::limits::Turn;
use super::reports::{TAIL_LEN, is_report};
use super::response::{ApiError, HttpResponse, empty, plain};
use crate::config::Config;
use crate::listener::{Activity, Admission};

/// Maximum length of a body in bytes, unless it is a value or a transaction that has its turn.
pub(super) const BODY_LEN_MAX: usize = 16 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Consul's default and maximum wait times for a blocking query.
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The time for which a query blocks if too many others are blocking already.
const WAIT_WITHOUT_SLOT: Duration = Duration::from_secs(1);
/// Maximum number of parameters. A two-byte parameter takes fifty bytes once it is parsed.
const PARAMETERS_MAX: usize = 128;
/// Maximum lengths of the URL and the access token in bytes. Both are copied several times on their
/// way to a server.
const URL_LEN_MAX: usize = 4 * 1024;
const TOKEN_LEN_MAX: usize = 1024;
/// The parameters that every request takes. Clients add them to all requests, including those on
/// which they have no effect in Consul either.
const COMMON_PARAMETERS: [&str; 7] =
    ["dc", "token", "pretty", "stale", "cached", "consistent", "near"];

/// The extractor of the key, name or id at the end of a path. It is empty if the route has none.
pub(super) struct PathRest(pub String);

impl<S: Send + Sync> FromRequestParts<S> for PathRest {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, ApiError> {
        match head.extract::<Option<Path<String>>>().await {
            Ok(rest) => Ok(Self(rest.map(|Path(rest)| rest).unwrap_or_default())),
            Err(_) => Err(ApiError::bad("cannot decode the URL: it is not UTF-8")),
        }
    }
}

/// The extractor of a request under `/v1`. Its host has been checked, and its body has been read.
#[derive(Debug)]
pub(super) struct ConsulRequest {
    pub method: Method,
    /// The percent-decoded path.
    pub path: String,
    pub token: AccessToken,
    pub body: Bytes,
    /// The turn of a large body, or of a transaction that reads, in the queue of large values.
    turn: Option<Turn>,
    /// True if the `Accept` header begins with `text/plain`.
    pub prefers_text: bool,
    /// The decoded names and values of the query string, in order. A name may occur repeatedly.
    parameters: Vec<(String, String)>,
    /// The connection's place in the table from which the listener evicts connections.
    admission: Arc<Admission>,
}

/// The parameters of a blocking query, which waits until the response's index differs from `index`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Blocking {
    pub index: u64,
    pub deadline: Instant,
}

impl FromRequest<Arc<ConsulApi>> for ConsulRequest {
    /// An error or a redirect.
    type Rejection = Response;

    async fn from_request(request: Request, api: &Arc<ConsulApi>) -> Result<Self, Response> {
        let uri = request.uri().clone();
        let request = Self::read(request, api).await.map_err(ApiError::into_response)?;

        if let Some(response) = redirect(&request, uri.query()) {
            return Err(response.into_response());
        }

        request.admit(api).await.map_err(ApiError::into_response)?;
        Ok(request)
    }
}

impl ConsulRequest {
    async fn read(request: Request, api: &ConsulApi) -> Result<Self, ApiError> {
        let config = &api.config;
        let (mut head, body) = request.into_parts();
        let admission = head.extensions.remove().expect("the connection adds its admission");
        check_host(&head, config)?;

        let path = unquote(head.uri.path()).map_err(undecodable_url)?.into_owned();
        let query = head.uri.query().unwrap_or_default();
        let parameters = if is_report(&path) {
            // The connection has shortened the text, and this decoding never fails.
            url::form_urlencoded::parse(query.as_bytes())
                .into_owned()
                .take(PARAMETERS_MAX)
                .collect()
        } else {
            check_url_len(&head.uri)?;
            parse_parameters(query)?
        };
        let accepted_types = head.headers.get(ACCEPT);
        let prefers_text =
            accepted_types.is_some_and(|types| types.as_bytes().starts_with(b"text/plain"));

        // The access token may be a parameter, so it is looked up once the request exists.
        let method = head.method.clone();
        let token = AccessToken::default();
        let mut request = Self {
            method,
            path,
            token,
            body: Bytes::new(),
            turn: None,
            prefers_text,
            parameters,
            admission,
        };
        request.token = request.find_token(&head)?;

        let reading = timeout(BODY_TIMEOUT, request.read_body(body, api));
        reading.await.map_err(|_| ApiError::new(408, "the body did not arrive within 10 s"))??;

        request.check_datacenter(config.datacenter.as_str())?;
        check_no_namespace(&head)?;
        Ok(request)
    }

    /// Reads the body within the limit on its length. A report that is too long loses its middle
    /// instead of being rejected.
    async fn read_body(&mut self, mut body: Body, api: &ConsulApi) -> Result<(), ApiError> {
        let is_txn = self.path == "/v1/txn";
        let may_be_large =
            self.method == Method::PUT && (is_txn || self.path.starts_with("/v1/kv"));

        // The chunks are copied, because each one would keep a whole read buffer alive.
        let mut whole = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|error| ApiError::bad(format!("cannot read the body: {error}")))?;
            let chunk = frame.into_data().unwrap_or_default();
            let len = whole.len() + chunk.len();

            if may_be_large && len > VALUE_LEN_MAX {
                drop((whole, self.turn.take()));
                // A client that is still sending might see only a reset. OpenTofu looks for the
                // words "too large", and then splits its state.
                while let Some(Ok(_)) = body.frame().await {}
                let reason = "the transaction is too large: send at most 524,288 bytes of JSON";
                return Err(if is_txn {
                    ApiError::new(413, reason)
                } else {
                    ApiError::too_large()
                });
            }
            if may_be_large && len > BODY_LEN_MAX {
                self.take_turn(api).await?;
            }

            whole.extend_from_slice(&chunk);
            if len > BODY_LEN_MAX && !may_be_large {
                if !is_report(&self.path) {
                    return Err(ApiError::new(413, "the body is too large: send at most 16 KiB"));
                }
                whole.drain(BODY_LEN_MAX - TAIL_LEN..len - TAIL_LEN);
                whole.shrink_to_fit();
            }
        }
        self.body = whole.into_boxed_slice().into();
        Ok(())
    }

    /// Waits until the request may hold large values, which it then may until its end.
    pub async fn take_turn(&mut self, api: &ConsulApi) -> Result<(), ApiError> {
        if self.turn.is_none() {
            self.turn = Some(api.limits.large_values.wait(&self.token).await?);
        }
        Ok(())
    }

    fn check_datacenter(&self, own: &str) -> Result<(), ApiError> {
        for other in self.all("dc") {
            if !other.is_empty() && !other.eq_ignore_ascii_case(own) {
                return Err(ApiError::bad(format!(
                    "there is no datacenter {other:?}: ask for {own:?}, or change the agent's \
                     --datacenter"
                )));
            }
        }
        Ok(())
    }

    /// Records what the connection is busy with. Also rejects a request for a key or a session that
    /// the servers would authorise only by the agent's certificate.
    async fn admit(&self, api: &ConsulApi) -> Result<(), ApiError> {
        let caller = hash(&self.token);
        if ["/v1/kv", "/v1/txn", "/v1/session/"].iter().any(|path| self.path.starts_with(path)) {
            let activity =
                if self.is_for_prefix() { Activity::Prefix(caller) } else { Activity::Key(caller) };
            self.admission.begin(activity);
            api.check_own_rights(&self.token).await?;
        } else if self.path.starts_with("/v1/agent/") {
            self.admission.begin(Activity::Key(caller));
        } else {
            self.admission.begin(Activity::Public);
        }
        Ok(())
    }

    /// Looks for the access token in the three places that Consul supports, in Consul's order of
    /// precedence.
    fn find_token(&self, head: &Parts) -> Result<AccessToken, ApiError> {
        let consul_header = header_text(head, "X-Consul-Token");
        let authorization = header_text(head, AUTHORIZATION.as_str());
        let candidates = [
            self.get("token"),
            consul_header.as_deref(),
            authorization.as_deref().and_then(bearer_token),
        ];

        let Some(token) = candidates.into_iter().flatten().find(|token| !token.is_empty()) else {
            return Ok(AccessToken::default());
        };
        if token.len() > TOKEN_LEN_MAX {
            return Err(ApiError::forbidden(&"the access token is too long"));
        }
        AccessToken::new(token).map_err(|error| ApiError::forbidden(&error))
    }

    /// Rejects all parameters except these and the common ones.
    pub fn allow(&self, known: &[&str]) -> Result<(), ApiError> {
        for (name, value) in &self.parameters {
            let name = name.as_str();
            if known.contains(&name)
                || COMMON_PARAMETERS.contains(&name)
                || has_no_effect(name, value)
            {
                continue;
            }

            let accepted = [known, &COMMON_PARAMETERS].concat().join(", ");
            return Err(ApiError::bad(format!(
                "Quorate's agent does not support the parameter {name:?} here. This endpoint \
                 accepts: {accepted}"
            )));
        }
        Ok(())
    }

    /// Returns all values of a parameter.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.parameters
            .iter()
            .filter(move |(known, _)| known == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a parameter.
    pub fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    /// Returns whether a flag is present. Its value is ignored, because clients send `1`, `True` or
    /// nothing.
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns whether the key in the path stands for all keys with that prefix.
    pub fn is_for_prefix(&self) -> bool {
        self.has("recurse") || self.has("keys")
    }

    pub fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(ApiError::bad(format!(
                "{name} has to be a number from 0 to 2^64 - 1, not {text:?}"
            ))),
        }
    }

    /// Reads a parameter that can be true or false. Without a value it is true.
    pub fn boolean(&self, name: &str) -> Result<Option<bool>, ApiError> {
        match self.get(name).map(str::to_ascii_lowercase).as_deref() {
            None => Ok(None),
            Some("" | "1" | "t" | "true") => Ok(Some(true)),
            Some("0" | "f" | "false") => Ok(Some(false)),
            Some(other) => {
                Err(ApiError::bad(format!("{name} has to be true or false, not {other:?}")))
            }
        }
    }

    /// Returns whether the client asks for a consistent read. Fails if it also allows a stale read.
    pub fn is_consistent(&self) -> Result<bool, ApiError> {
        if !self.has("consistent") {
            return Ok(false);
        }

        for name in ["stale", "cached"] {
            if self.has(name) {
                return Err(ApiError::bad(format!(
                    "Cannot specify ?{name} with ?consistent, conflicting semantics."
                )));
            }
        }
        Ok(true)
    }

    /// Reads `index` and `wait`. Returns `None` for a non-blocking query.
    pub fn blocking(&self) -> Result<Option<Blocking>, ApiError> {
        let deadline = self.wait_deadline()?;
        if self.get("index") == Some("") {
            return Ok(None);
        }

        match self.number("index")? {
            None | Some(0) => Ok(None),
            Some(index) => Ok(Some(Blocking { index, deadline })),
        }
    }

    /// Reads `wait`, and returns the time until which the query may block.
    pub fn wait_deadline(&self) -> Result<Instant, ApiError> {
        let requested = match self.get("wait") {
            None | Some("") => Duration::ZERO,
            Some(text) => duration::parse("wait", text)?,
        };
        let wait = if requested.is_zero() { WAIT_DEFAULT } else { requested.min(WAIT_MAX) };
        Ok(Instant::now() + wait)
    }

    /// Waits until a blocking query has to respond although nothing has changed.
    ///
    /// Only a limited number of queries get a slot in which to block. A query that gets none, or
    /// loses its slot to another query, responds early. Consul's clients accept that and ask again,
    /// whereas an error would end a `consul lock`. A query also responds early if its client has
    /// closed its side of the connection, because the client may be gone.
    pub async fn block_until_deadline(&self, deadline: Instant) {
        if let Some(slot) = self.admission.take_blocking_slot() {
            tokio::select! {
                _ = timeout_at(deadline, slot.hold()) => {}
                () = self.admission.end_of_input.notified() => {}
            }
        } else {
            tracing::warn!(
                "too many blocking queries: further ones return after 1 s; raise --memory"
            );
            sleep_until(deadline.min(Instant::now() + WAIT_WITHOUT_SLOT)).await;
        }
    }

    /// Returns a 200 with JSON, indented if the client has asked for that.
    pub fn json(&self, value: &impl Serialize) -> HttpResponse {
        let text = if self.has("pretty") {
            serde_json::to_vec_pretty(value)
        } else {
            serde_json::to_vec(value)
        };
        plain(200, "application/json", text.expect("the keys of all maps are strings"))
    }
}

/// Prevents other sites from reading the catalog through a browser on this machine (DNS rebinding).
fn check_host(head: &Parts, config: &Config) -> Result<(), ApiError> {
    let host_header = head.headers.get(HOST).and_then(|value| value.to_str().ok());
    let Some(host) = head.uri.host().or(host_header.map(without_port)) else {
        return Ok(());
    };

    if !is_allowed(host, &config.allowed_hosts) {
        let reason =
            format!("if {host} is a name of this agent, start it with --allow-host {host}");
        return Err(ApiError::new(403, reason));
    }
    Ok(())
}

fn check_url_len(uri: &Uri) -> Result<(), ApiError> {
    let len = uri.path_and_query().map_or(0, |url| url.as_str().len());
    let parameter_count = uri.query().unwrap_or_default().split('&').count();
    if len > URL_LEN_MAX || parameter_count > PARAMETERS_MAX {
        return Err(ApiError::bad(format!(
            "the URL is too long: send at most {URL_LEN_MAX} bytes and {PARAMETERS_MAX} parameters"
        )));
    }
    Ok(())
}

/// Rejects the headers that select a namespace or an admin partition of Consul Enterprise.
fn check_no_namespace(head: &Parts) -> Result<(), ApiError> {
    for header in ["X-Consul-Namespace", "X-Consul-Partition"] {
        if head.headers.get(header).is_some_and(|value| !value.is_empty()) {
            return Err(ApiError::bad(format!(
                "Quorate's agent does not support {header}: remove the header"
            )));
        }
    }
    Ok(())
}

/// Decodes a query string. A parameter without `=` has an empty value.
fn parse_parameters(query: &str) -> Result<Vec<(String, String)>, ApiError> {
    let mut parameters = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = unquote_parameter(name).map_err(undecodable_url)?;
        let value = unquote_parameter(value).map_err(undecodable_url)?;
        parameters.push((String::from(name), String::from(value)));
    }
    Ok(parameters)
}

fn undecodable_url(reason: impl Display) -> ApiError {
    ApiError::bad(format!("cannot decode the URL: {reason}"))
}

/// Returns whether an endpoint that does not support a parameter can safely ignore it. Some clients
/// always send an empty filter, or a time to wait without an index to wait for.
fn has_no_effect(name: &str, value: &str) -> bool {
    match name {
        "filter" | "node-meta" | "ns" | "partition" | "peer" => value.is_empty(),
        "index" => value.is_empty() || value == "0",
        "wait" => true,
        _ => false,
    }
}

fn header_text<'a>(head: &'a Parts, name: &str) -> Option<Cow<'a, str>> {
    head.headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()))
}

/// Returns the access token in a header value of the form `Bearer TOKEN`.
fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") { Some(token.trim()) } else { None }
}

/// Redirects a path that has empty, `.` or `..` segments to its canonical form, as Consul does.
/// Returns `None` if the path is canonical.
fn redirect(request: &ConsulRequest, query: Option<&str>) -> Option<HttpResponse> {
    let canonical = canonical_segments(&request.path);
    let actual = request.path.split('/').skip(1);
    if actual.eq(canonical.iter().copied()) {
        return None;
    }

    let mut location: String =
        canonical.iter().map(|segment| format!("/{}", quote(segment))).collect();
    if let Some(query) = query {
        location.push('?');
        location.push_str(query);
    }

    // After a 301, clients repeat a PUT as a GET or without its body, and report success.
    let mut response = empty(if request.method == Method::PUT { 307 } else { 301 });
    response.headers_mut().insert(LOCATION, location.try_into().ok()?);
    Some(response)
}

/// Resolves a path into its segments. A final slash is kept as an empty segment, so `/a//b/../c/`
/// becomes `["a", "c", ""]`.
fn canonical_segments(path: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }

    if path.ends_with('/') || segments.is_empty() {
        segments.push("");
    }
    segments
}

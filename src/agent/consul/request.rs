//! A request with its parameters. An unknown parameter is rejected, because it may be a filter, and
//! the client would mistake the response for a filtered one.

use std::sync::Arc;
use std::time::Duration;

use axum::RequestPartsExt;
use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, LOCATION};
use hyper::http::request::Parts;
use quorate_api::host::{is_allowed, without_port};
use quorate_api::path::{quote, unquote, unquote_parameter};
use quorate_client::AccessToken;
use serde::Serialize;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::api::{ConsulApi, hash};
use super::duration;
use super::response::{ApiError, HttpResponse, empty, plain};
use crate::config::Config;
use crate::listener::{Activity, Admission};

/// A longer value cannot fit into an entry's metadata.
const BODY_LEN_MAX: usize = 16 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Consul's default and maximum wait times for a blocking query.
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The time for which a query blocks without a slot.
const WAIT_WITHOUT_SLOT: Duration = Duration::from_secs(1);
/// Limits memory use, because a two-byte parameter takes fifty bytes once it is parsed.
const PARAMETERS_MAX: usize = 128;
/// The path and the access token are copied several times on their way to a server.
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
    /// True if the `Accept` header begins with `text/plain`.
    pub prefers_text: bool,
    parameters: Vec<(String, String)>,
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
        let request = Self::read(request, &api.config).await.map_err(ApiError::into_response)?;
        if let Some(response) = redirect(&request, uri.query()) {
            return Err(response.into_response());
        }
        request.admit(api).await.map_err(ApiError::into_response)?;
        Ok(request)
    }
}

impl ConsulRequest {
    async fn read(request: Request, config: &Config) -> Result<Self, ApiError> {
        let (mut head, body) = request.into_parts();
        let admission = head.extensions.remove().expect("the connection adds its admission");
        check_host(&head, config)?;
        let url = head.uri.path_and_query().map_or("", |url| url.as_str());
        if url.len() > URL_LEN_MAX
            || head.uri.query().unwrap_or_default().split('&').count() > PARAMETERS_MAX
        {
            let reason = format!(
                "the URL is too long: send at most {URL_LEN_MAX} bytes and {PARAMETERS_MAX} \
                 parameters"
            );
            return Err(ApiError::bad(reason));
        }
        let bad_url = |reason| ApiError::bad(format!("cannot decode the URL: {reason}"));
        let path = unquote(head.uri.path()).map_err(bad_url)?.into_owned();
        let mut parameters = Vec::new();
        for pair in head.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty())
        {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let decode = |text| unquote_parameter(text).map(String::from).map_err(bad_url);
            parameters.push((decode(name)?, decode(value)?));
        }
        let method = head.method.clone();
        let token = AccessToken::default();
        let body = read_body(body, &path).await?;
        let prefers_text = head
            .headers
            .get(ACCEPT)
            .is_some_and(|types| types.as_bytes().starts_with(b"text/plain"));
        let mut request = Self { method, path, token, body, prefers_text, parameters, admission };
        request.token = request.find_token(&head)?;
        let own = config.datacenter.as_str();
        if let Some(other) =
            request.all("dc").find(|dc| !dc.is_empty() && !dc.eq_ignore_ascii_case(own))
        {
            let reason = format!(
                "there is no datacenter {other:?}: ask for {own:?}, or change the agent's \
                 --datacenter"
            );
            return Err(ApiError::bad(reason));
        }
        for scope in ["X-Consul-Namespace", "X-Consul-Partition"] {
            if head.headers.get(scope).is_some_and(|value| !value.is_empty()) {
                return Err(ApiError::bad(format!(
                    "Quorate's agent does not support {scope}: remove the header"
                )));
            }
        }
        Ok(request)
    }

    /// Records what the connection is busy with, which decides its share of the agent (protocol
    /// G5).
    async fn admit(&self, api: &ConsulApi) -> Result<(), ApiError> {
        let caller = hash(&self.token);
        if self.path.starts_with("/v1/kv") || self.path.starts_with("/v1/session/") {
            let is_list = self.is_for_prefix();
            self.admission.begin(if is_list {
                Activity::Prefix(caller)
            } else {
                Activity::Key(caller)
            });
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
        let header = |name: &str| {
            head.headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()))
        };
        let own = header("X-Consul-Token");
        let authorization = header(AUTHORIZATION.as_str());
        let bearer = authorization.as_deref().and_then(|value| value.split_once(' '));
        let bearer = bearer
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .map(|(_, token)| token.trim());
        match [self.get("token"), own.as_deref(), bearer]
            .into_iter()
            .flatten()
            .find(|token| !token.is_empty())
        {
            Some(token) if token.len() > TOKEN_LEN_MAX => {
                Err(ApiError::forbidden(&"the access token is too long"))
            }
            Some(token) => AccessToken::new(token).map_err(|error| ApiError::forbidden(&error)),
            None => Ok(AccessToken::default()),
        }
    }

    /// Rejects all parameters except these and the common ones.
    pub fn allow(&self, known: &[&str]) -> Result<(), ApiError> {
        // Some clients always send an empty filter, or a time to wait without an index to wait for.
        let is_void = |name: &str, value: &str| match name {
            "filter" | "node-meta" | "ns" | "partition" | "peer" => value.is_empty(),
            "index" => ["", "0"].contains(&value),
            _ => name == "wait",
        };
        for (name, value) in &self.parameters {
            if !known.contains(&name.as_str())
                && !COMMON_PARAMETERS.contains(&name.as_str())
                && !is_void(name, value)
            {
                let takes =
                    known.iter().chain(&COMMON_PARAMETERS).copied().collect::<Vec<_>>().join(", ");
                return Err(ApiError::bad(format!(
                    "Quorate's agent does not support the parameter {name:?} here. This endpoint \
                     accepts: {takes}"
                )));
            }
        }
        Ok(())
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.parameters
            .iter()
            .filter(move |(known, _)| known == name)
            .map(|(_, value)| value.as_str())
    }

    pub fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    /// Returns whether a flag is present. Its value is ignored, because clients send `1`, `True` or
    /// nothing.
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub fn is_for_prefix(&self) -> bool {
        self.has("recurse") || self.has("keys")
    }

    pub fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let bad = |text| {
            ApiError::bad(format!("{name} has to be a number from 0 to 2^64 - 1, not {text:?}"))
        };
        self.get(name).map(|text| text.parse().map_err(|_| bad(text))).transpose()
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
        match ["stale", "cached"].into_iter().find(|name| self.has(name) && self.has("consistent"))
        {
            Some(name) => Err(ApiError::bad(format!(
                "Cannot specify ?{name} with ?consistent, conflicting semantics."
            ))),
            None => Ok(self.has("consistent")),
        }
    }

    /// Reads `index` and `wait`. Returns `None` for a non-blocking query.
    pub fn blocking(&self) -> Result<Option<Blocking>, ApiError> {
        let deadline = self.wait_deadline()?;
        let index = if self.get("index") == Some("") { None } else { self.number("index")? };
        Ok(index.filter(|index| *index > 0).map(|index| Blocking { index, deadline }))
    }

    /// Reads `wait`, and returns the time until which the query may block.
    pub fn wait_deadline(&self) -> Result<Instant, ApiError> {
        let wait = self
            .get("wait")
            .filter(|wait| !wait.is_empty())
            .map(|wait| duration::parse("wait", wait));
        Ok(Instant::now()
            + wait
                .transpose()?
                .filter(|wait| !wait.is_zero())
                .unwrap_or(WAIT_DEFAULT)
                .min(WAIT_MAX))
    }

    /// Waits until a blocking query has to respond although nothing has changed. Consul's clients
    /// accept an early response and ask again, whereas an error would end a `consul lock`.
    pub async fn block_until_deadline(&self, deadline: Instant) {
        if let Some(slot) = self.admission.take_blocking_slot() {
            let _ = timeout_at(deadline, slot.hold()).await;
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
    match head.uri.host().or_else(|| head.headers.get(HOST)?.to_str().ok().map(without_port)) {
        Some(host) if !is_allowed(host, &config.allowed_hosts) => Err(ApiError::new(
            403,
            format!("if {host} is a name of this agent, start it with --allow-host {host}"),
        )),
        Some(_) | None => Ok(()),
    }
}

async fn read_body(mut body: Body, path: &str) -> Result<Bytes, ApiError> {
    let reading = async {
        // The chunks are copied, because each one would keep a whole read buffer alive.
        let mut whole = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|error| ApiError::bad(format!("cannot read the body: {error}")))?;
            let chunk = frame.into_data().unwrap_or_default();
            if whole.len() + chunk.len() > BODY_LEN_MAX {
                let error = "the body is too large: send at most 16 KiB. Only 4 KiB of a check's \
                    output are kept anyway";
                return Err(if path.starts_with("/v1/kv") {
                    ApiError::too_large()
                } else {
                    ApiError::new(413, error)
                });
            }
            whole.extend_from_slice(&chunk);
        }
        Ok(Bytes::from(whole.into_boxed_slice()))
    };
    timeout(BODY_TIMEOUT, reading)
        .await
        .map_err(|_| ApiError::new(408, "the body did not arrive within 10 s"))?
}

/// Redirects a path that has empty, `.` or `..` segments to its canonical form, as Consul does.
fn redirect(request: &ConsulRequest, query: Option<&str>) -> Option<HttpResponse> {
    let mut segments = Vec::new();
    for segment in request.path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    if request.path.ends_with('/') || segments.is_empty() {
        segments.push("");
    }
    if request.path.split('/').skip(1).eq(segments.iter().copied()) {
        return None;
    }

    let mut location =
        segments.iter().map(|segment| format!("/{}", quote(segment))).collect::<String>();
    location.extend(query.into_iter().flat_map(|query| ["?", query]));
    // After a 301, clients repeat a PUT as a GET or without its body, and report success.
    let mut response = empty(if request.method == Method::PUT { 307 } else { 301 });
    response.headers_mut().insert(LOCATION, location.try_into().ok()?);
    Some(response)
}

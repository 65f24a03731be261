//! One request to one server, with one deadline. Nothing is repeated or redirected, so that a
//! recorded history says what happened to each single call.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Method, Request};
use quorate_api::{
    Action, Answer, Code, Consistency, FailureReason, Faults, KeepAliveReply, LeaseId, Mode, NodeId, Outcome, Probe,
    Query, ReadyBody, Recipient, RecordId, Refusal, Reply, Revision, batch, lease, message,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};

use super::access::{Access, Endpoint, UrlError};
use super::connection::{Connection, ExchangeError, Response, ResponseStart};
use super::request::{self, PreparedRequest};
use super::response;

/// How a call is made. Options that do not apply to a call or its mode have no effect.
#[derive(Clone, Debug)]
pub struct CallOptions {
    /// How long the call may take. The server gets a little less, so that its answer still arrives.
    pub timeout: Duration,
    /// How much of the timeout a new connection may take.
    pub connect_timeout: Duration,
    /// Commands in `ap`: the number of nodes that must have the change before the answer.
    pub acks: Option<usize>,
    /// Queries: the consistency, if not the mode's default.
    pub consistency: Option<Consistency>,
    /// Queries: a revision that the server must have applied.
    pub min_revision: Option<Revision>,
    /// Queries for entries in `ap`: include hidden entries.
    pub include_hidden: bool,
    /// `cp`: let the server forward the call to the leader. Otherwise a follower answers
    /// [`FailureReason::NotLeader`].
    pub forward: bool,
}

impl Default for CallOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(2),
            connect_timeout: Duration::MAX,
            acks: None,
            consistency: None,
            min_revision: None,
            include_hidden: false,
            forward: true,
        }
    }
}

pub(super) fn within(timeout: Duration) -> CallOptions {
    CallOptions { timeout, ..CallOptions::default() }
}

/// Why a command has no outcome, and whether it may have been applied (protocol C3).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("not applied: {0}")]
    NotApplied(Cause),
    #[error("unknown, perhaps applied: {0}")]
    Unknown(Cause),
}

/// Why a server gave no outcome or answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// The server failed, and says why.
    #[error("{}", response::describe(.0))]
    Server(FailureReason),
    /// The server rejects the request.
    #[error("{} {}: {}", .code.row().status, .code.row().text, .detail)]
    Rejected { code: Code, detail: String },
    /// There was no connection. Nothing was sent.
    #[error("no connection: {0}")]
    Unreachable(String),
    /// The connection broke after something was sent.
    #[error("connection lost: {0}")]
    Lost(String),
    #[error("timed out")]
    TimedOut,
    /// The answer does not follow the API: it may come from another program.
    #[error("cannot read the answer: {0}")]
    Garbled(String),
}

/// A client of one server. It keeps its connections, and any number of calls can run at once.
#[derive(Debug)]
pub struct Caller {
    endpoint: Endpoint,
    idle: Mutex<Vec<Connection>>,
}

impl Caller {
    /// Makes a client of the server at `http://HOST:PORT`, without a credential or a connection.
    pub fn new(base_url: &str) -> Result<Self, UrlError> {
        Self::with_access(base_url, &Access::default())
    }

    /// Makes a client of the server at `http://HOST:PORT` or `https://HOST:PORT`.
    pub fn with_access(base_url: &str, access: &Access) -> Result<Self, UrlError> {
        Ok(Self { endpoint: Endpoint::parse(base_url, access)?, idle: Mutex::default() })
    }

    /// Returns the server's URL.
    pub fn url(&self) -> &str {
        &self.endpoint.url
    }

    /// Returns a client of another server of the same cluster, with the same credential and
    /// certificates. None: the URL is not as safe as this server's.
    pub(super) fn at(&self, url: &str) -> Option<Self> {
        Some(Self { endpoint: self.endpoint.at(url)?, idle: Mutex::default() })
    }

    /// Executes one command.
    pub async fn execute(
        &self,
        mode: Mode,
        action: &Action,
        options: &CallOptions,
    ) -> Result<Reply<Outcome>, CommandError> {
        let prepared = request::command(mode, action, options);
        response::outcome(mode, action, &self.exchange(prepared, options).await?)
    }

    /// Executes up to 1,000 commands in order, none of them on a lease.
    pub async fn batch(
        &self,
        mode: Mode,
        actions: &[Action],
        options: &CallOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandError> {
        let Some(prepared) = request::batch(mode, actions, options) else {
            let why = "a batch takes no command of a lease".to_owned();
            return Err(CommandError::NotApplied(Cause::Unreachable(why)));
        };
        let response = self.exchange(prepared, options).await?;
        let reply = response::result(mode, &response, |body| batch::read_results(mode, actions, body))?;
        Ok(Reply { value: whole(reply.value)?, revision: reply.revision, provenance: reply.provenance })
    }

    /// Answers one query.
    pub async fn query(&self, mode: Mode, query: &Query, options: &CallOptions) -> Result<Reply<Answer>, Cause> {
        let prepared = request::query(mode, query, options);
        response::answer(mode, query, &self.exchange(prepared, options).await?)
    }

    /// Keeps a lease alive. `seen` are conflict records that need not be reported again.
    pub async fn keep_alive(
        &self,
        mode: Mode,
        lease: &LeaseId,
        seen: &[RecordId],
        options: &CallOptions,
    ) -> Result<Result<KeepAliveReply, Refusal>, CommandError> {
        let response = self.exchange(request::keep_alive(mode, lease, seen, options), options).await?;
        Ok(response::result(mode, &response, |body| lease::read_kept_alive(mode, body))?.value)
    }

    /// Keeps up to 1,000 leases alive. Returns the result of each, in their order.
    pub async fn keep_alive_each(
        &self,
        mode: Mode,
        leases: &[LeaseId],
        seen: &[RecordId],
        options: &CallOptions,
    ) -> Result<Vec<Result<KeepAliveReply, Refusal>>, CommandError> {
        let response = self.exchange(request::keep_alive_each(mode, leases, seen, options), options).await?;
        let read = |body: &[u8]| lease::read_kept_alive_each(mode, leases, body);
        whole(response::result(mode, &response, read)?.value)
    }

    /// Sends a message (JSON) to a name or group. Returns the number of inboxes that have it.
    pub async fn send(
        &self,
        mode: Mode,
        to: &Recipient,
        message: &RawValue,
        options: &CallOptions,
    ) -> Result<Result<u64, Refusal>, CommandError> {
        let response = self.exchange(request::message(mode, to, message, options), options).await?;
        Ok(response::result(mode, &response, message::read_sent)?.value)
    }

    /// Returns the faults in force at the node.
    pub async fn faults(&self, timeout: Duration) -> Result<Faults, Cause> {
        self.plain(Method::GET, "/v1/faults?", None::<&()>, timeout).await
    }

    /// Replaces the faults in force at the node.
    pub async fn set_faults(&self, faults: &Faults, timeout: Duration) -> Result<Faults, Cause> {
        self.plain(Method::PUT, "/v1/faults?", Some(faults), timeout).await
    }

    /// Returns which peers answer the node within `wait`, over TCP and UDP, through the faults in
    /// force. The answer takes that long if one of them does not.
    pub async fn probe(&self, wait: Duration, timeout: Duration) -> Result<BTreeMap<NodeId, Probe>, Cause> {
        let path = format!("/v1/faults/probe?timeout_ms={}", wait.as_millis());
        response::plain(&self.exchange(PreparedRequest::get(path), &within(timeout)).await?)
    }

    /// Returns whether the node serves this mode, or both.
    pub async fn ready(&self, mode: Option<Mode>, timeout: Duration) -> Result<ReadyBody, Cause> {
        let path = match mode {
            Some(mode) => format!("/readyz?mode={mode}&"),
            None => "/readyz?".to_owned(),
        };
        self.plain(Method::GET, &path, None::<&()>, timeout).await
    }

    /// Gets a path as it is. Returns the status and the body.
    pub async fn get(&self, path: &str, timeout: Duration) -> Result<(u16, Bytes), Cause> {
        let response = self.exchange(PreparedRequest::get(path.to_owned()), &within(timeout)).await?;
        Ok((response.status, response.body))
    }

    /// Posts JSON to a server of another API. Returns the status and the body.
    pub async fn post(
        &self,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<(u16, Bytes), CommandError> {
        let body =
            serde_json::to_vec(body).map_err(|error| CommandError::NotApplied(Cause::Garbled(error.to_string())))?;
        let prepared = PreparedRequest { method: Method::POST, path: path.to_owned(), headers: Vec::new(), body };
        let response = self.exchange(prepared, &within(timeout)).await?;
        Ok((response.status, response.body))
    }

    /// Sends a request that belongs to no mode. `path` ends where a parameter may follow.
    pub(super) async fn plain<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
        timeout: Duration,
    ) -> Result<T, Cause> {
        let prepared = request::plain(method, path, body, timeout);
        response::plain(&self.exchange(prepared, &within(timeout)).await?)
    }

    /// Sends one request and reads the whole response.
    pub(super) async fn exchange(
        &self,
        prepared: PreparedRequest,
        options: &CallOptions,
    ) -> Result<Response, ExchangeError> {
        let now = Instant::now();
        let connect_by = now + options.connect_timeout.min(options.timeout);
        let request = self.http(prepared)?;
        let mut sent = false;
        match timeout_at(now + options.timeout, self.exchange_once(request, connect_by, &mut sent)).await {
            Ok(result) => result,
            Err(_) if sent => Err(ExchangeError::Sent(Cause::TimedOut)),
            Err(_) => Err(ExchangeError::Unsent(Cause::TimedOut)),
        }
    }

    /// Sends one request whose response may be a stream, over a connection of its own.
    pub(super) async fn stream(&self, prepared: PreparedRequest, timeout: Duration) -> Result<ResponseStart, Cause> {
        let deadline = Instant::now() + timeout;
        let request = self.http(prepared)?;
        let start = async { self.connect(deadline).await?.start(request).await };
        timeout_at(deadline, start).await.unwrap_or(Err(Cause::TimedOut))
    }

    fn http(&self, prepared: PreparedRequest) -> Result<Request<Full<Bytes>>, ExchangeError> {
        let mut builder =
            Request::builder().method(prepared.method).uri(prepared.path).header(HOST, &self.endpoint.authority);
        if let Some(credential) = &self.endpoint.credential {
            builder = builder.header(AUTHORIZATION, credential);
        }
        for (name, value) in prepared.headers {
            builder = builder.header(name, value);
        }
        builder.body(Full::new(Bytes::from(prepared.body))).map_err(|error| {
            ExchangeError::Unsent(Cause::Unreachable(format!("the request cannot be put into HTTP: {error}")))
        })
    }

    /// Sends the request over an idle connection, or a new one. `sent` says, also after a timeout,
    /// whether the server may have the request.
    async fn exchange_once(
        &self,
        mut request: Request<Full<Bytes>>,
        connect_by: Instant,
        sent: &mut bool,
    ) -> Result<Response, ExchangeError> {
        while let Some(mut idle) = self.take_idle() {
            if !idle.is_ready().await {
                continue;
            }
            *sent = true;
            match idle.exchange(request).await {
                Ok(response) => return Ok(self.keep(idle, response)),
                // The server had closed the connection, and nothing was sent: this is no retry.
                Err((Some(unsent), _)) => request = unsent,
                Err((None, cause)) => return Err(ExchangeError::Sent(cause)),
            }
            *sent = false;
        }
        let mut connection = self.connect(connect_by).await.map_err(ExchangeError::Unsent)?;
        *sent = true;
        match connection.exchange(request).await {
            Ok(response) => Ok(self.keep(connection, response)),
            Err((Some(_), cause)) => Err(ExchangeError::Unsent(cause)),
            Err((None, cause)) => Err(ExchangeError::Sent(cause)),
        }
    }

    async fn connect(&self, deadline: Instant) -> Result<Connection, Cause> {
        let opened = timeout_at(deadline, Connection::open(&self.endpoint)).await;
        let mut connection = opened.unwrap_or_else(|_| Err(Cause::Unreachable("timed out".to_owned())))?;
        match connection.is_ready().await {
            true => Ok(connection),
            false => Err(Cause::Unreachable("the connection was closed at once".to_owned())),
        }
    }

    fn take_idle(&self) -> Option<Connection> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop()
    }

    fn keep(&self, connection: Connection, response: Response) -> Response {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(connection);
        response
    }
}

/// Rejects a refusal of a whole call that names many things: such an answer proves nothing.
fn whole<T>(result: Result<T, Refusal>) -> Result<T, CommandError> {
    result.map_err(|refusal| {
        CommandError::Unknown(Cause::Garbled(format!("a refusal that does not fit the call: {refusal:?}")))
    })
}

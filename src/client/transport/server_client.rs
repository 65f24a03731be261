//! One attempt at one server, with one deadline. Nothing is retried, so that a recorded history
//! shows the outcome of each individual request.
//!
//! If an attempt gets no response, only one fact decides its outcome (protocol C3):
//!
//! - *Not applied:* no byte of the request was sent. For example, the connection was refused.
//! - *Unknown:* some byte may have been sent. For example, the response did not arrive in time.
//!
//! `ServerClient::exchange` draws that line, and enforces the deadline. If a response does arrive,
//! the [`Call`] reads the outcome from it.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::http::response::Parts;
use hyper::{Method, Request};
use parking_lot::Mutex;
use quorate_api::header;
use quorate_resolver::Host;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::access::{Access, AccessToken};
use super::batching::{BatchQueues, BatchServer, Batchable};
use super::call::{Call, Target};
use super::connection::{Connection, ExchangeError, Response, ResponseStart};
use super::endpoint::{Endpoint, UrlError};
use super::env::ClientEnv;
use super::epoch::OwnLease;
use super::health_check;
use super::options::{CallOptions, deadline_in};
use super::pool::ConnectionPool;
use super::reload::Reloadable;
use super::request::{self, PreparedRequest};
use super::response;
use crate::error::{CallError, Cause, CommandError, IoError};

/// A client of one server. It pools its connections, and supports any number of concurrent
/// requests. Clones share the connections.
#[derive(Clone, Debug)]
pub struct ServerClient {
    endpoint: Endpoint,
    /// The open connections that no request is using.
    idle: Arc<ConnectionPool>,
    /// The pool for each address of the server's host name. Clients that differ only in their
    /// access token share these pools.
    pools: Arc<Mutex<BTreeMap<SocketAddr, Arc<ConnectionPool>>>>,
    /// The requests in flight that later attempts may be batched behind.
    batches: Arc<BatchQueues>,
}

impl BatchServer for ServerClient {
    fn send(
        &self,
        request: PreparedRequest,
        token: Option<&AccessToken>,
        options: &CallOptions,
    ) -> impl Future<Output = Result<Response, CommandError>> + Send {
        self.exchange(request, token, options)
    }
}

impl ServerClient {
    /// Creates a client of the server at `http://HOST:PORT`, without a credential or a connection.
    pub fn new(base_url: &str) -> Result<Self, UrlError> {
        Self::with_access(base_url, &Access::default())
    }

    /// Creates a client of the server at `http://HOST:PORT` or `https://HOST:PORT`.
    pub fn with_access(base_url: &str, access: &Access) -> Result<Self, UrlError> {
        Endpoint::parse(base_url, access).map(Self::from_endpoint)
    }

    fn from_endpoint(endpoint: Endpoint) -> Self {
        Self { endpoint, idle: Arc::default(), pools: Arc::default(), batches: Arc::default() }
    }

    /// Returns the URL, the access token and the cluster id with which a request is sent now.
    pub(crate) fn access_settings(&self) -> String {
        let token = self.endpoint.credential.current();
        let cluster = self.endpoint.cluster_id.as_ref().and_then(|id| id.to_str().ok());
        [self.url(), token.expose().unwrap_or_default(), cluster.unwrap_or_default()].join(" ")
    }

    /// Returns the server's URL.
    pub fn url(&self) -> &str {
        &self.endpoint.url
    }

    pub(super) fn env(&self) -> &dyn ClientEnv {
        &*self.endpoint.env
    }

    pub(crate) fn host(&self) -> &Host {
        &self.endpoint.host
    }
}

/// Requests to the API.
impl ServerClient {
    /// Sends a request once, without retries. A membership change first transfers the leadership
    /// to this server, because no other node can apply one.
    pub async fn call<T, E: CallError>(
        &self,
        call: Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        // A recorded history has to show each individual request.
        self.attempt(&Call { batchable: None, ..call }, options).await
    }

    /// Does the work of [`call`](Self::call), but borrows the request so that it can be retried.
    pub(crate) async fn attempt<T, E: CallError>(
        &self,
        call: &Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        match call.target {
            Target::AnyNode => self.request_here(call, options).await,
            Target::Leader { removes } => {
                let result = self.request_at_leader(call, removes, &[], options.timeout).await;
                result.map_err(E::from_command_error)
            }
        }
    }

    /// Sends a request to this server, whatever the request's target is, and parses the response.
    pub(super) async fn request_here<T, E: CallError>(
        &self,
        call: &Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        if let Some(lease) = call.lease {
            // Boxed, so that the future of any other request does not grow.
            return Box::pin(self.request_under(lease, call, options)).await;
        }

        let prepared = (call.request)(options)?;
        let response =
            self.exchange_call(call, prepared, options).await.map_err(E::from_command_error)?;
        (call.read)(&response)
    }

    /// Sends a write with the epoch of its lease. A write whose epoch is stale was not applied, and
    /// is sent again (protocol C6).
    async fn request_under<T, E: CallError>(
        &self,
        lease: &OwnLease,
        call: &Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        let deadline = deadline_in(options.timeout);
        let mut options = options.clone();
        loop {
            let mut prepared = (call.request)(&options)?;
            let mut attempt = lease.begin_attempt();
            prepared
                .headers
                .extend(attempt.header().map(|epoch| (request::EPOCH, epoch.to_string())));
            if lease.is_expired() {
                prepared.blame_expiry();
            }
            let response = self.exchange_call(call, prepared, &options).await;

            let table_epoch = response.as_ref().ok().and_then(response::higher_epoch);
            if table_epoch.is_some_and(|epoch| attempt.adopt(epoch)) {
                options.timeout = deadline.saturating_duration_since(Instant::now());
                if options.timeout.is_zero() {
                    return Err(E::from_command_error(CommandError::NotApplied(Cause::TimedOut)));
                }
                continue;
            }

            let result = response.and_then(|it| (call.read)(&it).map_err(E::into_command_error));
            attempt.is_settled = !matches!(result, Err(CommandError::Unknown(_)));
            return result.map_err(E::from_command_error);
        }
    }

    /// Sends the request of a call, which may share a batch with others that have its access token.
    async fn exchange_call<T, E>(
        &self,
        call: &Call<'_, T, E>,
        prepared: PreparedRequest,
        options: &CallOptions,
    ) -> Result<Response, CommandError> {
        let response = match call.batchable {
            Some(it) => self.batches.exchange(self, it, prepared, call.token, options).await?,
            None => self.exchange(prepared, call.token, options).await?,
        };

        if let Some(stream) = &response.stream
            && let Some(body) = &mut *stream.lock()
        {
            body.server = self.url().to_owned();
        }
        if options.explains_overload
            && let Some(advice) = response::overload_advice(&response)
        {
            return Err(CommandError::NotApplied(Cause::Overloaded(advice)));
        }
        Ok(response)
    }

    /// Checks that the server responds. Concurrent probes share their requests, so that a burst of
    /// writes from an idle client does not open a connection for each.
    pub(super) async fn probe(&self, timeout: Duration) -> Result<(), Cause> {
        let options = CallOptions::with_timeout(timeout);
        let probing =
            self.batches.exchange(self, Batchable::Probe, PreparedRequest::probe(), None, &options);
        probing.await.map(drop).map_err(Cause::from_command_error)
    }

    /// Sends one request and reads the whole response, within `options.timeout`.
    pub(super) async fn exchange(
        &self,
        prepared: PreparedRequest,
        token: Option<&AccessToken>,
        options: &CallOptions,
    ) -> Result<Response, CommandError> {
        let deadline = deadline_in(options.timeout);
        let connect_deadline = deadline_in(options.connect_timeout).min(deadline);
        let request = self.encode(prepared, token).map_err(CommandError::NotApplied)?;

        // The deadline cancels `send` wherever it is waiting, so `send` keeps this flag up to date.
        let mut may_be_sent = false;
        let sending = self.send(request, connect_deadline, &mut may_be_sent);
        let result = match timeout_at(deadline, sending).await {
            Ok(result) => result,
            Err(_) if may_be_sent => Err(CommandError::Unknown(Cause::TimedOut)),
            Err(_) => Err(CommandError::NotApplied(Cause::TimedOut)),
        };

        if result.is_err() {
            self.close_idle();
        }
        result
    }

    /// Sends a request over an idle connection, or else over a new one. At every await point,
    /// `may_be_sent` is true unless the server has certainly received nothing.
    async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
        connect_deadline: Instant,
        may_be_sent: &mut bool,
    ) -> Result<Response, CommandError> {
        while let Some(mut connection) = self.idle.take() {
            if !connection.is_ready().await {
                continue;
            }

            *may_be_sent = true;
            match connection.exchange(request).await {
                Ok(exchanged) => return Ok(self.keep_connection(exchanged)),
                // The server had closed this connection. Nothing was sent, so trying another
                // connection is not a retry.
                Err(ExchangeError::NotSent { request: unsent, .. }) => {
                    request = *unsent;
                    *may_be_sent = false;
                }
                Err(ExchangeError::MaybeSent(cause)) => return Err(CommandError::Unknown(cause)),
            }
        }

        let connection = self.connect(connect_deadline).await.map_err(CommandError::NotApplied)?;

        *may_be_sent = true;
        match connection.exchange(request).await {
            Ok(exchanged) => Ok(self.keep_connection(exchanged)),
            Err(ExchangeError::NotSent { cause, .. }) => Err(CommandError::NotApplied(cause)),
            Err(ExchangeError::MaybeSent(cause)) => Err(CommandError::Unknown(cause)),
        }
    }

    /// Returns a response, and keeps its connection for the next request if that is possible.
    fn keep_connection(&self, (response, connection): (Response, Option<Connection>)) -> Response {
        if let Some(connection) = connection {
            self.idle.put(connection);
        }
        response
    }

    /// Sends one request whose response may be a stream, over a connection of its own. The timeout
    /// does not cover the body of a stream.
    pub(crate) async fn stream(
        &self,
        prepared: PreparedRequest,
        timeout: Duration,
    ) -> Result<ResponseStart, Cause> {
        let deadline = deadline_in(timeout);
        let request = self.encode(prepared, None)?;

        let start = async {
            let connection = self.connect(deadline).await?;
            connection.start(request).await
        };
        timeout_at(deadline, start).await.unwrap_or(Err(Cause::TimedOut))
    }

    /// Encodes a request, with `token` or else with the client's own access token.
    fn encode(
        &self,
        prepared: PreparedRequest,
        token: Option<&AccessToken>,
    ) -> Result<Request<Full<Bytes>>, Cause> {
        let token = match token {
            Some(token) => token.clone(),
            None => self.endpoint.credential.current(),
        };

        // The crate `http` cannot represent a longer URL, and no server would accept it.
        if prepared.path.len() >= usize::from(u16::MAX) {
            return Err(response::head_too_long());
        }

        let mut builder = Request::builder()
            .method(prepared.method)
            .uri(prepared.path)
            .header(HOST, &self.endpoint.authority);
        if let AccessToken(Some(bearer)) = token {
            self.endpoint.check_may_send_token()?;
            builder = builder.header(AUTHORIZATION, bearer);
        }
        if let Some(id) = &self.endpoint.cluster_id {
            builder = builder.header(header::CLUSTER_ID, id);
        }
        for (name, value) in prepared.headers {
            builder = builder.header(name, value);
        }

        builder.body(Full::new(Bytes::from(prepared.body))).map_err(|error| {
            let reason = format!("the request cannot be encoded as HTTP: {error}");
            Cause::Unreachable(IoError::other(reason))
        })
    }

    /// Opens a new connection that is ready for a request.
    async fn connect(&self, deadline: Instant) -> Result<Connection, Cause> {
        let Ok(opened) = timeout_at(deadline, Connection::open(&self.endpoint)).await else {
            return Err(Cause::Unreachable(io::Error::from(io::ErrorKind::TimedOut).into()));
        };

        let mut connection = opened?;
        if !connection.is_ready().await {
            let reason = IoError::other("the connection was closed immediately");
            return Err(Cause::Unreachable(reason));
        }
        Ok(connection)
    }

    /// Returns whether an idle connection has received a response within the last few seconds.
    pub(super) fn has_responded_recently(&self) -> bool {
        self.idle.has_fresh()
    }

    /// Empties the pool after a timeout or a broken connection. The other connections have probably
    /// failed too, for example with a load balancer, and each would cost another timeout.
    pub(crate) fn close_idle(&self) {
        self.idle.clear();
    }
}

/// Raw HTTP requests, for health checks and for other APIs.
impl ServerClient {
    /// Sends a `GET` for a raw path. Returns the status and the body.
    pub async fn get(&self, path: &str, timeout: Duration) -> Result<(u16, Bytes), Cause> {
        let prepared = PreparedRequest::get(path.to_owned());
        let options = CallOptions::with_timeout(timeout);
        let response =
            self.exchange(prepared, None, &options).await.map_err(Cause::from_command_error)?;
        Ok((response.status, response.body))
    }

    /// Sends a `GET` for a raw path over a new connection. Returns the status.
    pub async fn status(&self, path: &str, timeout: Duration) -> Result<u16, Cause> {
        let request = self.encode(PreparedRequest::get(path.to_owned()), None)?;
        Ok(self.head_of(request, timeout).await?.status.as_u16())
    }

    /// Sends any request over a new connection, and adds only a missing `Host` header. Returns the
    /// head of the response, and discards the body.
    pub async fn head_of(
        &self,
        mut request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Parts, Cause> {
        let deadline = deadline_in(timeout);
        request.headers_mut().entry(HOST).or_insert_with(|| self.endpoint.authority.clone());
        health_check::send(&self.endpoint, request, deadline).await
    }

    /// Posts JSON to a server of another API. Returns the status and the body.
    pub async fn post(
        &self,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<(u16, Bytes), CommandError> {
        let body = serde_json::to_vec(body)
            .map_err(|error| CommandError::NotApplied(Cause::InvalidResponse(error.to_string())))?;
        let prepared = PreparedRequest::new(Method::POST, path.to_owned(), body);
        let response = self.exchange(prepared, None, &CallOptions::with_timeout(timeout)).await?;
        Ok((response.status, response.body))
    }
}

/// Copies of a client for another address or access token.
impl ServerClient {
    /// Returns a client of one address of this server's name.
    pub(crate) fn at_address(&self, address: SocketAddr) -> Self {
        let mut pools = self.pools.lock();

        // A pool that only this map refers to belongs to an address that is no longer in use.
        pools.retain(|_, pool| Arc::strong_count(pool) > 1);
        let idle = pools.entry(address).or_default().clone();
        Self { idle, ..self.at_addresses(&[address]) }
    }

    /// Returns a client that connects to these addresses instead of resolving the server's name.
    /// The `Host` header and the name in the certificate stay the same.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn at_addresses(&self, addresses: &[SocketAddr]) -> Self {
        Self::from_endpoint(Endpoint { addresses: Some(addresses.into()), ..self.endpoint.clone() })
    }

    /// Returns a client of another server, with the same certificates. It has no access token,
    /// because that goes only to the endpoints that the user has chosen.
    pub(crate) fn at_url(&self, url: &str) -> Option<Self> {
        let other = Self::from_endpoint(self.endpoint.at(url)?);
        Some(other.with_access_token(&AccessToken::default()))
    }

    /// Returns a client of the same server that sends another access token.
    pub(super) fn with_access_token(&self, token: &AccessToken) -> Self {
        Self {
            endpoint: Endpoint {
                credential: Reloadable::Fixed(token.clone()),
                ..self.endpoint.clone()
            },
            idle: self.idle.clone(),
            pools: self.pools.clone(),
            // A batch has one access token.
            batches: Arc::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// Responds to one request on each of `count` new connections, and returns them.
    async fn respond(listener: &TcpListener, count: usize) -> Vec<TcpStream> {
        let mut sockets = Vec::new();
        for _ in 0..count {
            sockets.push(listener.accept().await.unwrap().0);
        }
        for socket in &mut sockets {
            assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
            socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        }
        sockets
    }

    #[tokio::test]
    async fn access_tokens_share_their_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let named = ServerClient::new(&address.to_string()).unwrap();
        let first = named.at_address(address);
        let _exchanged = tokio::join!(first.get("/", LONG), respond(&listener, 1));
        let second = named.with_access_token(&AccessToken::new("other").unwrap());
        assert!(second.at_address(address).idle.take().is_some());
    }

    #[tokio::test]
    async fn after_a_timeout_no_other_idle_connection_is_used() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = ServerClient::new(&listener.local_addr().unwrap().to_string()).unwrap();
        let (first, second, _silent) =
            tokio::join!(client.get("/", LONG), client.get("/", LONG), respond(&listener, 2));
        assert!(first.is_ok() && second.is_ok());

        assert_eq!(client.get("/", Duration::from_millis(10)).await, Err(Cause::TimedOut));
        assert!(client.idle.take().is_none());
    }
}

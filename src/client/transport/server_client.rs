//! One request to one server, with one deadline. Nothing is retried, so that a recorded history
//! shows the outcome of each individual request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::http::response::Parts;
use hyper::{Method, Request};
use quorate_api::header;
use quorate_resolver::Host;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::access::{Access, AccessToken};
use super::call::{Call, Target};
use super::connection::{Connection, Response, ResponseStart};
use super::endpoint::{Endpoint, UrlError};
use super::env::ClientEnv;
use super::options::CallOptions;
use super::pool::ConnectionPool;
use super::probe;
use super::reload::Reloadable;
use super::request::PreparedRequest;
use crate::error::{CallError, Cause, CommandError, IoError};

/// A client of one server. It pools its connections, and supports any number of concurrent
/// requests.
#[derive(Debug)]
pub struct ServerClient {
    endpoint: Endpoint,
    idle: Arc<ConnectionPool>,
    /// The pools for the addresses of the server's name, which all access tokens share.
    pools: Arc<Mutex<BTreeMap<SocketAddr, Arc<ConnectionPool>>>>,
}

impl ServerClient {
    /// Creates a client of the server at `http://HOST:PORT`, without a credential or a connection.
    pub fn new(base_url: &str) -> Result<Self, UrlError> {
        Self::with_access(base_url, &Access::default())
    }

    /// Creates a client of the server at `http://HOST:PORT` or `https://HOST:PORT`.
    pub fn with_access(base_url: &str, access: &Access) -> Result<Self, UrlError> {
        Endpoint::parse(base_url, access).map(Self::of)
    }

    fn of(endpoint: Endpoint) -> Self {
        Self { endpoint, idle: Arc::default(), pools: Arc::default() }
    }

    /// Returns the server's URL.
    pub fn url(&self) -> &str {
        &self.endpoint.url
    }

    pub(crate) fn env(&self) -> &dyn ClientEnv {
        &*self.endpoint.env
    }

    pub(crate) fn host(&self) -> &Host {
        &self.endpoint.host
    }

    /// Returns a client of one address of this server's name.
    pub(crate) fn at_address(&self, address: SocketAddr) -> Self {
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        pools.retain(|_, pool| Arc::strong_count(pool) > 1);
        Self { idle: pools.entry(address).or_default().clone(), ..self.at_addresses(&[address]) }
    }

    /// Returns a client that connects to these addresses instead of resolving the server's name.
    /// The `Host` header and the name in the certificate stay the same.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn at_addresses(&self, addresses: &[SocketAddr]) -> Self {
        Self::of(Endpoint { addresses: Some(addresses.into()), ..self.endpoint.clone() })
    }

    /// Returns a client of another server, with the same certificates. It has no access token,
    /// because that goes only to the endpoints that the user has chosen.
    pub(crate) fn at_url(&self, url: &str) -> Option<Self> {
        Some(Self::of(self.endpoint.at(url)?).with_access_token(&AccessToken::default()))
    }

    /// Returns a client of the same server that sends another access token.
    pub(crate) fn with_access_token(&self, token: &AccessToken) -> Self {
        Self {
            endpoint: Endpoint {
                credential: Reloadable::Fixed(token.clone()),
                ..self.endpoint.clone()
            },
            idle: self.idle.clone(),
            pools: self.pools.clone(),
        }
    }

    /// Sends a request once, without retries. A membership change first transfers the leadership
    /// to this server, because no other node can apply one.
    pub async fn call<T, E: CallError>(
        &self,
        call: Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        self.attempt(&call, options).await
    }

    pub(crate) async fn attempt<T, E: CallError>(
        &self,
        call: &Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        match call.target {
            Target::AnyNode => self.request_here(call, options).await,
            Target::Leader { removes } => self
                .request_at_leader(call, removes, &[], options.timeout)
                .await
                .map_err(E::from_command_error),
        }
    }

    pub(super) async fn request_here<T, E: CallError>(
        &self,
        call: &Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        let response = self
            .exchange((call.request)(options)?, call.token, options)
            .await
            .map_err(E::from_command_error)?;
        (call.read)(&response)
    }

    /// Sends a `GET` for a raw path. Returns the status and the body.
    pub async fn get(&self, path: &str, timeout: Duration) -> Result<(u16, Bytes), Cause> {
        let response = self
            .exchange(
                PreparedRequest::get(path.to_owned()),
                None,
                &CallOptions::with_timeout(timeout),
            )
            .await
            .map_err(Cause::from_command_error)?;
        Ok((response.status, response.body))
    }

    /// Sends a `GET` for a raw path over a new connection. Returns the status.
    pub async fn status(&self, path: &str, timeout: Duration) -> Result<u16, Cause> {
        let request = self
            .http(PreparedRequest::get(path.to_owned()), None)
            .map_err(Cause::from_command_error)?;
        Ok(self.head_of(request, timeout).await?.status.as_u16())
    }

    /// Sends any request over a new connection, and adds only a missing `Host` header. Returns the
    /// head of the response, and discards the body.
    pub async fn head_of(
        &self,
        mut request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Parts, Cause> {
        let deadline = Instant::now() + timeout;
        request.headers_mut().entry(HOST).or_insert_with(|| self.endpoint.authority.clone());
        probe::send(&self.endpoint, request, deadline).await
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
        let prepared = PreparedRequest {
            method: Method::POST,
            path: path.to_owned(),
            headers: Vec::new(),
            body,
        };
        let response = self.exchange(prepared, None, &CallOptions::with_timeout(timeout)).await?;
        Ok((response.status, response.body))
    }

    /// Sends one request and reads the whole response. It was not applied if no byte was sent.
    async fn exchange(
        &self,
        prepared: PreparedRequest,
        token: Option<&AccessToken>,
        options: &CallOptions,
    ) -> Result<Response, CommandError> {
        let now = Instant::now();
        let connect_by = now + options.connect_timeout.min(options.timeout);
        let request = self.http(prepared, token)?;
        let mut sent = false;
        let exchange = self.exchange_once(request, connect_by, &mut sent);
        let result = match timeout_at(now + options.timeout, exchange).await {
            Ok(result) => result,
            Err(_) if sent => Err(CommandError::Unknown(Cause::TimedOut)),
            Err(_) => Err(CommandError::NotApplied(Cause::TimedOut)),
        };
        result.inspect_err(|_| self.close_idle())
    }

    /// Sends one request whose response may be a stream, over a connection of its own.
    pub(crate) async fn stream(
        &self,
        prepared: PreparedRequest,
        timeout: Duration,
    ) -> Result<ResponseStart, Cause> {
        let deadline = Instant::now() + timeout;
        let request = self.http(prepared, None).map_err(Cause::from_command_error)?;
        let start = async { self.connect(deadline).await?.start(request).await };
        timeout_at(deadline, start).await.unwrap_or(Err(Cause::TimedOut))
    }

    /// Encodes a request, with `token` or else with the client's own access token.
    fn http(
        &self,
        prepared: PreparedRequest,
        token: Option<&AccessToken>,
    ) -> Result<Request<Full<Bytes>>, CommandError> {
        let mut builder = Request::builder()
            .method(prepared.method)
            .uri(prepared.path)
            .header(HOST, &self.endpoint.authority);
        let token = token.cloned().unwrap_or_else(|| self.endpoint.credential.current());
        if let Some(credential) = token.0 {
            builder = builder.header(AUTHORIZATION, credential);
        }
        if let Some(id) = &self.endpoint.cluster_id {
            builder = builder.header(header::CLUSTER_ID, id);
        }
        for (name, value) in prepared.headers {
            builder = builder.header(name, value);
        }
        builder.body(Full::new(Bytes::from(prepared.body))).map_err(|error| {
            CommandError::NotApplied(Cause::Unreachable(IoError::other(format!(
                "the request cannot be encoded as HTTP: {error}"
            ))))
        })
    }

    /// Sends the request over an idle or new connection. `sent` records whether the server may have
    /// received the request, even if a timeout cancels this future.
    async fn exchange_once(
        &self,
        mut request: Request<Full<Bytes>>,
        connect_by: Instant,
        sent: &mut bool,
    ) -> Result<Response, CommandError> {
        while let Some(mut idle) = self.idle.take() {
            if !idle.is_ready().await {
                continue;
            }
            *sent = true;
            match idle.exchange(request).await {
                Ok(response) => return Ok(self.keep(idle, response)),
                // The server had closed the connection and nothing was sent, so this is not a
                // retry.
                Err((Some(unsent), _)) => request = unsent,
                Err((None, cause)) => return Err(CommandError::Unknown(cause)),
            }
            *sent = false;
        }
        let mut connection = self.connect(connect_by).await.map_err(CommandError::NotApplied)?;
        *sent = true;
        match connection.exchange(request).await {
            Ok(response) => Ok(self.keep(connection, response)),
            Err((Some(_), cause)) => Err(CommandError::NotApplied(cause)),
            Err((None, cause)) => Err(CommandError::Unknown(cause)),
        }
    }

    async fn connect(&self, deadline: Instant) -> Result<Connection, Cause> {
        let opened = timeout_at(deadline, Connection::open(&self.endpoint)).await;
        let mut connection = opened.unwrap_or_else(|_| {
            Err(Cause::Unreachable(std::io::Error::from(std::io::ErrorKind::TimedOut).into()))
        })?;
        match connection.is_ready().await {
            true => Ok(connection),
            false => {
                Err(Cause::Unreachable(IoError::other("the connection was closed immediately")))
            }
        }
    }

    /// Returns whether an idle connection has received a response within the last few seconds.
    pub(crate) fn has_responded_recently(&self) -> bool {
        self.idle.has_fresh()
    }

    /// Empties the pool after a timeout or a broken connection. The other connections have probably
    /// failed too, for example with a load balancer, and each would cost another timeout.
    pub(crate) fn close_idle(&self) {
        self.idle.clear();
    }

    fn keep(&self, connection: Connection, response: Response) -> Response {
        self.idle.put(connection);
        response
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
        let caller = ServerClient::new(&listener.local_addr().unwrap().to_string()).unwrap();
        let (first, second, _silent) =
            tokio::join!(caller.get("/", LONG), caller.get("/", LONG), respond(&listener, 2));
        assert!(first.is_ok() && second.is_ok());

        assert_eq!(caller.get("/", Duration::from_millis(10)).await, Err(Cause::TimedOut));
        assert!(caller.idle.take().is_none());
    }
}

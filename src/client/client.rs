//! The client of a cluster, which sends each request to an available server.
//!
//! A request makes attempts at one server after another, until one succeeds or the deadline has
//! passed. The loop is `Client::ask_servers`, and `transport::failover` makes its decisions: which
//! server is next, how much time it gets, and whether a retry is safe. Reads and keep-alives take
//! the loop in `hedge.rs` instead, which does not cancel a slow attempt.
//!
//! The requests come first in this file, then the settings of a client, and last its builder.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Action, Consistency, Guard, Mode, Outcome, PAGE_LIMIT_MAX, Query, QueryResult, Reply, Revision,
};
use tokio::time::Instant;

use crate::error::{AccessError, CallError, Cause, CommandError, Error, IoError};
use crate::event::{ClientEvent, EventHandler, MoveReason};
use crate::transport::access::{Access, AccessToken};
use crate::transport::call::{Call, Resend, Target};
use crate::transport::endpoint::{UrlError, without_secrets};
use crate::transport::env::ClientEnv;
use crate::transport::failover::{Attempt, Attempts, LeaderHint, Rounds, ServerPosition, Servers};
use crate::transport::holdings::Holdings;
use crate::transport::options::{CallOptions, deadline_in};
use crate::transport::reload::Source;
use crate::transport::search::{self, BRIEF_SEARCH_TIMEOUT, Standing};
use crate::transport::server_client::ServerClient;
use crate::transport::tls::IdentitySources;

/// A client of one registry. Clones are cheap, and share their connections.
///
/// A request goes to the server that responded last. If that server fails, the client tries the
/// next one, until the timeout. A command that may have been applied is retried only if that is
/// [safe](Action::retry_is_safe), or if it is a write of a [`Lease`](crate::Lease). Every request
/// finishes by its deadline.
///
/// Concurrent lookups, and concurrent writes in `cp`, share requests automatically. Each call still
/// has its own result and timeout, so let all tasks of a process use clones of one client.
///
/// In `ap`, the client also moves from an unsure server to a sure one. A client with a lease also
/// moves from a server that cannot reach a majority to one that can.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use quorate_client::Client;
/// use quorate_client::Mode;
///
/// let client = Client::builder()
///     .endpoints(["http://127.0.0.1:7401", "http://127.0.0.1:7402"])
///     .mode(Mode::Cp)
///     .build()?;
/// let granted = client.register("billing", "worker-1").send().await?;
/// println!("fencing token {}", granted.entry.token);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    /// The servers, and the choice among them, which all clones share.
    servers: Arc<Servers>,
    /// The server that the calls of a busy client try first instead.
    pub(crate) leader_hint: Arc<LeaderHint>,
    pub(crate) holdings: Arc<Holdings>,
    mode: Mode,
    options: CallOptions,
    rounds: Rounds,
    /// The server at which requests begin, if not the one that responded last.
    first_server: Option<ServerPosition>,
}

/// Low-level requests. A rejection by the registry is a result, not an error.
impl Client {
    /// Sends a request to one server after another, until one returns a result or the timeout
    /// expires.
    pub async fn call<T, E: CallError>(&self, call: Call<'_, T, E>) -> Result<T, Error> {
        let held = call
            .guarded
            .and_then(|(guards, actions)| self.holdings.lease_of_write(guards, actions));
        let call = Call { lease: call.lease.or(held.as_deref()), ..call };
        let (value, _) = self.call_preferring_leader(call).await?;
        Ok(value)
    }

    /// Sends a request, and also returns the server that responded.
    pub(crate) async fn call_at<T, E: CallError>(
        &self,
        call: Call<'_, T, E>,
    ) -> Result<(T, ServerPosition), Error> {
        if call.resend.is_hedged() {
            let no_delay_limit = Duration::MAX;
            return self.call_hedged(call, self.options.timeout, no_delay_limit).await;
        }

        let call = &call;
        self.ask_servers(call.resend, |server, options| async move {
            match call.target {
                Target::AnyNode => server.attempt(call, &options).await,
                Target::Leader { removes } => {
                    let endpoints: Vec<&ServerClient> = self.servers.endpoints().collect();
                    let request =
                        server.request_at_leader(call, removes, &endpoints, options.timeout);
                    request.await.map_err(E::from_command_error)
                }
            }
        })
        .await
    }

    /// Tries one server after another, until one returns a result or the timeout expires. `send`
    /// makes one attempt, and has to end within the timeout of the options that it is given.
    pub(crate) async fn ask_servers<T, E: CallError, F: Future<Output = Result<T, E>>>(
        &self,
        resend: Resend,
        send: impl Fn(Arc<ServerClient>, CallOptions) -> F,
    ) -> Result<(T, ServerPosition), Error> {
        let mut attempts = self.attempts(self.options.timeout, resend);
        let mut longest_attempt = Duration::ZERO;
        loop {
            let began = Instant::now();
            let result = match attempts.next().await {
                Ok(attempt) => {
                    let Attempt { timeout, connect_timeout, .. } = attempt;
                    let options = CallOptions { timeout, connect_timeout, ..self.options.clone() };
                    let result = tokio::select! {
                        biased;
                        result = send(attempt.client.clone(), options) => result,
                        () = attempt.until_silent() => {
                            Err(E::from_command_error(CommandError::Unknown(Cause::TimedOut)))
                        }
                    };
                    result.map_err(E::into_command_error)
                }
                // A lookup or a probe has failed, so the request itself was not sent.
                Err(cause) => Err(CommandError::NotApplied(cause)),
            };
            let this_attempt = began.elapsed();
            longest_attempt = longest_attempt.max(this_attempt);

            let Some(final_result) = attempts.finish(result).await else { continue };

            // The next command allows for this much time, so that its attempts are not cancelled
            // just before a distant server responds (protocol H10).
            if !E::IS_QUERY && resend != Resend::Waiting {
                let time = if final_result.is_ok() { this_attempt } else { longest_attempt };
                self.servers.note_command_time(time);
            }

            let value = final_result.map_err(final_error::<E>)?;
            return Ok((value, attempts.server()));
        }
    }

    /// Executes one command in this client's mode.
    pub async fn execute(&self, action: &Action) -> Result<Reply<Outcome>, Error> {
        self.call(Call::execute(self.mode, action)).await
    }

    /// Executes commands as a transaction in `cp`, and returns their outcomes. If a guard does not
    /// hold, or a command is rejected, nothing is applied, and the error is [`Error::Rejected`].
    ///
    /// If a guard has the fencing token of a name that this client holds, a write with an unknown
    /// outcome is never applied after a later one.
    pub async fn execute_if(
        &self,
        guards: &[Guard],
        actions: &[Action],
    ) -> Result<Reply<Vec<Outcome>>, Error> {
        let Reply { value, revision, provenance } =
            self.call(Call::guarded_batch(self.mode, guards, actions)).await?;
        Ok(Reply { value: value.map_err(Error::rejected)?, revision, provenance })
    }

    /// Runs one query in this client's mode. If the server is unsure, briefly tries the other
    /// servers for a sure response.
    pub async fn query(&self, query: &Query) -> Result<Reply<QueryResult>, Error> {
        let deadline = deadline_in(self.options.timeout);
        let (reply, server) = self.call_preferring_leader(Call::query(self.mode, query)).await?;
        if is_sure(&reply) {
            return Ok(reply);
        }
        Ok(self.move_to_sure_server(server, query, deadline).await.unwrap_or(reply))
    }

    /// Briefly asks the other servers, and returns the reply of one that is sure.
    async fn move_to_sure_server(
        &self,
        unsure: ServerPosition,
        query: &Query,
        deadline: Instant,
    ) -> Option<Reply<QueryResult>> {
        // `may_delay_request` counts the search, and lets only an occasional request make one.
        if !self.servers.may_delay_request() {
            return None;
        }

        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = BRIEF_SEARCH_TIMEOUT.min(left);
        let options = CallOptions { timeout, ..self.options.clone() };
        let (reply, sure) =
            search::ask_others(&self.servers, unsure, query, &options, is_sure).await?;
        self.servers.move_on(unsure, sure, MoveReason::Unsure);
        Some(reply)
    }

    /// Runs a query, and returns a list to its end, regardless of its `limit`. In `cp`, the list
    /// shows one revision. The timeout applies to its beginning, and to each of its further parts.
    pub async fn query_all(&self, mut query: Query) -> Result<Reply<QueryResult>, Error> {
        let Some(page) = query.page_mut() else { return self.query(&query).await };
        page.limit = PAGE_LIMIT_MAX;

        // A list that is cut off begins again, once for each server that may have failed.
        let mut retries_left = self.servers.count();
        loop {
            let deadline = deadline_in(self.options.timeout);
            let (mut reply, server) = self.call_at(Call::whole_list(self.mode, &query)).await?;
            if !is_sure(&reply)
                && self.move_to_sure_server(server, &query, deadline).await.is_some()
            {
                reply = self.call(Call::whole_list(self.mode, &query)).await?;
            }

            let Reply { value: parts, revision, provenance } = reply;
            match parts.collect(self.options.timeout).await {
                Ok(value) => return Ok(Reply { value, revision, provenance }),
                Err(error) if error.is_transient() && retries_left > 0 => retries_left -= 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts the attempts of one request, whose deadline is `timeout` from now.
    pub(crate) fn attempts(&self, timeout: Duration, resend: Resend) -> Attempts<'_> {
        let mut attempts = self.servers.attempts(timeout, resend, self.rounds);
        if let Some(server) = self.first_server {
            attempts.begin_at(server);
        }
        attempts
    }

    /// Returns a client whose requests begin at this server.
    pub(crate) fn beginning_at(&self, server: ServerPosition) -> Self {
        Self { first_server: Some(server), ..self.clone() }
    }

    pub(crate) fn env(&self) -> &dyn ClientEnv {
        self.servers.env()
    }

    pub(crate) fn servers(&self) -> &Servers {
        &self.servers
    }
}

fn is_sure<T>(reply: &Reply<T>) -> bool {
    Standing::of(&reply.provenance) == Standing::Sure
}

/// Returns the error that the application sees. The failed attempts of a query count as "not
/// applied", but a query has nothing to apply, so it fails with [`Error::NoResponse`].
pub(crate) fn final_error<E: CallError>(error: Error) -> Error {
    match error {
        Error::NotApplied(causes) if E::IS_QUERY => Error::NoResponse(causes),
        error => error,
    }
}

/// The settings of a client. A method that changes a setting returns a copy.
impl Client {
    /// Returns a builder with the default settings. Without endpoints, the client takes its
    /// settings from the variables of the commands, such as `QUORATE_ENDPOINTS`.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns the mode of this client's requests, which is `cp` by default.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Returns the URLs of the servers, in the order in which they are tried.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.servers.endpoints().map(ServerClient::url)
    }

    /// Returns a text that changes with the servers, the access token or the cluster id. It is as
    /// secret as the access token.
    #[doc(hidden)]
    pub fn access_settings(&self) -> String {
        let mut each = Vec::from_iter(self.servers.endpoints().map(ServerClient::access_settings));
        each.sort();
        each.join(" ")
    }

    /// Returns a client that uses this mode on the same servers.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_mode(&self, mode: Mode) -> Self {
        Self { mode, ..self.clone() }
    }

    /// Returns a client that sends another access token, over the same connections. For a single
    /// request, [`Call::with_access_token`] is cheaper.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_access_token(&self, token: &AccessToken) -> Self {
        let servers = Arc::new(self.servers.with_access_token(token));
        // Another credential may not send the epochs of this client's leases.
        Self { servers, leader_hint: Arc::default(), holdings: Arc::default(), ..self.clone() }
    }

    /// Sets the timeout of a request, including all retries.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with_options(CallOptions { timeout, ..self.options.clone() })
    }

    /// Sets the consistency of queries.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        self.with_options(CallOptions { consistency: Some(consistency), ..self.options.clone() })
    }

    /// Accepts query results only from servers that have applied this revision. This provides
    /// read-your-writes consistency across servers.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_min_revision(&self, revision: Revision) -> Self {
        self.with_options(CallOptions { min_revision: Some(revision), ..self.options.clone() })
    }

    /// Includes [hidden](quorate_api::Entry::hidden) entries in queries, and in watches of `cp`.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_hidden(&self) -> Self {
        self.with_options(CallOptions { include_hidden: true, ..self.options.clone() })
    }

    /// Leaves the metadata out of lists of names and members, where it is then
    /// [omitted](quorate_api::Meta::is_omitted).
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn without_meta(&self) -> Self {
        self.with_options(CallOptions { omits_meta: true, ..self.options.clone() })
    }

    /// `ap`: makes each write wait until this many nodes have stored it. If fewer do, the
    /// write fails with [`Error::Unknown`]. A lease restores and releases its entries regardless.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_acks(&self, nodes: usize) -> Self {
        self.with_options(CallOptions { acks: Some(nodes), ..self.options.clone() })
    }

    /// Tries each server at most once per request, instead of retrying until the deadline.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn without_retries(&self) -> Self {
        Self { rounds: Rounds::One, ..self.clone() }
    }

    /// Replaces all request options.
    #[must_use = "this returns a copy, and leaves the client unchanged"]
    pub fn with_options(&self, options: CallOptions) -> Self {
        Self { options, ..self.clone() }
    }

    /// Returns the request options. The timeout covers all attempts of a request.
    pub fn options(&self) -> &CallOptions {
        &self.options
    }
}

/// The settings of a new [`Client`].
#[derive(Clone, Default)]
#[must_use = "a builder does nothing before `build`"]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    shuffles: bool,
    mode: Option<Mode>,
    timeout: Option<Duration>,
    credential: Option<Source>,
    cluster_id: String,
    roots: Option<Source>,
    identity: Option<IdentitySources>,
    events: EventHandler,
    env: Option<Arc<dyn ClientEnv>>,
}

/// Leaves out the access token and the private key.
impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = Vec::from_iter(self.endpoints.iter().map(|url| without_secrets(url)));
        f.debug_struct("ClientBuilder")
            .field("endpoints", &endpoints)
            .field("mode", &self.mode)
            .field("timeout", &self.timeout)
            .field("cluster_id", &self.cluster_id)
            .finish_non_exhaustive()
    }
}

/// The reason why a [`Client`] cannot be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// No server URL was given.
    #[error("a client needs at least one endpoint: pass endpoints, or set QUORATE_ENDPOINTS")]
    NoEndpoint,
    /// The URL of an endpoint cannot be used.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The access token, the cluster id or a certificate cannot be used.
    #[error(transparent)]
    Access(#[from] AccessError),
}

impl ClientBuilder {
    /// Adds servers of one cluster: `http://HOST:PORT` or `https://HOST:PORT`. They are tried in
    /// order. If a host name has several addresses, each address counts as a server.
    ///
    /// A bare `HOST:PORT` means `https` if the client has TLS settings, or if it has an access
    /// token and the host is another machine. `http://` together with TLS settings is an error.
    pub fn endpoints<T: Into<String>>(mut self, urls: impl IntoIterator<Item = T>) -> Self {
        self.endpoints.extend(urls.into_iter().map(Into::into));
        self
    }

    /// Tries the servers in a random order, so that many clients with the same endpoints spread
    /// over all servers. This includes the addresses of a host name.
    pub fn shuffle(mut self, shuffles: bool) -> Self {
        self.shuffles = shuffles;
        self
    }

    /// Restricts the client to the cluster with this id, which `quorate cluster` shows. A server of
    /// another cluster rejects each request, and the client fails over to its other endpoints.
    ///
    /// By default, or with an empty id, the client accepts any cluster. It never adopts an id from
    /// a response, because restoring a backup creates a cluster with a new id.
    pub fn cluster_id(mut self, id: impl Into<String>) -> Self {
        self.cluster_id = id.into();
        self
    }

    /// Chooses the registry. The default is `cp`.
    pub fn mode(mut self, mode: Mode) -> Self {
        self.mode = Some(mode);
        self
    }

    /// Sets the timeout of a request, including all retries. The default is 2 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the access token that is sent to the servers.
    pub fn credential(mut self, token: impl Into<String>) -> Self {
        self.credential = Some(Source::Text(token.into()));
        self
    }

    /// Takes the access token from a file, which is read again for each request. Replacing the file
    /// therefore rotates the access token.
    ///
    /// Every file must be valid when the client is built. If it is unreadable or invalid later, the
    /// client logs one warning, and keeps using the previous content. A pipe is read only once.
    pub fn credential_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.credential = Some(Source::File(path.into()));
        self
    }

    /// Sets the CA certificates (PEM) that verify servers at `https://`. There is no default.
    pub fn tls_roots(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.roots = Some(Source::decode(&pem.into()));
        self
    }

    /// Takes the CA certificates from a file, which is read again for each new connection. See
    /// [`credential_file`](Self::credential_file) for invalid files.
    pub fn tls_roots_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.roots = Some(Source::File(path.into()));
        self
    }

    /// Sets the client's own certificate chain and key (PEM), for servers that require them.
    pub fn tls_identity(
        mut self,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        let certificate = Source::decode(&certificate.into());
        let key = Source::decode(&key.into());
        self.identity = Some(IdentitySources { certificate, key });
        self
    }

    /// Takes the client's certificate chain and key from files, which are read again for each new
    /// connection. While the two do not match, the client keeps using the previous pair.
    pub fn tls_identity_files(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        let certificate = Source::File(certificate.into());
        let key = Source::File(key.into());
        self.identity = Some(IdentitySources { certificate, key });
        self
    }

    /// Calls a function whenever the client moves to another server, replaces a lease or binds an
    /// entry again. The function must not block: keep-alives wait for it.
    pub fn on_event(mut self, handle: impl Fn(ClientEvent) + Send + Sync + 'static) -> Self {
        self.events = EventHandler::new(handle);
        self
    }

    /// Replaces the network, the clock and the randomness, for the simulation.
    #[doc(hidden)]
    pub fn env(mut self, env: Arc<dyn ClientEnv>) -> Self {
        self.env = Some(env);
        self
    }

    /// Fills the settings that were not given from the variables that the commands read.
    fn read_variables(&mut self, variable: impl Fn(&str) -> Option<String>) {
        let value = |name: &str| {
            let value = quorate_input::trim(&variable(name)?).to_owned();
            if value.is_empty() { None } else { Some(value) }
        };
        let file = |name| value(name).map(|path| Source::File(path.into()));

        let endpoints = value("QUORATE_ENDPOINTS").unwrap_or_default();
        self.endpoints.extend(endpoints.split(',').map(str::to_owned));
        if self.cluster_id.is_empty() {
            self.cluster_id = value("QUORATE_CLUSTER_ID").unwrap_or_default();
        }

        let token = value("QUORATE_CREDENTIAL").map(Source::Text);
        self.credential = self.credential.take().or(file("QUORATE_CREDENTIAL_FILE")).or(token);
        self.roots = self.roots.take().or(file("QUORATE_TLS_ROOTS"));

        let identity = file("QUORATE_TLS_CERT").zip(file("QUORATE_TLS_KEY"));
        let identity = identity.map(|(certificate, key)| IdentitySources { certificate, key });
        self.identity = self.identity.take().or(identity);
    }

    /// Builds the client, without connecting.
    pub fn build(mut self) -> Result<Client, BuildError> {
        if self.endpoints.is_empty() {
            self.read_variables(|name| std::env::var(name).ok());
        }

        let mut access = Access::in_env(self.env).cluster_id(&self.cluster_id)?;
        match self.credential {
            Some(Source::Text(token)) => access = access.credential(&token)?,
            Some(Source::File(path)) => access = access.credential_file(path)?,
            None => {}
        }

        if self.roots.is_some() {
            access = access.tls_from(self.roots, self.identity)?;
        } else if self.identity.is_some() {
            let reason = IoError::other("a CA certificate is needed, too");
            return Err(AccessError::Identity(reason).into());
        }

        let mut clients = Vec::new();
        for url in self.endpoints.iter().map(|url| quorate_input::trim(url)) {
            // A list that was split at its commas may have had one at its end.
            if !url.is_empty() {
                clients.push(ServerClient::with_access(url, &access)?);
            }
        }
        if clients.is_empty() {
            return Err(BuildError::NoEndpoint);
        }
        let mut servers = Servers::new(clients, self.events);
        if self.shuffles {
            servers.shuffle();
        }

        let mut options = CallOptions::default();
        if let Some(timeout) = self.timeout {
            options.timeout = timeout;
        }
        let mode = self.mode.unwrap_or(Mode::Cp);
        let rounds = Rounds::UntilDeadline;
        Ok(Client {
            servers: Arc::new(servers),
            leader_hint: Arc::default(),
            holdings: Arc::default(),
            mode,
            options,
            rounds,
            first_server: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TlsIdentity;

    #[test]
    fn debug_output_contains_no_secret() {
        let secret = "s3cret";
        let builder = Client::builder().endpoints(["http://a:1"]).credential(secret);
        let token = AccessToken::new(secret).unwrap();
        let with_password = builder.clone().endpoints([format!("http://me:{secret}@a:1")]);
        let key = format!("-----BEGIN PRIVATE KEY----- {secret} -----END PRIVATE KEY-----");
        let values: [&dyn fmt::Debug; _] = [
            &with_password.clone(),
            &with_password.build(),
            &builder.clone().endpoints([format!("http://a:1?token={secret}")]).build(),
            &builder.clone().credential_file(secret.repeat(6)).build(),
            &builder.clone().tls_roots_file(&key).build(),
            &builder.clone().tls_roots(key.clone()).build(),
            &builder.clone().tls_identity("", secret),
            &builder.build().unwrap(),
            &TlsIdentity { certificate: b"", key: secret.as_bytes() },
            &Access::default().credential(secret).unwrap(),
            &Call::cluster().with_access_token(&token),
            &token,
        ];
        let text = format!("{values:?}");
        assert!(
            !text.contains(secret) && !text.contains(&format!("{:?}", secret.as_bytes())),
            "{text}"
        );
    }

    #[tokio::test]
    async fn the_source_of_a_failed_connection_is_an_io_error() {
        let client = Client::builder().endpoints(["http://127.0.0.1:1"]).build().unwrap();
        let error = client.without_retries().whereis("a").await.unwrap_err();
        let source = std::error::Error::source(&error).unwrap().downcast_ref::<std::io::Error>();
        assert_eq!(source.unwrap().kind(), std::io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn the_variables_of_the_commands_fill_only_the_settings_that_were_not_given() {
        let variable = |name: &str| match name {
            "QUORATE_ENDPOINTS" => Some("http://a:1, http://b:2,\r".to_owned()),
            "QUORATE_CREDENTIAL" => Some("from-variable".to_owned()),
            _ => Some(String::new()),
        };
        for (mut builder, token) in
            [(Client::builder(), "from-variable"), (Client::builder().credential("own"), "own")]
        {
            builder.read_variables(variable);
            let given = Client::builder().endpoints(["http://a:1", "http://b:2"]).credential(token);
            let [read, given] = [builder, given].map(|it| it.build().unwrap().access_settings());
            assert_eq!(read, given);
        }
    }

    #[test]
    fn inconsistent_settings_are_rejected() {
        assert_eq!(Client::builder().endpoints([""]).build().err(), Some(BuildError::NoEndpoint));
        let build =
            |url: &str| Client::builder().endpoints([url]).build().map(|client| client.mode());
        assert_eq!(build("http://127.0.0.1:7401"), Ok(Mode::Cp));
        assert!(matches!(build("here"), Err(BuildError::Url(_))));
        assert!(matches!(build("https://a"), Err(BuildError::Url(UrlError::NoRoots { .. }))));
        let identity = Client::builder().endpoints(["http://a"]).tls_identity("", "").build();
        assert!(matches!(identity, Err(BuildError::Access(AccessError::Identity(_)))));
    }
}

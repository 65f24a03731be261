//! Shared parts of the registry commands: connection flags and error reporting.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use clap::builder::BoolishValueParser;
use quorate_api::{Code, FailureReason, Mode};
use quorate_client::{Call, Cause, Causes, Client, ClientBuilder, ClientEvent, Error};
use quorate_server::{STDERR, number};
use tokio::time::sleep;

use super::Exit;
use super::local_cluster::control::{dev_urls, first_url};
use super::output::Format;

#[derive(Args, Clone, Debug)]
pub(super) struct Connect {
    /// The registry: cp (linearizable) or ap (always available) [default: the server's --mode, but
    /// cp for lock, run, lease hold, register --ttl and join --ttl]
    #[arg(long, env = "QUORATE_MODE")]
    mode: Option<Mode>,
    #[command(flatten)]
    pub servers: Servers,
    /// Give up after this many milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 2_000,
        value_parser = number::<u64>(1..=30_000)
    )]
    timeout_ms: u64,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
    /// The server's default mode, once it has been requested. Clones share it.
    #[arg(skip)]
    default_mode: Arc<OnceLock<Mode>>,
}

#[derive(Args, Clone, Debug)]
pub(super) struct Servers {
    /// The servers of the cluster; if one is unavailable, the next is tried [default:
    /// 127.0.0.1:7401, or, except for an agent, all servers of a running `quorate dev`]
    #[arg(long, env = "QUORATE_ENDPOINTS", value_name = "URL,…", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Use only servers of the cluster with this id, which `quorate cluster` shows
    #[arg(long, env = "QUORATE_CLUSTER_ID", value_name = "ID")]
    cluster_id: Option<String>,
    /// A file with your access token (or set QUORATE_CREDENTIAL to the token)
    #[arg(long, env = "QUORATE_CREDENTIAL_FILE", value_name = "FILE")]
    credential_file: Option<PathBuf>,
    /// The CA certificate (PEM) to verify https servers with
    #[arg(long, env = "QUORATE_TLS_ROOTS", value_name = "FILE")]
    tls_roots: Option<PathBuf>,
    /// Your client certificate (PEM), for servers that require one
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The private key of --tls-cert (PEM)
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    #[arg(skip)]
    shuffles: bool,
}

// The flag of the commands that run on many machines with the same endpoints.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct EndpointOrder {
    /// Try the endpoints in the given order, such as the nearest first [default: a random order,
    /// which spreads many machines over all servers]
    #[arg(long, env = "QUORATE_ORDERED_ENDPOINTS", value_parser = BoolishValueParser::new())]
    ordered_endpoints: bool,
}

/// A usage error that clap cannot detect.
#[derive(Debug)]
pub(super) struct UsageError(pub String);

impl<T: std::fmt::Display> From<T> for UsageError {
    fn from(reason: T) -> Self {
        UsageError(reason.to_string())
    }
}

/// The kind of a command. A write that fails before it is sent is reported as not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    Read,
    Write,
}

impl Connect {
    /// Runs a command that holds no lease. `parse` checks its arguments for the client's mode.
    pub fn run<T>(
        &self,
        intent: Intent,
        parse: impl Fn(&Client) -> Result<T, UsageError>,
        execute: impl AsyncFnOnce(&Client, T) -> Exit,
    ) -> anyhow::Result<Exit> {
        let client = self.client().and_then(|client| check_usage(client, &parse));
        run(client.map(|client| async move {
            Ok(match self.resolve_mode(&client).await {
                Ok(client) => match parse(&client) {
                    Ok(parsed) => execute(&client, parsed).await,
                    Err(UsageError(reason)) => super::usage(&reason),
                },
                Err(Error::NoResponse(causes)) if intent == Intent::Write => {
                    report(&Error::NotApplied(causes))
                }
                Err(error) => report(&error),
            })
        }))
    }

    /// Returns the client in the mode of `--mode`, or else in a server's default mode. It names
    /// that mode in every request, so that a failover never leads to the other registry.
    pub async fn resolve_mode(&self, client: &Client) -> Result<Client, Error> {
        if self.mode.is_none() {
            let mode = client.call(Call::default_mode()).await?;
            eprintln!("mode: {mode} (the server's default)");
            self.default_mode.get_or_init(|| mode);
        }
        Ok(client.with_mode(self.mode()))
    }

    /// Returns the mode in use. A command that holds a lease never adopts the server's default,
    /// because a server's flag must not weaken what such a command guarantees.
    pub fn mode(&self) -> Mode {
        self.mode.or(self.default_mode.get().copied()).unwrap_or(Mode::Cp)
    }

    /// Names the mode of a command that holds a lease, if a lookup would use the other mode. The
    /// server is asked in the background, so that the command never waits for it.
    pub fn note_holders_mode(&self, client: &Client) {
        if self.mode.is_some() {
            return;
        }
        let client = client.clone();
        tokio::spawn(async move {
            let default = loop {
                match client.call(Call::default_mode()).await {
                    Ok(default) => break default,
                    Err(error) if error.is_transient() => sleep(Duration::from_secs(1)).await,
                    Err(_) => return,
                }
            };
            if default != client.mode() {
                STDERR.line(&format!(
                    "mode: {} (the default for holding a lease; other commands use {default} \
                     unless you pass --mode)",
                    client.mode()
                ));
            }
        });
    }

    pub fn with_mode(&self, mode: Mode) -> Self {
        Self { mode: Some(mode), ..self.clone() }
    }

    /// Sends one request, and prints its result or error.
    pub fn call<T>(
        &self,
        intent: Intent,
        call: impl AsyncFnOnce(&Client) -> Result<T, Error>,
        print: impl FnOnce(&T, Format) -> Exit,
    ) -> anyhow::Result<Exit> {
        let execute = async |client: &Client, ()| match call(client).await {
            Ok(result) => print(&result, self.format()),
            Err(error) => report(&error),
        };
        self.run(intent, |_| Ok(()), execute)
    }

    pub fn client(&self) -> Result<Client, UsageError> {
        self.servers.client(self.mode(), Duration::from_millis(self.timeout_ms))
    }

    /// Returns a client that reports its background actions, such as a failover, to `on_event`.
    pub fn client_with(
        &self,
        on_event: impl Fn(ClientEvent) + Send + Sync + 'static,
    ) -> Result<Client, UsageError> {
        Ok(self
            .servers
            .builder(self.mode(), Duration::from_millis(self.timeout_ms))?
            .on_event(on_event)
            .build()?)
    }

    pub fn format(&self) -> Format {
        if self.json { Format::Json } else { Format::Text }
    }
}

impl Servers {
    fn urls(&self) -> Vec<String> {
        if !self.endpoints.is_empty() {
            return self.endpoints.clone();
        }
        // `quorate dev` needs no access token, and a secret must not go to a discovered address.
        let has_credential =
            self.credential_file.is_some() || std::env::var_os("QUORATE_CREDENTIAL").is_some();
        let discovered = if has_credential { None } else { dev_urls() };
        discovered.unwrap_or_else(|| vec![first_url()])
    }

    /// Uses only the default server if no endpoints were given. Any local user can pose as
    /// `quorate dev`, so a program that forwards access tokens must not look for it.
    pub fn disable_discovery(&mut self) {
        if self.endpoints.is_empty() {
            self.endpoints.push(first_url());
        }
    }

    pub fn has_certificate(&self) -> bool {
        self.tls_cert.is_some()
    }

    /// Chooses the order of the given endpoints. The servers of `quorate dev` keep their order, so
    /// that an experiment can be repeated.
    pub fn set_order(&mut self, order: EndpointOrder) {
        self.shuffles = !order.ordered_endpoints && !self.endpoints.is_empty();
    }

    pub fn client(&self, mode: Mode, timeout: Duration) -> Result<Client, UsageError> {
        Ok(self.builder(mode, timeout)?.build()?)
    }

    fn builder(&self, mode: Mode, timeout: Duration) -> Result<ClientBuilder, UsageError> {
        if self.tls_roots.is_none()
            && let Some(url) = self.endpoints.iter().find(|url| url.starts_with("https://"))
        {
            return Err(UsageError(format!(
                "to verify {url}, pass its CA certificate with --tls-roots ca.pem (or use http:// \
                 if it has no TLS)"
            )));
        }
        let cluster_id = self.cluster_id.as_deref().unwrap_or_default();
        let mut builder = Client::builder()
            .endpoints(self.urls())
            .shuffle(self.shuffles)
            .cluster_id(cluster_id)
            .mode(mode)
            .timeout(timeout);
        if let Some(file) = &self.credential_file {
            builder = builder.credential_file(file);
        } else if let Ok(token) = std::env::var("QUORATE_CREDENTIAL") {
            // There is no flag for the token, because every user of a machine can read flags.
            builder = builder.credential(token);
        }
        if let Some(roots) = &self.tls_roots {
            builder = builder.tls_roots_file(roots);
        }
        if let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) {
            builder = builder.tls_identity_files(certificate, key);
        }
        Ok(builder)
    }
}

/// Fails if the arguments are invalid in both modes, which needs no server to find out.
pub(super) fn check_usage<T>(
    client: Client,
    parse: impl Fn(&Client) -> Result<T, UsageError>,
) -> Result<Client, UsageError> {
    if parse(&client.with_mode(Mode::Ap)).is_err() {
        parse(&client)?;
    }
    Ok(client)
}

pub(super) fn read(file: &Path) -> Result<Vec<u8>, UsageError> {
    std::fs::read(file)
        .map_err(|error| UsageError(format!("cannot read {}: {error}", file.display())))
}

/// Runs a command to completion, or prints its usage error.
pub(super) fn run<F>(command: Result<F, UsageError>) -> anyhow::Result<Exit>
where
    F: Future<Output = anyhow::Result<Exit>>,
{
    match command {
        Ok(command) => super::runtime()?.block_on(command),
        Err(UsageError(reason)) => Ok(super::usage(&reason)),
    }
}

/// Prints why a request failed, with a line for each server that was tried. Returns the exit code.
pub(super) fn report(error: &Error) -> Exit {
    report_with(error, "")
}

/// Prints an error as [`report`] does. `without_majority` is what the user can do if no server
/// reaches a majority.
pub(super) fn report_with(error: &Error, without_majority: &str) -> Exit {
    let (text, exit) = explain(error, without_majority);
    eprintln!("quorate: {text}");
    exit
}

/// Returns the text and the exit code of [`report_with`].
pub(super) fn explain(error: &Error, without_majority: &str) -> (String, Exit) {
    let (what, causes, exit) = match error {
        Error::NotApplied(causes) => ("not applied", causes, Exit::NotDone),
        Error::NoResponse(causes) if !error.is_transient() => ("rejected", causes, Exit::NotDone),
        Error::NoResponse(causes) => ("no response", causes, Exit::NotDone),
        Error::Unknown(causes) => ("unknown, perhaps applied", causes, Exit::Unknown),
        Error::Rejected(_) => return (error.to_string(), Exit::No),
        Error::Invalid(_) => return (error.to_string(), Exit::Usage),
        _ => return (error.to_string(), Exit::Unknown),
    };
    let advice = match exit {
        Exit::Unknown => "check whether it was applied before you retry",
        _ => advice(causes.first(), without_majority),
    };
    (format!("{what}: {}", by_server(causes, advice)), exit)
}

/// Describes the failure of a request that this program retries automatically.
pub(super) fn explain_wait(error: &Error) -> String {
    match error {
        Error::NotApplied(causes) | Error::NoResponse(causes) | Error::Unknown(causes) => {
            by_server(causes, advice(causes.first(), ""))
        }
        _ => error.to_string(),
    }
}

/// Returns a line for each server, with the advice in the first one.
fn by_server(causes: &Causes, advice: &str) -> String {
    let lines = causes.by_server().iter().enumerate().map(|(index, (server, cause))| {
        match (index, advice) {
            (0, "") => format!("{server}: {cause}"),
            (0, _) => format!("{server}: {}; {advice}", cause.to_string().trim_end_matches('.')),
            _ => format!("\n  {server}: {cause}"),
        }
    });
    lines.collect()
}

/// Returns advice for the user, unless the cause already contains some.
fn advice<'a>(cause: &Cause, without_majority: &'a str) -> &'a str {
    match cause {
        Cause::Unreachable(_) => "check --endpoints, and that a server is running there",
        Cause::TimedOut => "try a longer --timeout-ms",
        Cause::Server(FailureReason::NoQuorum | FailureReason::NoLeader)
            if without_majority.is_empty() =>
        {
            "start its other servers, or choose a server that reaches them with --endpoints"
        }
        Cause::Server(FailureReason::NoQuorum | FailureReason::NoLeader) => without_majority,
        Cause::Server(FailureReason::Overloaded) => "try again in a moment",
        Cause::Server(FailureReason::Starting) => {
            "its log and its /readyz say what it is waiting for"
        }
        Cause::Server(FailureReason::Full) => {
            "`quorate cluster` names the server whose --memory or disk is the limit, and `quorate \
             usage` shows what you could delete"
        }
        Cause::Server(FailureReason::NotLeader { .. }) => "pass the leader's URL with --endpoints",
        Cause::Rejected { code: Code::Unauthorized, .. } => {
            "pass an access token with --credential-file"
        }
        Cause::Rejected { code: Code::WrongCluster, .. } => {
            "check --endpoints and --cluster-id (QUORATE_CLUSTER_ID); a restore creates a new id"
        }
        _ => "",
    }
}

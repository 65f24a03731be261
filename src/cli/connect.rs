//! The parts that all client commands share: the connection flags, the client that is built from
//! them, and the messages for failed requests.
//!
//! Most commands go through [`Connect::run`], which first has to choose the mode (`cp` or `ap`).
//! Without `--mode`, it asks a server for its *default mode*. Some arguments, such as fencing
//! tokens, have a different syntax in each mode. The arguments are therefore parsed twice: before
//! the request, so that a typo is reported even if no server is running, and again once the mode is
//! known.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{env, io};

use clap::Args;
use clap::builder::BoolishValueParser;
use quorate_api::{Code, FailureReason, Mode};
use quorate_client::{
    AccessError, BuildError, Call, CallOptions, Cause, Causes, Client, ClientBuilder, ClientEvent,
    Error, UrlError,
};
use quorate_input::{Pem, Text, list_item, number};
use quorate_process::STDERR;
use tokio::time::sleep;
use tokio_rustls::rustls;

use super::Exit;
use super::local_cluster::control::{dev_urls, first_port, first_url};
use super::output::Format;

/// The pause before [`Connect::note_holders_mode`] asks for the default mode again.
const DEFAULT_MODE_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The time for which a stream survives an expired access token. It is the default TTL of a lease.
const RENEWAL_GRACE: Duration = Duration::from_secs(10);
/// The usual advice for a request that has failed because no server reaches a majority.
const NO_MAJORITY_ADVICE: &str =
    "start its other servers, or choose a server that reaches them with --endpoints";
/// The setting of a server that has the CA of its cluster.
const PEER_CA: &str = "QUORATE_PEER_CA";

// The flags of a command that uses a registry. (clap would show a doc comment to the user.)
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

// The flags that say where the servers are, and how both sides authenticate.
#[derive(Args, Clone, Debug)]
pub(super) struct Servers {
    /// The servers of the cluster; if one is unavailable, the next is tried [default:
    /// 127.0.0.1:7401, or, except for an agent, all servers of a running `quorate dev`]
    #[arg(long, env = "QUORATE_ENDPOINTS", value_name = "URL,…", value_delimiter = ',')]
    #[arg(value_parser = list_item(str::parse::<String>))]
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
    /// True if the endpoints are tried in a random order. See [`Servers::set_order`].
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

impl UsageError {
    /// Prints the error, and returns the exit code.
    pub fn report(self) -> Exit {
        super::usage(&self.0)
    }
}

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
    /// Runs a command that holds no lease. `parse` checks the command's arguments for the client's
    /// mode, and may be called several times. `execute` gets the final result of `parse`.
    pub fn run<T>(
        &self,
        intent: Intent,
        parse: impl Fn(&Client) -> Result<T, UsageError>,
        execute: impl AsyncFnOnce(&Client, T) -> Exit,
    ) -> anyhow::Result<Exit> {
        let client = match self.client() {
            Ok(client) => client,
            Err(error) => return Ok(error.report()),
        };
        if let Err(error) = check_usage(&client, &parse) {
            return Ok(error.report());
        }

        let exit = super::runtime()?.block_on(async move {
            let client = match self.resolve_mode(&client).await {
                Ok(client) => client,
                // The write has not been sent yet, so it certainly was not applied.
                Err(Error::NoResponse(causes)) if intent == Intent::Write => {
                    return report(&Error::NotApplied(causes));
                }
                Err(error) => return report(&error),
            };

            match parse(&client) {
                Ok(parsed) => execute(&client, parsed).await,
                Err(error) => error.report(),
            }
        });
        Ok(exit)
    }

    /// Runs a command whose arguments are valid in both modes, and prints its result or error.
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

    /// Returns the client in the mode of `--mode`. Without that flag, requests a server's default
    /// mode, prints it and remembers it. The returned client names its mode in every request, so
    /// that a failover to a server with another default never leads to the other registry.
    pub async fn resolve_mode(&self, client: &Client) -> Result<Client, Error> {
        if self.mode.is_none() {
            let mode = client.call(Call::default_mode()).await?;
            eprintln!("mode: {mode} (the server's default)");
            self.default_mode.get_or_init(|| mode);
        }
        Ok(client.with_mode(self.mode()))
    }

    /// Returns the mode of `--mode`, or else the one from [`Self::resolve_mode`], or else `cp`.
    ///
    /// A command that holds a lease never resolves the mode, and so defaults to `cp`, because a
    /// server's flag must not weaken what such a command guarantees.
    pub fn mode(&self) -> Mode {
        match self.mode {
            Some(mode) => mode,
            None => self.default_mode.get().copied().unwrap_or(Mode::Cp),
        }
    }

    /// Prints a note if a command that holds a lease uses another mode than the server's default,
    /// because a lookup without `--mode` would not find the command's entries. The server is asked
    /// in the background, so that the command never waits for it.
    pub fn note_holders_mode(&self, client: &Client) {
        if self.mode.is_some() {
            return;
        }

        let client = client.clone();
        tokio::spawn(async move {
            let default = loop {
                match client.call(Call::default_mode()).await {
                    Ok(default) => break default,
                    Err(error) if error.is_transient() => sleep(DEFAULT_MODE_RETRY_PAUSE).await,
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

    pub fn client(&self) -> Result<Client, UsageError> {
        self.servers.client(self.mode(), Duration::from_millis(self.timeout_ms))
    }

    /// Returns a client that reports its background actions, such as a failover, to `on_event`.
    pub fn client_with(
        &self,
        on_event: impl Fn(ClientEvent) + Send + Sync + 'static,
    ) -> Result<Client, UsageError> {
        let builder = self.servers.builder(self.mode(), Duration::from_millis(self.timeout_ms));
        self.servers.build(builder.on_event(on_event))
    }

    pub fn format(&self) -> Format {
        if self.json { Format::Json } else { Format::Text }
    }
}

impl Servers {
    /// Uses only the default server if no endpoints were given. Any local user can pose as
    /// `quorate dev`, so a program that forwards access tokens must not look for it.
    pub fn disable_discovery(&mut self) {
        if self.endpoints.is_empty() {
            self.endpoints.push(self.default_url());
        }
    }

    /// Returns how long a stream keeps trying after its access token was rejected. Only a token in
    /// a file can still be renewed.
    pub fn renewal_grace(&self) -> Duration {
        if self.credential_file.is_some() { RENEWAL_GRACE } else { Duration::ZERO }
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
        self.build(self.builder(mode, timeout))
    }

    fn build(&self, builder: ClientBuilder) -> Result<Client, UsageError> {
        let client = builder.build().map_err(|error| self.explain(&error))?;
        Ok(client.with_options(CallOptions { explains_overload: true, ..client.options().clone() }))
    }

    /// Describes invalid settings in terms of the flags and their files.
    fn explain(&self, error: &BuildError) -> UsageError {
        let flag = |name: &str, file: &Option<PathBuf>| {
            file.as_ref().map(|file| format!("{name} {}", file.display()))
        };
        let token = flag("--credential-file", &self.credential_file);
        let roots = flag("--tls-roots", &self.tls_roots);
        let identity = flag("--tls-cert", &self.tls_cert).zip(flag("--tls-key", &self.tls_key));

        let origin = match error {
            BuildError::Url(UrlError::NoRoots { url }) => {
                return UsageError(format!(
                    "to verify {url}, pass its CA certificate with --tls-roots ca.pem (or use \
                     http:// if it has no TLS)"
                ));
            }
            BuildError::Url(UrlError::TokenNeedsTls { address }) => {
                return UsageError(format!(
                    "with an access token, {address} means https: pass its CA certificate with \
                     --tls-roots ca.pem, or write http://{address} to send the token unencrypted"
                ));
            }
            BuildError::Access(AccessError::Identity(_)) if self.roots().is_none() => {
                return UsageError("--tls-cert needs --tls-roots, too".to_owned());
            }

            BuildError::Url(_) | BuildError::NoEndpoint => Some("--endpoints".to_owned()),
            BuildError::Access(AccessError::Token) => token.or(Some("QUORATE_CREDENTIAL".into())),
            BuildError::Access(AccessError::Roots(_)) => roots.or(Some(PEER_CA.to_owned())),
            BuildError::Access(AccessError::Identity(_)) => {
                identity.map(|(certificate, key)| format!("{certificate} and {key}"))
            }
            BuildError::Access(AccessError::File { path, .. }) => {
                let files = [
                    ("--credential-file", &self.credential_file),
                    ("--tls-roots", &self.tls_roots),
                    ("--tls-cert", &self.tls_cert),
                    ("--tls-key", &self.tls_key),
                    (PEER_CA, &self.roots()),
                ];
                // The client may have made the path absolute.
                let is_meant = |file: &PathBuf| path.ends_with(file);
                let found = files.iter().find(|(_, file)| file.as_ref().is_some_and(is_meant));
                found.map(|(name, _)| (*name).to_owned())
            }
            _ => None,
        };
        match origin {
            Some(origin) => UsageError(format!("{origin}: {error}")),
            None => error.into(),
        }
    }

    /// Returns the file with the CA certificates.
    ///
    /// In a shell that has loaded a server's settings, `QUORATE_TLS_CERT` is that server's own
    /// certificate, and no variable has a client's roots. The CA of its peers takes their place,
    /// because `quorate provision` signs everything with one CA.
    fn roots(&self) -> Option<PathBuf> {
        match (&self.tls_roots, &self.tls_cert) {
            (None, Some(_)) => env::var_os(PEER_CA).map(PathBuf::from),
            (roots, _) => roots.clone(),
        }
    }

    fn builder(&self, mode: Mode, timeout: Duration) -> ClientBuilder {
        let cluster_id = self.cluster_id.as_deref().unwrap_or_default();
        let mut builder = Client::builder()
            .endpoints(self.urls())
            .shuffle(self.shuffles)
            .cluster_id(cluster_id)
            .mode(mode)
            .timeout(timeout);

        if let Some(file) = &self.credential_file {
            builder = builder.credential_file(file);
        } else if let Ok(token) = env::var("QUORATE_CREDENTIAL") {
            // There is no flag for the token, because every user of a machine can read flags.
            builder = builder.credential(token);
        }

        if let Some(roots) = self.roots() {
            builder = builder.tls_roots_file(roots);
        }
        if let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) {
            builder = builder.tls_identity_files(certificate, key);
        }
        builder
    }

    /// Returns the given endpoints, or else discovers the servers of a running `quorate dev`, or
    /// else returns the default server.
    fn urls(&self) -> Vec<String> {
        if !self.endpoints.is_empty() {
            return self.endpoints.clone();
        }

        // `quorate dev` has no tokens or TLS, and a secret must not go to a discovered address.
        let has_credential =
            self.credential_file.is_some() || env::var_os("QUORATE_CREDENTIAL").is_some();
        if !has_credential
            && self.roots().is_none()
            && let Some(urls) = dev_urls()
        {
            return urls;
        }

        vec![self.default_url()]
    }

    /// Returns the URL of the server on this machine.
    fn default_url(&self) -> String {
        if self.roots().is_none() {
            return first_url();
        }

        // A certificate usually has the name `localhost`, and not its address.
        match env::var("QUORATE_HTTP").ok().and_then(|http| http.parse::<SocketAddr>().ok()) {
            Some(http) if http.ip().is_unspecified() || http.ip().is_loopback() => {
                format!("https://localhost:{}", http.port())
            }
            Some(http) => format!("https://{http}"),
            None => format!("https://localhost:{}", first_port()),
        }
    }
}

/// Finds the usage errors that can be found before the server's default mode is known. Fails if
/// `parse` rejects the arguments both in `ap` and in the client's mode, which is still `cp` unless
/// the user has passed `--mode`.
pub(super) fn check_usage<T>(
    client: &Client,
    parse: impl Fn(&Client) -> Result<T, UsageError>,
) -> Result<(), UsageError> {
    let is_valid_in_ap = parse(&client.with_mode(Mode::Ap)).is_ok();
    if !is_valid_in_ap {
        parse(client)?;
    }
    Ok(())
}

/// Reads a file that the user has named in a flag.
pub(super) fn read(file: &Path) -> Result<String, UsageError> {
    Text::read(file).and_then(Text::strict).map_err(|error| unreadable(file, &error))
}

/// Reads certificates or a key. The text around them may be in any encoding.
pub(super) fn read_pem(file: &Path) -> Result<Pem, UsageError> {
    let text = Text::read(file).map_err(|error| unreadable(file, &error))?;
    Ok(Pem::new(&text.lossy()))
}

fn unreadable(file: &Path, error: &io::Error) -> UsageError {
    UsageError(format!("cannot read {}: {error}", file.display()))
}

/// Parses a prefix of names or groups. One that is written as a pattern would match nothing.
pub(super) fn prefix(text: &str) -> Result<String, &'static str> {
    if text.ends_with('*') {
        return Err("a prefix is not a pattern, so remove the star ('' matches all)");
    }
    Ok(text.to_owned())
}

/// Runs a command to completion, or prints its usage error.
pub(super) fn run<F>(command: Result<F, UsageError>) -> anyhow::Result<Exit>
where
    F: Future<Output = anyhow::Result<Exit>>,
{
    match command {
        Ok(command) => super::runtime()?.block_on(command),
        Err(error) => Ok(error.report()),
    }
}

/// The reason why a command has failed, and its exit code.
pub(super) struct Failure {
    pub message: String,
    pub exit: Exit,
}

/// Prints why a request failed, with a line for each server that was tried. Returns the exit code.
pub(super) fn report(error: &Error) -> Exit {
    report_with(error, NO_MAJORITY_ADVICE)
}

/// Prints an error as [`report`] does, but with other advice if no server reaches a majority.
pub(super) fn report_with(error: &Error, no_majority_advice: &str) -> Exit {
    let Failure { message, exit } = explain_with(error, no_majority_advice);
    eprintln!("quorate: {message}");
    exit
}

/// Returns the message and the exit code of [`report`], without printing anything.
pub(super) fn explain(error: &Error) -> Failure {
    explain_with(error, NO_MAJORITY_ADVICE)
}

fn explain_with(error: &Error, no_majority_advice: &str) -> Failure {
    let exit = match error {
        Error::NotApplied(_) | Error::NoResponse(_) => Exit::NotDone,
        Error::Rejected(_) => Exit::No,
        Error::Invalid(_) => Exit::Usage,
        _ => Exit::Unknown,
    };

    let (outcome, causes) = match error {
        Error::NotApplied(causes) => ("not applied", causes),
        // A retry would not help, for example because the servers reject the access token.
        Error::NoResponse(causes) if !error.is_transient() => ("rejected", causes),
        Error::NoResponse(causes) if causes.first().is_overloaded() => ("rejected", causes),
        Error::NoResponse(causes) => ("no response", causes),
        Error::Unknown(causes) => ("unknown, perhaps applied", causes),
        _ => return Failure { message: error.to_string(), exit },
    };
    let advice = match error {
        Error::Unknown(_) => Some("it may still be applied: check its effect before you retry"),
        _ => advice(causes.first(), no_majority_advice),
    };

    Failure { message: format!("{outcome}: {}", list_causes(causes, advice)), exit }
}

/// Describes the failure of a request that this program retries automatically.
pub(super) fn explain_wait(error: &Error) -> String {
    match error {
        Error::NotApplied(causes) | Error::NoResponse(causes) | Error::Unknown(causes) => {
            list_causes(causes, advice(causes.first(), NO_MAJORITY_ADVICE))
        }
        _ => error.to_string(),
    }
}

/// Returns a line for each server that was tried, with the advice at the end of the first line.
fn list_causes(causes: &Causes, advice: Option<&str>) -> String {
    let mut text = String::new();
    for (index, (server, cause)) in causes.by_server().iter().enumerate() {
        if index > 0 {
            text += &format!("\n  {server}: {cause}");
        } else if let Some(advice) = advice {
            text += &format!("{server}: {}; {advice}", cause.to_string().trim_end_matches('.'));
        } else {
            text += &format!("{server}: {cause}");
        }
    }
    text
}

/// Returns advice for the user, or `None` if there is nothing to add to the cause.
fn advice<'a>(cause: &Cause, no_majority_advice: &'a str) -> Option<&'a str> {
    let advice = match cause {
        Cause::Unreachable(error) if is_invalid_certificate(error) => {
            "check that --tls-roots has the server's CA, and that the server's certificate is \
             current and has the host of this URL"
        }
        Cause::Unreachable(_) => "check --endpoints, and that a server is running there",
        Cause::TimedOut => "try a longer --timeout-ms",
        Cause::Server(FailureReason::NoQuorum | FailureReason::NoLeader) => no_majority_advice,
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
            "pass a valid access token with --credential-file"
        }
        Cause::Rejected { code: Code::WrongCluster, .. } => {
            "check --endpoints and --cluster-id (QUORATE_CLUSTER_ID); a restore creates a new id"
        }
        Cause::Rejected { code: Code::NoSuchRoute, .. } => {
            "if the servers are older than this program, upgrade them, and run `quorate cluster \
             upgrade`"
        }
        _ => return None,
    };
    Some(advice)
}

/// Returns whether a connection has failed because this program rejected the server's certificate.
fn is_invalid_certificate(error: &io::Error) -> bool {
    let Some(inner) = error.get_ref() else { return false };
    matches!(inner.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))
}

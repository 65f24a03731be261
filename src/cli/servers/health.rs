//! `quorate health`: checks the server on this machine.
//!
//! A server is *alive* if it responds at all (`/livez`), and *ready* if it can serve requests
//! (`/readyz`). The command reads the same environment variables as `quorate serve`, so a
//! container's health check needs no configuration of its own. A server and an agent also use these
//! checks on themselves, for their reports to [systemd](super::systemd).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use clap::Args;
use quorate_api::{Mode, NodeId, ProblemBody, ReadyBody};
use quorate_client::{Access, Cause, ServerClient, TlsIdentity};
use quorate_input::number;
use quorate_server::ServeArgs;
use tokio::time::sleep;

use super::systemd::Readiness;
use crate::cli::Exit;
use crate::cli::connect::{self, UsageError};
use crate::cli::local_cluster::control::{HTTP_PORT, first_port};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that the server may spend on a readiness check, a little less than we wait for it.
const READY_TIMEOUT_MS: u64 = 1_500;
const POLL_PERIOD: Duration = Duration::from_millis(200);
/// The node id that a server reports until it has joined a cluster.
const UNASSIGNED_ID: NodeId = 0;

#[derive(Args, Debug)]
pub(crate) struct HealthArgs {
    /// Check readiness, not only liveness. Do this before you restart or replace the next server
    #[arg(long)]
    ready: bool,
    /// Check only this registry
    #[arg(long, requires = "ready")]
    mode: Option<Mode>,
    /// Keep retrying for this many seconds
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 0,
        value_parser = number::<u64>(0..=86_400)
    )]
    wait: u64,
    /// The server's --http
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR", default_value_t = default_address())]
    http: SocketAddr,
    /// The server's --tls-cert; if set, the check uses https
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The server's --tls-key
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// The server's --tls-client-ca; if set, the check presents the server's own certificate as its
    /// client certificate
    #[arg(long, env = "QUORATE_TLS_CLIENT_CA", value_name = "FILE")]
    tls_client_ca: Option<PathBuf>,
}

/// Repeats the check until it passes or `--wait` expires.
pub(crate) fn run(args: HealthArgs) -> anyhow::Result<Exit> {
    connect::run(args.client().map(|client| async move {
        let deadline = Instant::now() + Duration::from_secs(args.wait);
        loop {
            match args.check(&client).await {
                Ok(message) => {
                    println!("{message}");
                    return Ok(Exit::Yes);
                }
                Err(reason) if Instant::now() >= deadline => {
                    eprintln!("quorate: {reason}");
                    return Ok(Exit::No);
                }
                Err(_) => sleep(POLL_PERIOD).await,
            }
        }
    }))
}

impl HealthArgs {
    /// Returns the arguments with which a node checks its own readiness.
    pub fn of_node(node: &ServeArgs) -> Self {
        Self {
            ready: true,
            mode: None,
            wait: 0,
            http: node.http,
            tls_cert: node.security.tls_cert.clone(),
            tls_key: node.security.tls_key.clone(),
            tls_client_ca: node.security.tls_client_ca.clone(),
        }
    }

    /// Returns what a node that has not started yet is waiting for.
    pub async fn waiting_reason(&self) -> String {
        const STARTING: &str = "this server is starting; its log says what it is waiting for";

        // The node may not accept its own certificate from a client.
        if self.tls_client_ca.is_some() {
            return STARTING.to_owned();
        }
        let Ok(client) = self.client() else {
            return STARTING.to_owned();
        };

        match self.check(&client).await {
            Err(reason) => reason,
            // A successful response can only come from another process that holds the port.
            Ok(_) => STARTING.to_owned(),
        }
    }

    /// Creates a client for the server. The client accepts any certificate, because the server's
    /// certificate is rarely issued for a local address, and the check sends no secret.
    fn client(&self) -> Result<ServerClient, UsageError> {
        let mut certificate = None;
        let mut key = None;
        if self.tls_client_ca.is_some() {
            certificate = self.tls_cert.as_deref().map(connect::read_pem).transpose()?;
            key = self.tls_key.as_deref().map(connect::read_pem).transpose()?;
        }
        let identity = match (&certificate, &key) {
            (Some(certificate), Some(key)) => Some(TlsIdentity {
                certificate: certificate.as_str().as_bytes(),
                key: key.as_str().as_bytes(),
            }),
            _ => None,
        };
        let (scheme, access) = match self.tls_cert {
            Some(_) => ("https", Access::default().any_server(identity)?),
            None => ("http", Access::default()),
        };
        let url = format!("{scheme}://{}", local_address(self.http));
        Ok(ServerClient::with_access(&url, &access)?)
    }

    /// Checks the server once. Returns a line about a healthy server, or else the reason why the
    /// server is not healthy.
    async fn check(&self, client: &ServerClient) -> Result<String, String> {
        let server = format!("the server at {}", local_address(self.http));
        let (status, body) = match client.get(&self.path(), RESPONSE_TIMEOUT).await {
            Ok(response) => response,
            // The server rejected the certificate during the TLS handshake, so it is alive.
            Err(Cause::Lost(_)) if self.tls_client_ca.is_some() && !self.ready => {
                return Ok(format!(
                    "{server} is alive; it does not accept its own certificate as a client \
                     certificate"
                ));
            }
            Err(error) => return Err(format!("{server} does not respond: {error}")),
        };

        // A body that cannot be parsed means that another program holds the port.
        let not_quorate =
            format!("{server} responds with status {status}, but it is not a Quorate server");
        if status != StatusCode::OK.as_u16() {
            let Ok(ProblemBody { title, detail, .. }) = serde_json::from_slice(&body) else {
                return Err(not_quorate);
            };
            let reason = format!("{title} {}", detail.unwrap_or_default());
            return Err(format!("{server} is not ready: {}", reason.trim()));
        }
        let Ok(ReadyBody { node, .. }) = serde_json::from_slice(&body) else {
            return Err(not_quorate);
        };

        if node == UNASSIGNED_ID {
            return Ok(format!("{server} is alive, but has not joined a cluster yet"));
        }
        Ok(match self.mode {
            _ if !self.ready => format!("server {node} is alive"),
            None => format!("server {node} is ready"),
            Some(mode) => format!("server {node} is ready in {mode}"),
        })
    }

    /// Returns the path and query of the request.
    fn path(&self) -> String {
        if !self.ready {
            return "/livez".to_owned();
        }
        match self.mode {
            None => format!("/readyz?timeout_ms={READY_TIMEOUT_MS}"),
            Some(mode) => format!("/readyz?timeout_ms={READY_TIMEOUT_MS}&mode={mode}"),
        }
    }
}

/// Checks whether the agent with this HTTP address has read its catalog from the servers.
pub(crate) async fn agent_readiness(http: Option<SocketAddr>) -> Readiness {
    const NO_PORT: Readiness = Readiness::Unknown("the agent has no HTTP port");
    let Some(address) = http else { return NO_PORT };
    let Ok(client) = ServerClient::new(&format!("http://{}", local_address(address))) else {
        return NO_PORT;
    };

    if client.status("/readyz", RESPONSE_TIMEOUT).await == Ok(StatusCode::OK.as_u16()) {
        return Readiness::Ready;
    }
    let reason = "the agent has not read the catalog from a server; its log says why";
    Readiness::NotReady(reason.to_owned())
}

fn default_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, first_port().parse().unwrap_or(HTTP_PORT)).into()
}

/// Returns the address at which this machine reaches a listener, which may listen on all addresses.
fn local_address(listener: SocketAddr) -> SocketAddr {
    match listener.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, listener.port()).into(),
        IpAddr::V6(ip) if ip.is_unspecified() => (Ipv6Addr::LOCALHOST, listener.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => listener,
    }
}

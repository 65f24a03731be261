//! `quorate health`: checks the node on this machine, using the node's own configuration.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_api::{Mode, ProblemBody, ReadyBody};
use quorate_client::{Access, Cause, ServerClient, TlsIdentity};
use quorate_server::{ServeArgs, number};
use tokio::time::sleep;

use super::systemd::Readiness;
use crate::cli::Exit;
use crate::cli::connect::{self, UsageError};
use crate::cli::local_cluster::control::{HTTP_PORT, first_port};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_PERIOD: Duration = Duration::from_millis(200);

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

pub(crate) fn run(args: HealthArgs) -> anyhow::Result<Exit> {
    connect::run(args.caller().map(|caller| async move {
        let deadline = Instant::now() + Duration::from_secs(args.wait);
        loop {
            match args.ask(&caller).await {
                Ok(health) => {
                    println!("{health}");
                    return Ok(Exit::Yes);
                }
                Err(error) if Instant::now() >= deadline => {
                    eprintln!("quorate: {error}");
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
        let (None, Ok(caller)) = (&self.tls_client_ca, self.caller()) else {
            return STARTING.to_owned();
        };
        // A successful response can only come from another process that holds the port.
        self.ask(&caller).await.err().unwrap_or_else(|| STARTING.to_owned())
    }

    fn caller(&self) -> Result<ServerClient, UsageError> {
        let read = |file: &Option<PathBuf>| file.as_deref().map(connect::read).transpose();
        let scheme = if self.tls_cert.is_some() { "https" } else { "http" };
        let (certificate, key) = match &self.tls_client_ca {
            Some(_) => (read(&self.tls_cert)?, read(&self.tls_key)?),
            None => (None, None),
        };
        let identity = certificate.as_ref().zip(key.as_ref());
        let identity = identity.map(|(certificate, key)| TlsIdentity { certificate, key });
        let access = Access::default().any_server(identity)?;
        Ok(ServerClient::with_access(&format!("{scheme}://{}", reachable(self.http)), &access)?)
    }

    /// Returns a line about the node. An error says why the node is not healthy.
    async fn ask(&self, caller: &ServerClient) -> Result<String, String> {
        let path = match (self.ready, self.mode) {
            (false, _) => "/livez".to_owned(),
            (true, None) => "/readyz?timeout_ms=1500".to_owned(),
            (true, Some(mode)) => format!("/readyz?timeout_ms=1500&mode={mode}"),
        };
        let at = reachable(self.http);
        let (status, body) = match caller.get(&path, RESPONSE_TIMEOUT).await {
            Ok(response) => response,
            // The node rejected the certificate during the TLS handshake, so it is alive.
            Err(Cause::Lost(_)) if self.tls_client_ca.is_some() && !self.ready => {
                return Ok(format!(
                    "the server at {at} is alive; it does not accept its own certificate as a \
                     client certificate"
                ));
            }
            Err(error) => return Err(format!("the server at {at} does not respond: {error}")),
        };
        let foreign = |_| {
            format!(
                "the server at {at} responds with status {status}, but it is not a Quorate server"
            )
        };
        if status == 200 {
            let ReadyBody { node, .. } = serde_json::from_slice(&body).map_err(foreign)?;
            if node == 0 {
                return Ok(format!(
                    "the server at {at} is alive, but has not joined a cluster yet"
                ));
            }
            return Ok(match (self.ready, self.mode) {
                (false, _) => format!("server {node} is alive"),
                (true, None) => format!("server {node} is ready"),
                (true, Some(mode)) => format!("server {node} is ready in {mode}"),
            });
        }
        let ProblemBody { title, detail, .. } = serde_json::from_slice(&body).map_err(foreign)?;
        let reason = [title, detail.unwrap_or_default()].join(" ");
        Err(format!("the server at {at} is not ready: {}", reason.trim()))
    }
}

/// Checks whether the agent with this HTTP address has read its catalog from the servers.
pub(crate) async fn agent_readiness(http: Option<SocketAddr>) -> Readiness {
    let Some(Ok(caller)) = http.map(|at| ServerClient::new(&format!("http://{}", reachable(at))))
    else {
        return Readiness::Unknown("the agent has no HTTP port");
    };
    match caller.status("/readyz", RESPONSE_TIMEOUT).await {
        Ok(200) => Readiness::Ready,
        _ => Readiness::NotReady(
            "the agent has not read the catalog from a server; its log says why".to_owned(),
        ),
    }
}

fn default_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, first_port().parse().unwrap_or(HTTP_PORT)).into()
}

/// Returns the address at which this machine reaches a listener, which may listen on all addresses.
fn reachable(at: SocketAddr) -> SocketAddr {
    match at.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, at.port()).into(),
        IpAddr::V6(ip) if ip.is_unspecified() => (Ipv6Addr::LOCALHOST, at.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => at,
    }
}

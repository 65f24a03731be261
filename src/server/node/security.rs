//! Validates a node's security flags, warns about missing protections, and loads the files.
//!
//! A node has two ports, which are protected separately. Every protection is optional:
//!
//! | Port    | Encryption                  | Who is accepted                    |
//! |---------|-----------------------------|------------------------------------|
//! | clients | `--tls-cert`, `--tls-key`   | credentials, `--tls-client-ca`     |
//! | peers   | `--peer-cert`, `--peer-key` | `--peer-ca`, `--cluster-key-file`  |
//!
//! Credentials are of little use while the peer port is *open*, which means unprotected and
//! reachable from other machines: anybody could join the cluster there, and get all data.
//!
//! [`SecurityArgs`] has the flags as they were typed, and [`Security`] the validated settings. The
//! files are loaded through a [`FileReloader`], so that they can be renewed while the node runs.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{ArgAction, Args};
use quorate_input::{Text, number};

use super::reload::{FileReloader, Validation};
use crate::credentials::{CredentialsError, CredentialsFile};
use crate::http::ServeOptions;
use crate::metrics::{FileGauges, Meter};
use crate::net::cluster_key::ClusterKeys;
use crate::net::security::PeerSecurity;
use crate::net::tls::{self, HttpTls, PeerTls, TlsError};
use crate::trust::Trusted;

/// The end of each message about an unprotected peer port.
pub(super) const PEER_ADVICE: &str =
    "pass --peer-cert, --peer-key, --peer-ca and --cluster-key-file";

/// The flags of `quorate serve` for certificates, credentials and limits.
#[derive(Args, Clone, Debug)]
pub struct SecurityArgs {
    /// The certificate for clients, with its chain (PEM); clients then use https
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// The private key of --tls-cert (PEM)
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Accept only clients with a certificate from this CA (PEM)
    #[arg(long, env = "QUORATE_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// Require access tokens. A cluster without credentials gets those in this file, which is
    /// ignored from then on, and may be empty (see quorate credential new)
    #[arg(long, env = "QUORATE_INITIAL_CREDENTIALS", value_name = "FILE")]
    pub initial_credentials: Option<PathBuf>,
    /// Require access tokens, and accept those in this file at this server, besides the cluster's
    #[arg(long, env = "QUORATE_CREDENTIALS", value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Let a server without --initial-credentials or --credentials start, and serve everybody
    /// unless its cluster has credentials. In the image, the default is false
    #[arg(long, env = "QUORATE_ALLOW_ANONYMOUS", value_name = "BOOL", default_value_t = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub allow_anonymous: bool,
    /// This server's certificate for other servers, with its chain (PEM); its DNS name must be
    /// NAME.quorate, where NAME is the value of --name
    #[arg(long, env = "QUORATE_PEER_CERT", value_name = "FILE")]
    pub peer_cert: Option<PathBuf>,
    /// The private key of --peer-cert (PEM)
    #[arg(long, env = "QUORATE_PEER_KEY", value_name = "FILE")]
    pub peer_key: Option<PathBuf>,
    /// The CA that signs all peer certificates (PEM)
    #[arg(long, env = "QUORATE_PEER_CA", value_name = "FILE")]
    pub peer_ca: Option<PathBuf>,
    /// The shared secret with which servers authenticate each other: 32 random bytes in hex or
    /// base64; during a key rotation, the file has two lines
    #[arg(long, env = "QUORATE_CLUSTER_KEY_FILE", value_name = "FILE")]
    pub cluster_key_file: Option<PathBuf>,
    /// Let a server with credentials run without --peer-cert, because a firewall protects
    /// its peer port
    #[arg(long, env = "QUORATE_ALLOW_OPEN_PEER_PORT")]
    pub allow_open_peer_port: bool,
    /// Maximum number of client connections; at the limit, the credential that holds the most loses
    /// one [default: what --memory and the limit of open files allow]
    #[arg(
        long,
        env = "QUORATE_MAX_CONNECTIONS",
        value_name = "N",
        value_parser = number::<u32>(1..=u64::MAX)
    )]
    pub max_connections: Option<u32>,
}

/// The validated security settings. The default is no protection, which is enough for a node on a
/// loopback address.
#[derive(Clone, Debug, Default)]
pub struct Security {
    pub http_tls: Option<HttpTlsFiles>,
    pub credentials: Option<PathBuf>,
    pub initial_credentials: Option<PathBuf>,
    pub peers: Option<PeerSecurityFiles>,
    /// True if the operator accepts that the peer port bypasses the credentials.
    pub allows_open_peer_port: bool,
    /// The limit of client connections. `None` derives it from the memory and the open files.
    pub max_connections: Option<usize>,
    /// The text of a credentials file that never changes, for the simulation. No flag sets it.
    #[doc(hidden)]
    pub fixed_credentials: Option<String>,
}

/// The credentials of `--credentials` and `--initial-credentials`, which follow their files.
pub(super) struct CredentialFiles {
    pub own: Option<Arc<Trusted<CredentialsFile>>>,
    pub initial: Option<Arc<Trusted<CredentialsFile>>>,
}

/// The TLS files for client connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpTlsFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
    pub client_ca: Option<PathBuf>,
}

/// The files for connections between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerSecurityFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
    pub cluster_key: PathBuf,
}

impl TryFrom<SecurityArgs> for Security {
    /// One line that says how to fix the flags.
    type Error = String;

    fn try_from(args: SecurityArgs) -> Result<Self, String> {
        let http_tls = args.http_tls_files()?;
        let peers = args.peer_files()?;
        if !args.allow_anonymous && args.credentials.is_none() && args.initial_credentials.is_none()
        {
            return Err(
                "anybody who reaches this server could read and change all its data: pass \
                --initial-credentials FILE (see `quorate provision`) or, on a trusted network, \
                --allow-anonymous"
                    .to_owned(),
            );
        }

        Ok(Self {
            http_tls,
            credentials: args.credentials,
            initial_credentials: args.initial_credentials,
            peers,
            allows_open_peer_port: args.allow_open_peer_port,
            max_connections: args.max_connections.map(|max| max as usize),
            fixed_credentials: None,
        })
    }
}

impl SecurityArgs {
    /// Returns the TLS files for clients, or `None` if none of their flags is given.
    fn http_tls_files(&self) -> Result<Option<HttpTlsFiles>, &'static str> {
        match (self.tls_cert.clone(), self.tls_key.clone(), self.tls_client_ca.clone()) {
            (Some(cert), Some(key), client_ca) => Ok(Some(HttpTlsFiles { cert, key, client_ca })),
            (None, None, None) => Ok(None),

            (Some(_), None, _) => Err("--tls-cert needs --tls-key, too"),
            (None, Some(_), _) => Err("--tls-key needs --tls-cert, too"),
            (None, None, Some(_)) => Err("--tls-client-ca needs --tls-cert and --tls-key, too"),
        }
    }

    /// Returns the files for peers. Either all four of their flags must be given, or none.
    fn peer_files(&self) -> Result<Option<PeerSecurityFiles>, &'static str> {
        let files = [&self.peer_cert, &self.peer_key, &self.peer_ca, &self.cluster_key_file];
        match files.map(Option::clone) {
            [Some(cert), Some(key), Some(ca), Some(cluster_key)] => {
                Ok(Some(PeerSecurityFiles { cert, key, ca, cluster_key }))
            }
            [None, None, None, None] => Ok(None),

            [Some(_), Some(_), Some(_), None] => Err(
                "TLS between servers also needs --cluster-key-file: write the file with `openssl \
                 rand -hex 32` and copy it to every server",
            ),
            [None, None, None, Some(_)] => {
                Err("--cluster-key-file needs --peer-cert, --peer-key and --peer-ca, too")
            }
            _ => {
                Err("TLS between servers needs all three of --peer-cert, --peer-key and --peer-ca")
            }
        }
    }
}

impl Security {
    pub fn http_scheme(&self) -> &'static str {
        if self.http_tls.is_some() { "https" } else { "http" }
    }

    /// Returns whether other machines can bypass any credentials by joining the cluster.
    pub fn has_open_peer_port(&self, peer: SocketAddr) -> bool {
        self.peers.is_none() && !peer.ip().is_loopback()
    }

    /// Rejects an open peer port, for a node with credentials.
    pub(super) fn check_peer_port(&self, peer: SocketAddr) -> Result<(), String> {
        if self.has_open_peer_port(peer) && !self.allows_open_peer_port {
            return Err(format!(
                "anyone who reaches {peer} could join the cluster, and so bypass the credentials: \
                 {PEER_ADVICE}. If a firewall protects that port, or the other servers do not use \
                 TLS yet, pass --allow-open-peer-port"
            ));
        }
        Ok(())
    }

    /// Returns a warning for each missing protection of an address that others can reach.
    pub fn warnings(&self, http: SocketAddr, peer: SocketAddr) -> Vec<String> {
        let mut warnings = Vec::new();
        let has_credentials = self.credentials.is_some() || self.initial_credentials.is_some();

        if !http.ip().is_loopback() {
            if self.http_tls.is_none() {
                warnings.push(format!(
                    "{http} can be reached from other machines, and others can read and change \
                     what clients send: pass --tls-cert and --tls-key"
                ));
            }
            if !has_credentials {
                warnings.push(format!(
                    "{http} can be reached from other machines, and while the cluster has no \
                     credentials, anyone can change everything: pass --initial-credentials"
                ));
            }
        }

        if self.peers.is_none() {
            if !peer.ip().is_loopback() {
                warnings.push(format!(
                    "{peer} can be reached from other machines, and anyone who reaches it can join \
                     the cluster or pose as a server: {PEER_ADVICE}"
                ));
            } else if has_credentials {
                // Credentials suggest that the operator does not trust this machine's other users,
                // and those can reach a loopback address.
                warnings.push(format!(
                    "every user of this machine can join the cluster or pose as a server at \
                     {peer}, and so bypass the credentials: {PEER_ADVICE}"
                ));
            }
        }

        warnings
    }

    /// Reads the files for connections between nodes, and adds them to the reloader.
    pub(super) fn load_peer_files(
        &self,
        node_name: String,
        reloader: &mut FileReloader,
        meter: &Meter,
    ) -> Result<Option<PeerSecurity>, String> {
        let Some(PeerSecurityFiles { cert, key, ca, cluster_key }) = self.peers.clone() else {
            return Ok(None);
        };

        let files = vec![cert.clone(), key.clone(), ca.clone()];
        let expiries = meter.certificates.clone();
        let tls = reloader.watch("peer-cert", files, move |validation| {
            let tls = PeerTls::read(&cert, &key, &ca, &node_name)?;
            if validation == Validation::Full {
                tls.verify(&cert, &ca)?;
            }

            record_expiry(&expiries, "peer-cert", &cert);
            record_expiry(&expiries, "peer-ca", &ca);
            Ok::<_, TlsError>(tls)
        });

        let keys = reloader.watch("cluster-key-file", vec![cluster_key.clone()], move |_| {
            read_cluster_keys(&cluster_key)
                .map_err(|error| format!("--cluster-key-file {}: {error}", cluster_key.display()))
        });

        let tls = tls.map_err(|error| format!("TLS between servers: {error}"))?;
        Ok(Some(PeerSecurity { tls, keys: keys? }))
    }

    /// Reads the TLS files and the credentials for clients, and adds them to the reloader. Returns
    /// the options for the HTTP server, and the credentials.
    pub(super) fn load_client_files(
        &self,
        reloader: &mut FileReloader,
        meter: &Meter,
    ) -> Result<(ServeOptions, CredentialFiles), String> {
        let mut options = ServeOptions::default();
        if let Some(files) = self.http_tls.clone() {
            let tls = load_http_tls(files, reloader, meter);
            options.tls = Some(tls.map_err(|error| format!("TLS for clients: {error}"))?);
        }

        let own = match (&self.fixed_credentials, &self.credentials) {
            (Some(text), _) => {
                Some(Trusted::new(CredentialsFile::parse(text).map_err(|error| error.to_string())?))
            }
            (None, Some(file)) => {
                Some(load_credentials("credentials", file, CredentialsFile::parse, reloader)?)
            }
            (None, None) => None,
        };

        // A machine that is added later needs no credentials of its own.
        let parse_initial = |text: &str| match CredentialsFile::parse(text) {
            Err(CredentialsError::Empty) => Ok(CredentialsFile::default()),
            parsed => parsed,
        };
        let initial = self.initial_credentials.as_ref();
        let load = |file| load_credentials("initial-credentials", file, parse_initial, reloader);
        let initial = initial.map(PathBuf::as_path).map(load).transpose()?;
        Ok((options, CredentialFiles { own, initial }))
    }
}

fn load_credentials(
    flag: &'static str,
    file: &Path,
    parse: fn(&str) -> Result<CredentialsFile, CredentialsError>,
    reloader: &mut FileReloader,
) -> Result<Arc<Trusted<CredentialsFile>>, String> {
    let path = file.to_owned();
    let read = move |_| {
        let failed = |error: &dyn Display| format!("--{flag} {}: {error}", path.display());
        let text = Text::read(&path).map_err(|error| failed(&error))?.lossy();
        parse(&text).map_err(|error| failed(&error))
    };

    // Suppose that an operator deletes an access token, and makes a typo in another line. Keeping
    // the old credentials would keep the deleted token valid. So the reloader *salvages* an invalid
    // file: it puts the valid lines into effect.
    let path = file.to_owned();
    let salvage = move || CredentialsFile::salvage(&Text::read(&path).ok()?.lossy());

    reloader.watch_with_salvage(flag, vec![file.to_owned()], read, salvage)
}

fn load_http_tls(
    HttpTlsFiles { cert, key, client_ca }: HttpTlsFiles,
    reloader: &mut FileReloader,
    meter: &Meter,
) -> Result<Arc<Trusted<HttpTls>>, TlsError> {
    let mut files = vec![cert.clone(), key.clone()];
    files.extend(client_ca.clone());
    let expiries = meter.certificates.clone();

    reloader.watch("tls-cert", files, move |validation| {
        if validation == Validation::Full {
            tls::verify_http_certificate(&cert)?;
        }
        let tls = HttpTls::read(&cert, &key, client_ca.as_deref())?;

        record_expiry(&expiries, "tls-cert", &cert);
        if let Some(client_ca) = &client_ca {
            record_expiry(&expiries, "tls-client-ca", client_ca);
        }
        Ok(tls)
    })
}

fn read_cluster_keys(file: &Path) -> Result<ClusterKeys, String> {
    let text = Text::read(file).map_err(|error| error.to_string())?.lossy();
    ClusterKeys::parse(&text).map_err(|error| error.to_string())
}

/// Records in the metrics when the certificate of a flag expires.
fn record_expiry(expiries: &FileGauges, flag: &'static str, certificate: &Path) {
    if let Some(expires_at) = tls::expiry(certificate) {
        expiries.note(flag, expires_at);
    }
}

//! The security of a node: certificates, credentials and keys for its clients and its peers.
//!
//! All files are reloaded when they change, or on SIGHUP, so that they can be renewed while the
//! node runs.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "certificates and files of credentials are left out of the simulation"
)]

use std::fmt::Display;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval};

use super::flags::number;
use crate::http::ServeOptions;
use crate::metrics::{FileGauges, Meter};
use crate::net::cluster_key::ClusterKeys;
use crate::net::security::PeerSecurity;
use crate::net::tls::{self, HttpTls, PeerTls, TlsError};
use crate::service::{Credentials, CurrentCredentials};
use crate::trust::Trusted;

const PEER_ADVICE: &str = "pass --peer-cert, --peer-key, --peer-ca and --cluster-key-file";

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
    /// Accept only clients with an access token that is listed in this file, one JSON object per
    /// line (see quorate credential new)
    #[arg(long, env = "QUORATE_CREDENTIALS", value_name = "FILE")]
    pub credentials: Option<PathBuf>,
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
    /// Let a new server with --credentials start without --peer-cert, because a firewall protects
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
    pub peers: Option<PeerSecurityFiles>,
    pub allows_open_peer_port: bool,
    pub max_connections: Option<usize>,
    /// The text of a credentials file that never changes, for the simulation. No flag sets it.
    #[doc(hidden)]
    pub fixed_credentials: Option<String>,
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
        let http_tls = match (args.tls_cert, args.tls_key, args.tls_client_ca) {
            (Some(cert), Some(key), client_ca) => Some(HttpTlsFiles { cert, key, client_ca }),
            (None, None, None) => None,
            (Some(_), None, _) => return Err("--tls-cert needs --tls-key, too".to_owned()),
            (None, Some(_), _) => return Err("--tls-key needs --tls-cert, too".to_owned()),
            (None, None, Some(_)) => {
                return Err("--tls-client-ca needs --tls-cert and --tls-key, too".to_owned());
            }
        };
        let peers = match (args.peer_cert, args.peer_key, args.peer_ca, args.cluster_key_file) {
            (Some(cert), Some(key), Some(ca), Some(cluster_key)) => {
                Some(PeerSecurityFiles { cert, key, ca, cluster_key })
            }
            (None, None, None, None) => None,
            (Some(_), Some(_), Some(_), None) => {
                return Err(
                    "TLS between servers also needs --cluster-key-file: write the file with \
                            `openssl rand -hex 32` and copy it to every server"
                        .to_owned(),
                );
            }
            (None, None, None, Some(_)) => {
                return Err("--cluster-key-file needs --peer-cert, --peer-key and --peer-ca, too"
                    .to_owned());
            }
            _ => {
                return Err(
                    "TLS between servers needs all three of --peer-cert, --peer-key and --peer-ca"
                        .to_owned(),
                );
            }
        };
        Ok(Self {
            http_tls,
            credentials: args.credentials,
            peers,
            allows_open_peer_port: args.allow_open_peer_port,
            max_connections: args.max_connections.map(|max| max as usize),
            fixed_credentials: None,
        })
    }
}

impl Security {
    pub fn http_scheme(&self) -> &'static str {
        if self.http_tls.is_some() { "https" } else { "http" }
    }

    /// Returns whether other machines can bypass the credentials by joining the cluster.
    pub fn has_open_peer_port(&self, peer: SocketAddr) -> bool {
        self.credentials.is_some() && self.peers.is_none() && !peer.ip().is_loopback()
    }

    /// Rejects a new node that would only look protected. A member is not checked, because its
    /// upgrade would fail.
    pub(super) fn check_new_node(&self, peer: SocketAddr) -> Result<(), String> {
        if self.has_open_peer_port(peer) && !self.allows_open_peer_port {
            return Err(format!(
                "anyone who reaches {peer} could join the cluster, and so bypass --credentials: \
                 {PEER_ADVICE}. If a firewall protects that port, or the other servers do not use \
                 TLS yet, pass --allow-open-peer-port"
            ));
        }
        Ok(())
    }

    /// Returns a warning for each missing protection of an address that others can reach. A
    /// loopback address is reachable by this machine's other users, and only credentials keep them
    /// out.
    pub fn warnings(&self, http: SocketAddr, peer: SocketAddr) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn = |missing: bool, at: SocketAddr, what: &str| {
            if missing && !at.ip().is_loopback() {
                warnings.push(format!("{at} can be reached from other machines, and {what}"));
            }
        };
        warn(
            self.http_tls.is_none(),
            http,
            "others can read and change what clients send: pass --tls-cert and --tls-key",
        );
        warn(
            self.credentials.is_none(),
            http,
            "anyone who reaches it can change everything: pass --credentials",
        );
        warn(
            self.peers.is_none(),
            peer,
            &format!(
                "anyone who reaches it can join the cluster or pose as a server: {PEER_ADVICE}"
            ),
        );
        if self.peers.is_none() && self.credentials.is_some() && peer.ip().is_loopback() {
            warnings.push(format!(
                "every user of this machine can join the cluster or pose as a server at {peer}, \
                 and so bypass --credentials: {PEER_ADVICE}"
            ));
        }
        warnings
    }

    /// Reads the files for connections between nodes.
    pub(super) fn open_peers(
        &self,
        me: String,
        reloader: &mut FileReloader,
        meter: &Meter,
    ) -> Result<Option<PeerSecurity>, String> {
        let Some(PeerSecurityFiles { cert, key, ca, cluster_key }) = self.peers.clone() else {
            return Ok(None);
        };
        let files = vec![cert.clone(), key.clone(), ca.clone()];
        let expiries = meter.certificates.clone();
        let tls = reloader.add("peer-cert", files, move |checks| {
            let read = PeerTls::read(&cert, &key, &ca, &me)?;
            if checks == Checks::All {
                read.verify(&cert, &ca)?;
            }
            note_expiry(&expiries, [("peer-cert", Some(&cert)), ("peer-ca", Some(&ca))]);
            Ok::<_, TlsError>(read)
        });
        let keys = reloader.add("cluster-key-file", vec![cluster_key.clone()], move |_| {
            let text = std::fs::read_to_string(&cluster_key).map_err(|e| e.to_string());
            let keys = text.and_then(|text| ClusterKeys::parse(&text).map_err(|e| e.to_string()));
            keys.map_err(|error| format!("--cluster-key-file {}: {error}", cluster_key.display()))
        });
        let tls = tls.map_err(|e| format!("TLS between servers: {e}"))?;
        Ok(Some(PeerSecurity { tls, keys: keys? }))
    }

    /// Reads the TLS settings and the credentials for client connections.
    pub(super) fn open_http(
        &self,
        reloader: &mut FileReloader,
        meter: &Meter,
    ) -> Result<(ServeOptions, Option<CurrentCredentials>), String> {
        let mut options = ServeOptions::default();
        if let Some(HttpTlsFiles { cert, key, client_ca }) = self.http_tls.clone() {
            let files = [&cert, &key].into_iter().chain(&client_ca).cloned().collect();
            let expiries = meter.certificates.clone();
            let read = move |checks| {
                if checks == Checks::All {
                    tls::verify_http_certificate(&cert)?;
                }
                let read = HttpTls::read(&cert, &key, client_ca.as_deref())?;
                note_expiry(
                    &expiries,
                    [("tls-cert", Some(&cert)), ("tls-client-ca", client_ca.as_ref())],
                );
                Ok::<_, TlsError>(read)
            };
            options.tls = Some(
                reloader
                    .add("tls-cert", files, read)
                    .map_err(|e| format!("TLS for clients: {e}"))?,
            );
        }
        if let Some(text) = &self.fixed_credentials {
            let credentials = Credentials::parse(text).map_err(|error| error.to_string())?;
            return Ok((options, Some(Trusted::new(credentials))));
        }
        let credentials = match self.credentials.clone() {
            None => None,
            Some(file) => {
                let from = file.clone();
                let text = move || {
                    std::fs::read(&from).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
                };
                let same_text = text.clone();
                let name = file.display().to_string();
                let read = move |_| {
                    let named = |reason: String| format!("--credentials {name}: {reason}");
                    Credentials::parse(&text().map_err(|e| named(e.to_string()))?)
                        .map_err(|e| named(e.to_string()))
                };
                let salvage = move || Credentials::salvage(&same_text().ok()?);
                Some(reloader.add_with_salvage("credentials", vec![file], read, salvage)?)
            }
        };
        Ok((options, credentials))
    }
}

fn note_expiry(certificates: &FileGauges, files: [(&'static str, Option<&PathBuf>); 2]) {
    for (flag, file) in files {
        if let Some(expires_at) = file.and_then(|file| tls::expiry(file)) {
            certificates.note(flag, expires_at);
        }
    }
}

/// The period of the check for changes, which is a `stat` of each file.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Reloads files when they change.
pub(super) struct FileReloader {
    /// 1 for files that cannot be used as they are now.
    failures: FileGauges,
    items: Vec<Box<dyn FnMut(Trigger) + Send>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// Only files that have changed are read.
    Timer,
    /// All files are read.
    Signal,
}

/// The checks that content must pass to be used.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checks {
    /// The content must be well formed.
    Format,
    /// A certificate must also be one that the other side would accept now.
    All,
}

/// Inode, length and time of a file: a write, a rename or a changed link changes one of them.
type Stamp = Option<(u64, u64, i64, i64)>;

impl FileReloader {
    pub(super) fn new(meter: &Meter) -> Self {
        Self { failures: meter.reload_failures.clone(), items: Vec::new() }
    }

    /// Loads the files of a flag, and reloads them whenever they change. If the new content is
    /// invalid, the error is logged and the old content stays in effect.
    ///
    /// At startup there is no old content, so well-formed content is used and reported. A node
    /// that exited instead would not recover when its clock is set or its certificate is renewed.
    fn add<T: Send + Sync + 'static, E: Display>(
        &mut self,
        flag: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn(Checks) -> Result<T, E> + Send + 'static,
    ) -> Result<Arc<Trusted<T>>, E> {
        self.add_with_salvage(flag, files, read, || None)
    }

    /// Like [`FileReloader::add`], but what `salvage` finds in unusable files replaces the old
    /// content.
    fn add_with_salvage<T: Send + Sync + 'static, E: Display>(
        &mut self,
        flag: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn(Checks) -> Result<T, E> + Send + 'static,
        salvage: impl Fn() -> Option<T> + Send + 'static,
    ) -> Result<Arc<Trusted<T>>, E> {
        // The stamps come first, so that a change during the read is seen at the next check.
        let mut last_stamps = stamps(&files);
        let mut last_error = None;
        let first = read(Checks::All).or_else(|error| {
            let value = read(Checks::Format)?;
            tracing::error!("{error}; this server uses it until the files are valid");
            last_error = Some(error.to_string());
            Ok::<_, E>(value)
        })?;
        let current = Trusted::new(first);
        let reloaded = current.clone();
        let failures = self.failures.clone();
        failures.note(flag, last_error.is_some().into());
        let mut is_salvaged = false;
        self.items.push(Box::new(move |trigger| {
            let stamps = stamps(&files);
            let has_changed = stamps != last_stamps;
            // After an error, retry on every check, because a new certificate may be written
            // shortly before its key, or become valid only later.
            if !has_changed && last_error.is_none() && trigger == Trigger::Timer {
                return;
            }
            last_stamps = stamps;
            is_salvaged &= !has_changed;
            let names =
                files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(", ");
            match read(Checks::All) {
                Ok(value) => {
                    reloaded.replace(value);
                    last_error = None;
                    tracing::info!("reloaded {names}");
                }
                Err(e) => {
                    let reason = e.to_string();
                    // A file that has just changed may be half written.
                    if !has_changed
                        && !is_salvaged
                        && let Some(value) = salvage()
                    {
                        reloaded.replace(value);
                        is_salvaged = true;
                        tracing::error!(
                            "{reason}; only the valid lines of that file are in effect now"
                        );
                    } else if last_error.as_ref() != Some(&reason) {
                        tracing::error!("{reason}; the previous content stays in effect for now");
                    }
                    last_error = Some(reason);
                }
            }
            failures.note(flag, last_error.is_some().into());
        }));
        Ok(current)
    }

    /// Checks the files until the returned task is aborted. Returns `None` if there are no files.
    pub(super) fn start(mut self) -> Option<JoinHandle<()>> {
        if self.items.is_empty() {
            return None;
        }
        let mut hangups = match signal(SignalKind::hangup()) {
            Ok(hangups) => Some(hangups),
            Err(e) => {
                tracing::error!("cannot listen for SIGHUP: {e}");
                None
            }
        };
        Some(tokio::spawn(async move {
            let mut checks = interval(CHECK_PERIOD);
            checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let hangup = async {
                    match &mut hangups {
                        Some(hangups) => hangups.recv().await,
                        None => std::future::pending().await,
                    }
                };
                let trigger = tokio::select! {
                    _ = checks.tick() => Trigger::Timer,
                    _ = hangup => Trigger::Signal,
                };
                let checked = spawn_blocking(move || {
                    for item in &mut self.items {
                        item(trigger);
                    }
                    self
                });
                self = match checked.await {
                    Ok(reloader) => reloader,
                    Err(e) => {
                        tracing::error!("files will no longer be reloaded: {e}");
                        return;
                    }
                };
            }
        }))
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |file: &PathBuf| {
        let data = std::fs::metadata(file).ok()?;
        Some((data.ino(), data.len(), data.mtime(), data.mtime_nsec()))
    };
    files.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_file_leaves_the_old_content_in_effect_until_it_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("number");
        std::fs::write(&file, "1").unwrap();
        let mut reloader = FileReloader::new(&Meter::default());
        let from = file.clone();
        let number = reloader
            .add("number", vec![file.clone()], move |_| {
                let text = std::fs::read_to_string(&from).map_err(|e| e.to_string())?;
                text.parse::<u64>().map_err(|e| e.to_string())
            })
            .unwrap();
        let mut check = |trigger| (reloader.items[0])(trigger);
        let replace = |text: &str| {
            // Tools rename a new file to the old name.
            std::fs::write(dir.path().join("new"), text).unwrap();
            std::fs::rename(dir.path().join("new"), &file).unwrap();
        };
        check(Trigger::Timer);
        assert_eq!(**number.load(), 1);
        replace("2");
        check(Trigger::Timer);
        assert_eq!(**number.load(), 2);
        replace("oops");
        check(Trigger::Timer);
        check(Trigger::Signal);
        assert_eq!(**number.load(), 2);
        std::fs::remove_file(&file).unwrap();
        check(Trigger::Timer);
        assert_eq!(**number.load(), 2);
        replace("3");
        check(Trigger::Timer);
        assert_eq!(**number.load(), 3);
    }
}

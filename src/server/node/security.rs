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
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{Signal, SignalKind, signal};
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
        let http_tls = args.http_tls_files()?;
        let peers = args.peer_files()?;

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

    /// Returns whether other machines can bypass the credentials by joining the cluster.
    pub fn has_open_peer_port(&self, peer: SocketAddr) -> bool {
        self.credentials.is_some() && self.peers.is_none() && !peer.ip().is_loopback()
    }

    /// Rejects a new node whose credentials could be bypassed through its peer port. An existing
    /// member is not checked, because it would then fail to start after an upgrade.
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

    /// Returns a warning for each missing protection of an address that others can reach.
    pub fn warnings(&self, http: SocketAddr, peer: SocketAddr) -> Vec<String> {
        let mut warnings = Vec::new();

        if !http.ip().is_loopback() {
            if self.http_tls.is_none() {
                warnings.push(format!(
                    "{http} can be reached from other machines, and others can read and change \
                     what clients send: pass --tls-cert and --tls-key"
                ));
            }
            if self.credentials.is_none() {
                warnings.push(format!(
                    "{http} can be reached from other machines, and anyone who reaches it can \
                     change everything: pass --credentials"
                ));
            }
        }

        if self.peers.is_none() {
            if !peer.ip().is_loopback() {
                warnings.push(format!(
                    "{peer} can be reached from other machines, and anyone who reaches it can join \
                     the cluster or pose as a server: {PEER_ADVICE}"
                ));
            } else if self.credentials.is_some() {
                // Credentials suggest that the operator does not trust this machine's other users,
                // and those can reach a loopback address.
                warnings.push(format!(
                    "every user of this machine can join the cluster or pose as a server at \
                     {peer}, and so bypass --credentials: {PEER_ADVICE}"
                ));
            }
        }

        warnings
    }

    /// Reads the files for connections between nodes, and adds them to the reloader.
    pub(super) fn open_peers(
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
        let tls = reloader.add("peer-cert", files, move |checks| {
            let tls = PeerTls::read(&cert, &key, &ca, &node_name)?;
            if checks == Checks::All {
                tls.verify(&cert, &ca)?;
            }

            note_expiry(&expiries, "peer-cert", &cert);
            note_expiry(&expiries, "peer-ca", &ca);
            Ok::<_, TlsError>(tls)
        });

        let keys = reloader.add("cluster-key-file", vec![cluster_key.clone()], move |_| {
            read_cluster_keys(&cluster_key)
                .map_err(|error| format!("--cluster-key-file {}: {error}", cluster_key.display()))
        });

        let tls = tls.map_err(|error| format!("TLS between servers: {error}"))?;
        Ok(Some(PeerSecurity { tls, keys: keys? }))
    }

    /// Reads the TLS files and the credentials for clients, and adds them to the reloader.
    pub(super) fn open_http(
        &self,
        reloader: &mut FileReloader,
        meter: &Meter,
    ) -> Result<(ServeOptions, Option<CurrentCredentials>), String> {
        let mut options = ServeOptions::default();
        if let Some(files) = self.http_tls.clone() {
            let tls = open_http_tls(files, reloader, meter);
            options.tls = Some(tls.map_err(|error| format!("TLS for clients: {error}"))?);
        }

        let credentials = self.open_credentials(reloader)?;
        Ok((options, credentials))
    }

    /// Returns the credentials, or `None` if this node accepts clients without an access token.
    fn open_credentials(
        &self,
        reloader: &mut FileReloader,
    ) -> Result<Option<CurrentCredentials>, String> {
        if let Some(text) = &self.fixed_credentials {
            let credentials = Credentials::parse(text).map_err(|error| error.to_string())?;
            return Ok(Some(Trusted::new(credentials)));
        }
        let Some(file) = &self.credentials else { return Ok(None) };

        let path = file.clone();
        let read = move |_| {
            read_credentials(&path)
                .map_err(|error| format!("--credentials {}: {error}", path.display()))
        };

        // If an invalid file left the old credentials in effect, a typo in one line would keep a
        // deleted access token valid.
        let path = file.clone();
        let salvage = move || Credentials::salvage(&read_lossy(&path).ok()?);

        let current =
            reloader.add_with_salvage("credentials", vec![file.clone()], read, salvage)?;
        Ok(Some(current))
    }
}

fn open_http_tls(
    HttpTlsFiles { cert, key, client_ca }: HttpTlsFiles,
    reloader: &mut FileReloader,
    meter: &Meter,
) -> Result<Arc<Trusted<HttpTls>>, TlsError> {
    let mut files = vec![cert.clone(), key.clone()];
    files.extend(client_ca.clone());
    let expiries = meter.certificates.clone();

    reloader.add("tls-cert", files, move |checks| {
        if checks == Checks::All {
            tls::verify_http_certificate(&cert)?;
        }
        let tls = HttpTls::read(&cert, &key, client_ca.as_deref())?;

        note_expiry(&expiries, "tls-cert", &cert);
        if let Some(client_ca) = &client_ca {
            note_expiry(&expiries, "tls-client-ca", client_ca);
        }
        Ok(tls)
    })
}

fn read_cluster_keys(file: &Path) -> Result<ClusterKeys, String> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
    ClusterKeys::parse(&text).map_err(|error| error.to_string())
}

fn read_credentials(file: &Path) -> Result<Credentials, String> {
    let text = read_lossy(file).map_err(|error| error.to_string())?;
    Credentials::parse(&text).map_err(|error| error.to_string())
}

/// Reads a text file in which invalid UTF-8 affects only its own line.
fn read_lossy(file: &Path) -> std::io::Result<String> {
    let bytes = std::fs::read(file)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Records in the metrics when the certificate of a flag expires.
fn note_expiry(expiries: &FileGauges, flag: &'static str, certificate: &Path) {
    if let Some(expires_at) = tls::expiry(certificate) {
        expiries.note(flag, expires_at);
    }
}

/// The period of the check for changes, which is a `stat` of each file.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The task that reloads the files of all flags when they change.
pub(super) struct FileReloader {
    /// For each flag: 1 if its files cannot be used as they are now, and otherwise 0.
    failures: FileGauges,
    /// For each flag: a function that calls [`WatchedFiles::check`], and hides the value's type.
    items: Vec<Box<dyn FnMut(Trigger) + Send>>,
}

/// The cause of a check for changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// Only files that have changed, or whose last read has failed, are read.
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

/// The metadata by which a change is detected. A write, a rename or a changed symbolic link changes
/// at least one field.
#[derive(PartialEq, Eq)]
struct Stamp {
    inode: u64,
    len: u64,
    modified_secs: i64,
    modified_nanos: i64,
}

impl FileReloader {
    pub(super) fn new(meter: &Meter) -> Self {
        Self { failures: meter.reload_failures.clone(), items: Vec::new() }
    }

    /// Loads the files of a flag, and reloads them whenever they change. If the new content is
    /// invalid, the error is logged and the old content stays in effect.
    ///
    /// At startup there is no old content, so content that is at least well formed is used, and the
    /// error is logged. A node that exited instead would not recover when its clock is set or its
    /// certificate is renewed.
    fn add<T: Send + Sync + 'static, E: Display + 'static>(
        &mut self,
        flag: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn(Checks) -> Result<T, E> + Send + 'static,
    ) -> Result<Arc<Trusted<T>>, E> {
        self.add_with_salvage(flag, files, read, || None)
    }

    /// Loads files like [`FileReloader::add`]. If they become invalid and stay so, the value that
    /// `salvage` recovers from them replaces the old content.
    fn add_with_salvage<T: Send + Sync + 'static, E: Display + 'static>(
        &mut self,
        flag: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn(Checks) -> Result<T, E> + Send + 'static,
        salvage: impl Fn() -> Option<T> + Send + 'static,
    ) -> Result<Arc<Trusted<T>>, E> {
        // The stamps come first, so that a change during the read is seen at the next check.
        let stamps = read_stamps(&files);

        let (value, error) = match read(Checks::All) {
            Ok(value) => (value, None),
            Err(error) => {
                let value = read(Checks::Format)?;
                tracing::error!("{error}; this server uses it until the files are valid");
                (value, Some(error.to_string()))
            }
        };
        let current = Trusted::new(value);
        self.failures.note(flag, error.is_some().into());

        let mut watched = WatchedFiles {
            flag,
            files,
            read: Box::new(read),
            salvage: Box::new(salvage),
            current: current.clone(),
            failures: self.failures.clone(),
            stamps,
            error,
            is_salvaged: false,
        };
        self.items.push(Box::new(move |trigger| watched.check(trigger)));
        Ok(current)
    }

    /// Checks the files until the returned task is aborted. Returns `None` if there are no files.
    pub(super) fn start(self) -> Option<JoinHandle<()>> {
        if self.items.is_empty() {
            return None;
        }

        // Without the signal, the timer still finds the changes.
        let hangups = match signal(SignalKind::hangup()) {
            Ok(hangups) => Some(hangups),
            Err(error) => {
                tracing::error!("cannot listen for SIGHUP: {error}");
                None
            }
        };
        Some(tokio::spawn(self.run(hangups)))
    }

    async fn run(mut self, mut hangups: Option<Signal>) {
        let mut checks = interval(CHECK_PERIOD);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let trigger = tokio::select! {
                _ = checks.tick() => Trigger::Timer,
                () = next_signal(&mut hangups) => Trigger::Signal,
            };

            // File I/O blocks, so the reloader moves to another thread for the check, and back.
            let checking = spawn_blocking(move || {
                for check in &mut self.items {
                    check(trigger);
                }
                self
            });
            self = match checking.await {
                Ok(reloader) => reloader,
                Err(error) => {
                    tracing::error!("files will no longer be reloaded: {error}");
                    return;
                }
            };
        }
    }
}

/// Waits for the next signal, or forever if there is no listener.
async fn next_signal(signals: &mut Option<Signal>) {
    let Some(signals) = signals else { return std::future::pending().await };
    signals.recv().await;
}

/// The files of one flag, and the value that was last read from them. Invariants:
///
/// - There is always a value in effect, so a bad edit cannot switch a protection off.
/// - `stamps` are taken before the files are read, so a change during a read is not missed.
/// - An invalid file is salvaged only after it has stayed unchanged between two checks. Salvaging a
///   half-written file would lock out the clients in its second half.
struct WatchedFiles<T, E> {
    flag: &'static str,
    files: Vec<PathBuf>,
    read: Box<dyn Fn(Checks) -> Result<T, E> + Send>,
    salvage: Box<dyn Fn() -> Option<T> + Send>,
    current: Arc<Trusted<T>>,
    failures: FileGauges,

    stamps: Vec<Option<Stamp>>,
    /// Why the last read failed, if it did.
    error: Option<String>,
    /// Whether the files have been salvaged since they last changed.
    is_salvaged: bool,
}

impl<T, E: Display> WatchedFiles<T, E> {
    /// Reloads the files if they have changed, if their last read has failed, or on a signal.
    fn check(&mut self, trigger: Trigger) {
        let stamps = read_stamps(&self.files);
        let has_changed = stamps != self.stamps;
        if has_changed {
            self.stamps = stamps;
            self.is_salvaged = false;
        }

        // After an error, retry on every check, because a new certificate may be written shortly
        // before its key, or become valid only later.
        if !has_changed && self.error.is_none() && trigger == Trigger::Timer {
            return;
        }

        match (self.read)(Checks::All) {
            Ok(value) => self.on_valid(value),
            Err(error) => self.on_invalid(error.to_string(), has_changed),
        }
        self.failures.note(self.flag, self.error.is_some().into());
    }

    fn on_valid(&mut self, value: T) {
        self.current.replace(value);
        self.error = None;

        let names = Vec::from_iter(self.files.iter().map(|file| file.display().to_string()));
        tracing::info!("reloaded {}", names.join(", "));
    }

    /// Puts the valid part of the files into effect if it can, and otherwise keeps the old value.
    fn on_invalid(&mut self, reason: String, has_changed: bool) {
        // A file that has just changed may be half written.
        let may_salvage = !has_changed && !self.is_salvaged;
        if may_salvage && let Some(value) = (self.salvage)() {
            self.current.replace(value);
            self.is_salvaged = true;
            tracing::error!("{reason}; only the valid lines of that file are in effect now");
        } else if self.error.as_ref() != Some(&reason) {
            // The read is retried every second, so only a new reason is logged.
            tracing::error!("{reason}; the previous content stays in effect for now");
        }

        self.error = Some(reason);
    }
}

/// Returns the stamp of each file, or `None` for a file that is missing or inaccessible.
fn read_stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    let stamps = files.iter().map(|file| {
        let metadata = std::fs::metadata(file).ok()?;
        Some(Stamp {
            inode: metadata.ino(),
            len: metadata.len(),
            modified_secs: metadata.mtime(),
            modified_nanos: metadata.mtime_nsec(),
        })
    });
    stamps.collect()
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

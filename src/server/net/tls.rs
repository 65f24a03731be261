//! Reads certificates and keys from PEM files, and builds the two TLS configurations of a node:
//!
//! - [`HttpTls`] for the HTTP port, where certificates for clients are optional.
//! - [`PeerTls`] for the peer port, where both nodes present a certificate (mutual TLS).
//!
//! A node's certificate is signed by the cluster's certificate authority (CA), and has a DNS name
//! that is derived from the node's name: the node `alpha` needs `alpha.quorate`. Between nodes, TLS
//! verifies only the CA (see [`AuthorityVerifier`]). Our own handshake then verifies the name,
//! because it can report a mismatch to both operators.
//!
//! Certificates are also verified outside of handshakes. A node checks its own certificate as
//! others would, to report a mistake to its operator. After a CA file has changed, `trusts` checks
//! whether the certificate of an open connection still passes.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use quorate_input::{Pem, Text};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{
    Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{
    NoServerSessionStorage, ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier,
};
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig,
    SignatureScheme, version,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use x509_cert::Certificate;
use x509_cert::der::Decode;

use super::tls_stream::{Duplex, split};
use crate::env::network::{ReadHalf, WriteHalf};

/// An error in a certificate or key file. The message names the file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {file}: {source}")]
    Unreadable { file: String, source: io::Error },
    /// The file's content is malformed, or cannot be used for its purpose.
    #[error("{file}: {reason}")]
    Unfit { file: String, reason: String },
}

/// The TLS configuration of the HTTP server.
pub struct HttpTls {
    pub config: Arc<ServerConfig>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl HttpTls {
    /// Reads the files. With a `client_ca`, clients must present a certificate that it has signed.
    pub fn read(cert: &Path, key: &Path, client_ca: Option<&Path>) -> Result<Self, TlsError> {
        let client_verifier = match client_ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(ca) => new_client_verifier(read_roots(ca)?).map_err(|e| unfit_error(ca, e))?,
        };

        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider knows the usual versions")
            .with_client_cert_verifier(client_verifier.clone())
            .with_single_cert(read_certificates(cert)?, read_private_key(key)?)
            .map_err(|e| unfit_error(cert, format!("{e} (its key: {})", key.display())))?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self { config: Arc::new(config), client_verifier })
    }

    /// Returns whether the CA of a client's certificate is still trusted.
    pub fn trusts(&self, client: &PeerCertificate) -> bool {
        let PeerCertificate { chain, presented_at } = client;
        self.client_verifier.verify_client_cert(&chain[0], &chain[1..], *presented_at).is_ok()
    }
}

/// Returns a verifier that requires a client certificate from one of these CAs.
fn new_client_verifier(
    roots: RootCertStore,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build()
}

/// Verifies what every client requires of the HTTP server's certificate: its validity period and
/// its usage. The server does not know which CAs and names its clients accept.
pub fn verify_http_certificate(cert: &Path) -> Result<(), TlsError> {
    // Without any CA, verification always fails. But the verifier checks the certificate itself
    // before it looks for an issuer, so the error shows whether the certificate has a defect.
    let verifier = AuthorityVerifier::new(RootCertStore::empty());
    let chain = read_certificates(cert)?;
    let Err(error) = verifier.verify_chain(&chain[..1], UnixTime::now()) else { return Ok(()) };

    match explain_own_defect(&error, "serverAuth") {
        Some(reason) => {
            Err(unfit_error(cert, format!("clients would reject it, because {reason}")))
        }
        None => Ok(()),
    }
}

/// Explains a defect of the certificate itself: its validity period, or that it lacks the key usage
/// `usage`. Returns `None` for other errors, such as an unknown issuer. The verifier's own text
/// contains the current time, so it would be logged as new at every check.
fn explain_own_defect(error: &rustls::Error, usage: &str) -> Option<String> {
    let rustls::Error::InvalidCertificate(error) = error else { return None };
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            Some("it has expired: renew it".to_owned())
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            Some("it is not valid yet: wait, or correct this machine's clock".to_owned())
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            Some(format!("of its extended key usage: issue it for {usage}"))
        }
        _ => None,
    }
}

/// Reads a certificate chain, which begins with the node's own certificate.
fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_pem(file)?.certificates().map_err(|e| unfit_error(file, e))
}

/// Returns the earliest expiry time of the certificates in a file, in seconds since 1970.
pub fn expiry(file: &Path) -> Option<u64> {
    let expires_at = |certificate: CertificateDer| {
        let certificate = Certificate::from_der(&certificate).ok()?;
        Some(certificate.tbs_certificate().validity().not_after.to_unix_duration().as_secs())
    };
    read_certificates(file).ok()?.into_iter().filter_map(expires_at).min()
}

fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    read_pem(file)?.private_key().map_err(|e| unfit_error(file, e))
}

/// Reads the CA certificates in a file. There are several during a CA rotation.
fn read_roots(file: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(file)? {
        roots.add(certificate).map_err(|e| unfit_error(file, e))?;
    }
    Ok(roots)
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn read_pem(file: &Path) -> Result<Pem, TlsError> {
    let text = Text::read(file)
        .map_err(|source| TlsError::Unreadable { file: file.display().to_string(), source })?;
    Ok(Pem::new(&text.lossy()))
}

fn unfit_error(file: &Path, reason: impl ToString) -> TlsError {
    TlsError::Unfit { file: file.display().to_string(), reason: reason.to_string() }
}

/// The configuration of mutual TLS between nodes.
pub struct PeerTls {
    /// The configuration for connections that peers dial.
    accepting: Arc<ServerConfig>,
    /// The configuration for connections that this node dials.
    dialling: Arc<ClientConfig>,
    /// This node's own certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// Verifies a peer that dials this node.
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// Verifies a peer that this node dials.
    server_verifier: Arc<AuthorityVerifier>,
}

/// The certificate that the other side of a connection has presented.
pub struct PeerCertificate {
    /// The certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The time of the handshake. Later checks verify the certificate as of this time, so that its
    /// expiry closes no open connection.
    presented_at: UnixTime,
}

/// Returns the DNS name that a node's certificate must have.
pub fn certificate_name(node: &str) -> String {
    format!("{node}.quorate")
}

impl PeerTls {
    /// Reads this node's certificate and key, and the CA that signs its peers' certificates. `me`
    /// is this node's name.
    pub fn read(cert: &Path, key: &Path, ca: &Path, me: &str) -> Result<Self, TlsError> {
        let chain = read_certificates(cert)?;
        let roots = read_roots(ca)?;

        // Every peer would reject a certificate without this node's name, so report that here.
        if !PeerCertificate::new(&chain).has_name_of(me) {
            let name = certificate_name(me);
            return Err(unfit_error(
                cert,
                format!(
                    "it does not have the DNS name {name}: use a certificate with that name, or \
                     change --name"
                ),
            ));
        }

        let unfit_key =
            |e: rustls::Error| unfit_error(cert, format!("{e} (its key: {})", key.display()));
        let versions = [&version::TLS13];
        let has_tls13 = "the provider knows TLS 1.3";

        let client_verifier = new_client_verifier(roots.clone()).map_err(|e| unfit_error(ca, e))?;
        let mut accepting = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&versions)
            .expect(has_tls13)
            .with_client_cert_verifier(client_verifier.clone())
            .with_single_cert(chain.clone(), read_private_key(key)?)
            .map_err(unfit_key)?;

        // The standard verifier needs the name in advance, but a node that dials a seed does not
        // know who listens there. Ours checks only the CA, and leaves the name to the handshake.
        let server_verifier = Arc::new(AuthorityVerifier::new(roots));
        let mut dialling = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&versions)
            .expect(has_tls13)
            .dangerous()
            .with_custom_certificate_verifier(server_verifier.clone())
            .with_client_auth_cert(chain.clone(), read_private_key(key)?)
            .map_err(unfit_key)?;

        // A resumed session would skip certificate verification, although the CA may have changed.
        accepting.session_storage = Arc::new(NoServerSessionStorage {});
        accepting.send_tls13_tickets = 0;
        dialling.resumption = Resumption::disabled();

        let accepting = Arc::new(accepting);
        let dialling = Arc::new(dialling);
        Ok(Self { accepting, dialling, chain, client_verifier, server_verifier })
    }

    /// Verifies this node's certificate as a peer with the same CA file would, in both directions.
    /// The paths are for the error message.
    pub fn verify(&self, cert: &Path, ca: &Path) -> Result<(), TlsError> {
        let now = UnixTime::now();
        let as_client =
            self.client_verifier.verify_client_cert(&self.chain[0], &self.chain[1..], now);
        let as_server = self.server_verifier.verify_chain(&self.chain, now);
        let Err(error) = as_client.and(as_server) else { return Ok(()) };

        let reason = match explain_own_defect(&error, "both serverAuth and clientAuth") {
            Some(reason) => reason,
            None => format!(
                "it does not verify against {} ({error}): add its CA to that file on every server, \
                 and put any intermediate certificates after it",
                ca.display()
            ),
        };
        Err(unfit_error(cert, format!("peers would reject it, because {reason}")))
    }

    /// Returns whether the CA of a peer's certificate is still trusted, for either side of a
    /// connection.
    pub(super) fn trusts(&self, peer: &PeerCertificate) -> bool {
        let PeerCertificate { chain, presented_at } = peer;
        self.server_verifier.verify_chain(chain, *presented_at).is_ok()
            || self
                .client_verifier
                .verify_client_cert(&chain[0], &chain[1..], *presented_at)
                .is_ok()
    }

    /// Performs the TLS handshake on a dialled connection. The caller must verify the peer's name.
    pub(super) async fn dial(
        &self,
        stream: (ReadHalf, WriteHalf),
    ) -> io::Result<(PeerCertificate, ReadHalf, WriteHalf)> {
        let connector = TlsConnector::from(self.dialling.clone());
        let stream = connector.connect(any_name(), Duplex::new(stream)).await?;
        into_parts(stream.into())
    }

    /// Performs the TLS handshake on an accepted connection. The caller must verify the peer's
    /// name.
    pub(super) async fn accept(
        &self,
        stream: (ReadHalf, WriteHalf),
    ) -> io::Result<(PeerCertificate, ReadHalf, WriteHalf)> {
        let acceptor = TlsAcceptor::from(self.accepting.clone());
        let stream = acceptor.accept(Duplex::new(stream)).await?;
        into_parts(stream.into())
    }
}

/// Returns the peer's certificate and the two halves of a stream, after its TLS handshake.
fn into_parts(stream: TlsStream<Duplex>) -> io::Result<(PeerCertificate, ReadHalf, WriteHalf)> {
    // Both configurations require a certificate, so a successful handshake always has one.
    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().ok_or(io::ErrorKind::InvalidData)?;
    let certificate = PeerCertificate::new(chain);

    let (reader, writer) = split(stream);
    Ok((certificate, reader, writer))
}

impl PeerCertificate {
    /// Records a chain that was presented just now. The chain must not be empty.
    pub fn new(chain: &[CertificateDer<'static>]) -> Self {
        Self { chain: chain.to_vec(), presented_at: UnixTime::now() }
    }

    /// Returns whether the certificate has the DNS name of the node with this name.
    pub(super) fn has_name_of(&self, node: &str) -> bool {
        let Ok(cert) = ParsedCertificate::try_from(&self.chain[0]) else { return false };
        ServerName::try_from(certificate_name(node))
            .is_ok_and(|name| verify_server_name(&cert, &name).is_ok())
    }
}

/// Returns the underlying TLS error, or `None` for a plain I/O error.
pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// A verifier that accepts any valid server certificate from one of the CAs, whatever its names.
struct AuthorityVerifier {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl AuthorityVerifier {
    fn new(roots: RootCertStore) -> Self {
        Self { roots, algorithms: provider().signature_verification_algorithms }
    }

    /// Verifies a chain that is not empty.
    fn verify_chain(&self, chain: &[CertificateDer], now: UnixTime) -> Result<(), rustls::Error> {
        let ocsp_response = &[];
        self.verify_server_cert(&chain[0], &chain[1..], &any_name(), ocsp_response, now)?;
        Ok(())
    }
}

/// Returns a name for an [`AuthorityVerifier`], which ignores it.
fn any_name() -> ServerName<'static> {
    ServerName::try_from("quorate").expect("the name is well formed")
}

impl fmt::Debug for AuthorityVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorityVerifier")
    }
}

impl ServerCertVerifier for AuthorityVerifier {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let cert = ParsedCertificate::try_from(cert)?;
        verify_server_cert_signed_by_trust_anchor(
            &cert,
            &self.roots,
            chain,
            now,
            self.algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

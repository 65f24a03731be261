//! Builds the TLS configuration for each new connection.
//!
//! A configuration has two parts, which may both come from files that change (protocol H8). The
//! *verifier* checks the server's certificate against the trusted CA certificates (the *roots*).
//! The *identity* is the client's own certificate chain and private key, if it has them.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_input::Pem;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{ResolvesClientCert, WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::ext::pkix::ExtendedKeyUsage;

use super::reload::{Reloadable, Source};
use crate::error::{AccessError, BoxedError, IoError};

type Verifier = Arc<dyn ServerCertVerifier>;
type Identity = Arc<dyn ResolvesClientCert>;

/// The origins of a client's certificate chain and of its private key, both in PEM.
#[derive(Clone)]
pub(crate) struct IdentitySources {
    pub certificate: Source,
    pub key: Source,
}

/// The certificates of both sides. They are reloaded separately, so that a mismatched key does not
/// hold back a new CA.
pub(super) struct TlsSettings {
    verifier: Reloadable<Verifier>,
    identity: Option<Reloadable<Identity>>,
    cached: Mutex<Option<CachedConfig>>,
}

/// The last configuration that was built. It is reused, because it has the TLS sessions that can be
/// resumed.
struct CachedConfig {
    config: Arc<ClientConfig>,
    /// The verifier inside `config`, which rustls does not expose.
    verifier: Verifier,
}

impl CachedConfig {
    /// Returns whether the configuration was built from these very parts. Reloading a changed file
    /// creates a new `Arc`, so comparing the pointers is enough.
    fn is_built_from(&self, verifier: &Verifier, identity: Option<&Identity>) -> bool {
        let has_same_identity = match identity {
            Some(identity) => Arc::ptr_eq(identity, &self.config.client_auth_cert_resolver),
            None => true,
        };
        has_same_identity && Arc::ptr_eq(verifier, &self.verifier)
    }
}

impl TlsSettings {
    /// Reads the certificates for the first time. Without `roots`, any server is trusted.
    pub fn load(
        roots: Option<Source>,
        identity: Option<IdentitySources>,
    ) -> Result<Self, AccessError> {
        let verifier: Reloadable<Verifier> = match roots {
            Some(roots) => Reloadable::load(vec![roots], parse_roots)?,
            None => Reloadable::Fixed(Arc::new(AnyServer)),
        };
        let identity = match identity {
            Some(IdentitySources { certificate, key }) => {
                Some(Reloadable::load(vec![certificate, key], parse_identity)?)
            }
            None => None,
        };
        Ok(Self { verifier, identity, cached: Mutex::default() })
    }

    /// Reads the files again, and returns the configuration for a new connection.
    pub fn current(&self) -> Arc<ClientConfig> {
        let verifier = self.verifier.current();
        let identity = self.identity.as_ref().map(Reloadable::current);

        let mut cached = self.cached.lock();
        if let Some(cached) = &*cached
            && cached.is_built_from(&verifier, identity.as_ref())
        {
            return cached.config.clone();
        }

        // A changed file needs a new configuration, because a resumed session would skip the new
        // certificates. `dangerous` is how rustls accepts any verifier, even its own.
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let config = Arc::new(match identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        });
        *cached = Some(CachedConfig { config: config.clone(), verifier });
        config
    }
}

/// Parses one file of CA certificates.
fn parse_roots(files: &[String]) -> Result<Verifier, AccessError> {
    let roots = Pem::new(&files[0]).certificates().map_err(bad_roots)?;
    let mut store = RootCertStore::empty();
    for root in &roots {
        store.add(root.clone()).map_err(bad_roots)?;
    }

    let provider = Arc::new(ring::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider).build();
    Ok(Arc::new(RootsVerifier { standard: verifier.map_err(bad_roots)?, roots }))
}

/// Parses two files: a certificate chain, and its key. Fails if they do not belong together.
fn parse_identity(files: &[String]) -> Result<Identity, AccessError> {
    let chain = Pem::new(&files[0]).certificates().map_err(bad_identity)?;
    let key = Pem::new(&files[1]).private_key().map_err(bad_identity)?;
    let certified =
        CertifiedKey::from_der(chain, key, &ring::default_provider()).map_err(bad_identity)?;
    Ok(Arc::new(SingleCertAndKey::from(certified)))
}

fn bad_roots(reason: impl Into<BoxedError>) -> AccessError {
    AccessError::Roots(IoError::other(reason))
}

fn bad_identity(reason: impl Into<BoxedError>) -> AccessError {
    AccessError::Identity(IoError::other(reason))
}

/// The standard verifier, except that a server may present a self-signed root as its own
/// certificate. `openssl req -x509` marks such a certificate as a CA, which rustls rejects.
#[derive(Debug)]
struct RootsVerifier {
    standard: Arc<WebPkiServerVerifier>,
    roots: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for RootsVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let error = match self.standard.verify_server_cert(leaf, chain, name, ocsp_response, now) {
            Err(error @ rustls::Error::InvalidCertificate(CertificateError::Other(_))) => error,
            result => return result,
        };
        let Ok(certificate) = Certificate::from_der(leaf) else { return Err(error) };
        let fields = certificate.tbs_certificate();
        if fields.issuer() != fields.subject() {
            return Err(error);
        }
        if !self.roots.contains(leaf) {
            return Err(CertificateError::UnknownIssuer.into());
        }

        // The standard verifier has stopped at its first error, so any check may be outstanding.
        let validity = fields.validity();
        if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired.into());
        }
        let usage = fields.get_extension::<ExtendedKeyUsage>().map_err(|_| error)?;
        if usage.is_some_and(|(_, usage)| !usage.0.contains(&ID_KP_SERVER_AUTH)) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

/// A verifier that accepts any server.
///
/// It does not even check signatures. A signature by an unverified key would prove nothing, and
/// checking it would reject the certificates that rustls cannot parse, such as X.509 version 1.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes =
            ring::default_provider().signature_verification_algorithms.supported_schemes();

        // ring cannot verify this scheme, but nothing is verified here.
        schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}

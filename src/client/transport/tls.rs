//! The TLS certificates of both sides.

use std::sync::{Arc, Mutex, PoisonError};

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{ResolvesClientCert, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::reload::{Reloadable, Source};
use crate::error::{AccessError, BoxedError, IoError};

type Verifier = Arc<dyn ServerCertVerifier>;
type Identity = Arc<dyn ResolvesClientCert>;

/// The certificates of both sides. They are reloaded separately, so that a mismatched key does not
/// hold back a new CA.
pub(crate) struct TlsSettings {
    verifier: Reloadable<Verifier>,
    identity: Option<Reloadable<Identity>>,
    /// The last configuration, which has the sessions that can be resumed, and its verifier.
    built: Mutex<Option<(Arc<ClientConfig>, Verifier)>>,
}

impl TlsSettings {
    pub fn load(roots: Option<Source>, identity: Option<[Source; 2]>) -> Result<Self, AccessError> {
        let verifier = match roots {
            Some(roots) => Reloadable::load(vec![roots], parse_roots)?,
            None => {
                let any: Verifier = Arc::new(AnyServer);
                Reloadable::Fixed(any)
            }
        };
        let identity = identity.map(|sources| Reloadable::load(sources.into(), parse_identity));
        let identity = identity.transpose()?;
        Ok(Self { verifier, identity, built: Mutex::default() })
    }

    /// Returns the configuration for a new connection. It is built again after a file has changed,
    /// because a resumed session would skip the new certificates.
    pub fn current(&self) -> Arc<ClientConfig> {
        let verifier = self.verifier.current();
        let identity = self.identity.as_ref().map(Reloadable::current);
        let mut built = self.built.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((config, known)) = &*built
            && Arc::ptr_eq(known, &verifier)
            && identity.as_ref().is_none_or(|it| Arc::ptr_eq(it, &config.client_auth_cert_resolver))
        {
            return config.clone();
        }

        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let config = Arc::new(match identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        });
        *built = Some((config.clone(), verifier));
        config
    }
}

fn parse_roots(files: &[Vec<u8>]) -> Result<Verifier, AccessError> {
    let mut store = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(&files[0]) {
        store.add(root.map_err(bad_roots)?).map_err(bad_roots)?;
    }
    if store.is_empty() {
        return Err(bad_roots("the file has no certificate"));
    }
    let provider = Arc::new(ring::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider).build();
    Ok(verifier.map_err(bad_roots)?)
}

/// Parses a certificate chain and its key. Fails if they do not belong together.
fn parse_identity(files: &[Vec<u8>]) -> Result<Identity, AccessError> {
    let chain = CertificateDer::pem_slice_iter(&files[0])
        .collect::<Result<Vec<_>, _>>()
        .map_err(bad_identity)?;
    let key = PrivateKeyDer::from_pem_slice(&files[1]).map_err(bad_identity)?;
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

/// Verifies nothing. A signature by an unverified key would prove nothing, and checking it would
/// reject the certificates that rustls cannot parse, such as those of X.509 version 1.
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
    ) -> Result<ServerCertVerified, tokio_rustls::rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, tokio_rustls::rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, tokio_rustls::rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes =
            ring::default_provider().signature_verification_algorithms.supported_schemes();
        schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}

//! How to reach a server: its URL, the access token, and the TLS certificates of both sides.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use hyper::Uri;
use hyper::header::HeaderValue;
use quorate_resolver::Host;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{ResolvesClientCert, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::env::{self, ClientEnv};
use super::reload::{Reloadable, Source};
use crate::error::{AccessError, BoxedError, IoError};

/// The access token and TLS settings for connecting to servers. By default there is no access
/// token, and no `https://` server is trusted.
#[derive(Clone, Default)]
pub struct Access {
    credential: Reloadable<AccessToken>,
    cluster_id: Option<HeaderValue>,
    tls: Option<Arc<TlsSettings>>,
    env: Option<Arc<dyn ClientEnv>>,
}

/// An access token, as it is sent to servers. The default value sends none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AccessToken(pub(crate) Option<HeaderValue>);

impl AccessToken {
    /// Creates an access token, which must consist of visible ASCII characters.
    pub fn new(token: &str) -> Result<Self, AccessError> {
        if token.is_empty() || !token.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(AccessError::Token);
        }
        let mut value =
            HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| AccessError::Token)?;
        // Keeps the token out of debug output.
        value.set_sensitive(true);
        Ok(Self(Some(value)))
    }

    /// Returns the secret text of the access token, for a program that has to store it.
    pub fn expose(&self) -> Option<&str> {
        self.0.as_ref()?.to_str().ok()?.strip_prefix("Bearer ")
    }
}

fn bad_roots(reason: impl Into<BoxedError>) -> AccessError {
    AccessError::Roots(IoError::other(reason))
}

fn bad_identity(reason: impl Into<BoxedError>) -> AccessError {
    AccessError::Identity(IoError::other(reason))
}

/// A client's certificate chain (leaf first) and private key, both in PEM.
#[derive(Clone, Copy)]
pub struct TlsIdentity<'a> {
    /// The certificate chain in PEM, leaf first.
    pub certificate: &'a [u8],
    /// The private key of the leaf certificate, in PEM.
    pub key: &'a [u8],
}

impl TlsIdentity<'_> {
    fn sources(self) -> [Source; 2] {
        [self.certificate, self.key].map(|bytes| Source::Bytes(bytes.to_vec()))
    }
}

impl fmt::Debug for TlsIdentity<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsIdentity").finish_non_exhaustive()
    }
}

impl Access {
    #[doc(hidden)]
    pub fn in_env(env: Option<Arc<dyn ClientEnv>>) -> Self {
        Self { env, ..Self::default() }
    }

    /// Sends an access token with each request. Over `http://` it is sent unencrypted.
    pub fn credential(mut self, token: &str) -> Result<Self, AccessError> {
        self.credential = Reloadable::Fixed(AccessToken::new(token)?);
        Ok(self)
    }

    /// Sends a cluster id with each request, so that servers of other clusters reject the request.
    /// An empty id means none.
    pub fn cluster_id(mut self, id: &str) -> Result<Self, AccessError> {
        if !id.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(AccessError::ClusterId);
        }
        let value = HeaderValue::from_str(id).map_err(|_| AccessError::ClusterId)?;
        self.cluster_id = (!id.is_empty()).then_some(value);
        Ok(self)
    }

    /// Trusts servers whose certificates chain to one of these roots (PEM). `identity` is presented
    /// to servers that require a client certificate.
    pub fn tls(self, roots: &[u8], identity: Option<TlsIdentity<'_>>) -> Result<Self, AccessError> {
        self.tls_from(Some(Source::Bytes(roots.to_vec())), identity.map(TlsIdentity::sources))
    }

    /// Trusts servers whose certificates chain to one of the roots in a file (PEM). The file is
    /// read again for each new connection.
    pub fn tls_roots_file(self, path: impl Into<PathBuf>) -> Result<Self, AccessError> {
        self.tls_from(Some(Source::File(path.into())), None)
    }

    /// Trusts any server. Use this only for local health checks, where no secret is sent and the
    /// server's certificate may be issued for another name.
    pub fn any_server(self, identity: Option<TlsIdentity<'_>>) -> Result<Self, AccessError> {
        self.tls_from(None, identity.map(TlsIdentity::sources))
    }

    /// Sends the access token that is in a file, without the white space around it.
    pub(crate) fn credential_file(mut self, path: PathBuf) -> Result<Self, AccessError> {
        let parse = |files: &[Vec<u8>]| AccessToken::new(String::from_utf8_lossy(&files[0]).trim());
        self.credential = Reloadable::load(vec![Source::File(path)], parse)?;
        Ok(self)
    }

    /// Enables TLS. Without `roots`, any server is trusted. `identity` is a certificate and a key.
    pub(crate) fn tls_from(
        mut self,
        roots: Option<Source>,
        identity: Option<[Source; 2]>,
    ) -> Result<Self, AccessError> {
        let verifier = match roots {
            Some(roots) => Reloadable::load(vec![roots], parse_roots)?,
            None => {
                let any: Verifier = Arc::new(AnyServer);
                Reloadable::Fixed(any)
            }
        };
        let identity = identity.map(|sources| Reloadable::load(sources.into(), parse_identity));
        let identity = identity.transpose()?;
        self.tls = Some(Arc::new(TlsSettings { verifier, identity, built: Mutex::default() }));
        Ok(self)
    }
}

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

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Access {{ credential: {}, tls: {} }}",
            !matches!(self.credential, Reloadable::Fixed(AccessToken(None))),
            self.tls.is_some()
        )
    }
}

/// Why a string cannot be used as the URL of a server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum UrlError {
    /// The URL is neither `http://HOST:PORT` nor `https://HOST:PORT`.
    #[error("{url:?} is not http://HOST:PORT or https://HOST:PORT")]
    Malformed { url: String },
    /// The URL uses `https`, but no CA certificate is configured.
    #[error("{url}: an https server needs a CA certificate to verify it with")]
    NoRoots { url: String },
}

/// The address of a server, and how to connect to it.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub url: String,
    pub host: Host,
    /// The addresses to use instead of all those of the host. The first one to accept is chosen.
    pub addresses: Option<Arc<[SocketAddr]>>,
    /// The value of the `Host` header.
    pub authority: HeaderValue,
    pub tls: Option<Tls>,
    pub credential: Reloadable<AccessToken>,
    /// The id of the cluster that the server has to belong to.
    pub cluster_id: Option<HeaderValue>,
    pub env: Arc<dyn ClientEnv>,
}

/// The TLS settings of a server, and the name that its certificate must have.
#[derive(Clone)]
pub(crate) struct Tls {
    pub settings: Arc<TlsSettings>,
    pub name: ServerName<'static>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({:?})", self.name)
    }
}

impl Endpoint {
    /// Parses a URL. A bare `HOST:PORT` uses TLS if CA certificates are configured.
    pub fn parse(url: &str, access: &Access) -> Result<Self, UrlError> {
        let bad = || UrlError::Malformed { url: url.to_owned() };
        let uri: Uri = url.parse().map_err(|_| bad())?;
        let authority = uri.authority().ok_or_else(bad)?;
        if uri.path().len() > 1 || uri.query().is_some() || authority.as_str().contains('@') {
            return Err(bad());
        }
        // Otherwise a non-numeric port would be treated as absent.
        if authority.port().is_none() && authority.as_str() != authority.host() {
            return Err(bad());
        }
        let scheme = match uri.scheme_str() {
            Some(scheme) => scheme,
            None if authority.port().is_none() => return Err(bad()),
            None if access.tls.is_some() => "https",
            None => "http",
        };
        let (tls, port) = match scheme {
            "http" => (None, 80),
            "https" => {
                let settings =
                    access.tls.clone().ok_or_else(|| UrlError::NoRoots { url: url.to_owned() })?;
                // An IPv6 address has brackets in a URL, but not in a certificate.
                let name = authority.host().trim_matches(['[', ']']).to_owned();
                let name = ServerName::try_from(name).map_err(|_| bad())?;
                (Some(Tls { settings, name }), 443)
            }
            _ => return Err(bad()),
        };
        Ok(Self {
            url: format!("{scheme}://{authority}"),
            host: Host::new(&format!(
                "{}:{}",
                authority.host(),
                authority.port_u16().unwrap_or(port)
            )),
            addresses: None,
            authority: HeaderValue::from_str(authority.as_str()).map_err(|_| bad())?,
            tls,
            credential: access.credential.clone(),
            cluster_id: access.cluster_id.clone(),
            env: env::or_system(access.env.clone()),
        })
    }

    /// Returns an endpoint for another URL with the same settings. Returns `None` if the URL is
    /// malformed, or if only one of the two endpoints uses TLS.
    pub fn at(&self, url: &str) -> Option<Self> {
        let tls = self.tls.as_ref().map(|tls| tls.settings.clone());
        let access = Access {
            credential: self.credential.clone(),
            cluster_id: self.cluster_id.clone(),
            tls,
            env: Some(self.env.clone()),
        };
        let other = Self::parse(url, &access).ok()?;
        (other.tls.is_some() == self.tls.is_some()).then_some(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_access_tokens_and_ca_certificates_are_rejected() {
        for token in ["", "a b", "a\n", "ä"] {
            assert_eq!(
                Access::default().credential(token).err(),
                Some(AccessError::Token),
                "{token:?}"
            );
        }
        for roots in ["", "-----BEGIN CERTIFICATE-----\n!!\n-----END CERTIFICATE-----\n"] {
            assert!(Access::default().tls(roots.as_bytes(), None).is_err(), "{roots:?}");
        }
    }

    #[test]
    fn a_credential_is_not_printed() {
        let access = Access::default().credential("hush-hush").unwrap();
        assert!(!format!("{access:?} {:?}", access.credential).contains("hush"));
    }

    #[test]
    fn only_urls_of_servers_are_parsed() {
        let known = [
            ("http://a:7401", "a:7401"),
            ("http://[::1]:1/", "[::1]:1"),
            ("http://a", "a:80"),
            ("a:7401", "a:7401"),
        ];
        for (url, host) in known {
            assert_eq!(&*Endpoint::parse(url, &Access::default()).unwrap().host.name, host);
        }
        for url in [
            "here",
            "a:7401/v1",
            "ftp://a",
            "http://u:p@a",
            "http://a/v1",
            "http://a?x=1",
            "http://a:x",
            "",
        ] {
            assert!(
                matches!(Endpoint::parse(url, &Access::default()), Err(UrlError::Malformed { .. })),
                "{url:?}"
            );
        }
        assert!(matches!(
            Endpoint::parse("https://a", &Access::default()),
            Err(UrlError::NoRoots { .. })
        ));
    }
}

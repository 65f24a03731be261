//! The settings with which a client and its servers identify each other.
//!
//! The client proves who it is with an access token, and optionally with a certificate. It
//! recognises its servers by the CA certificates that it trusts (the *roots*), and optionally by
//! the id of their cluster.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use hyper::header::HeaderValue;

use super::env::ClientEnv;
use super::reload::{Reloadable, Source};
use super::tls::{IdentitySources, TlsSettings};
use crate::error::AccessError;

/// The access token and TLS settings for connecting to servers. By default there is no access
/// token, and no `https://` server is trusted.
#[derive(Clone, Default)]
pub struct Access {
    pub(super) credential: Reloadable<AccessToken>,
    pub(super) cluster_id: Option<HeaderValue>,
    pub(super) tls: Option<Arc<TlsSettings>>,
    pub(super) env: Option<Arc<dyn ClientEnv>>,
}

impl Access {
    /// Returns the default settings, with the environment of a simulation if one is given.
    #[doc(hidden)]
    pub fn in_env(env: Option<Arc<dyn ClientEnv>>) -> Self {
        Self { env, ..Self::default() }
    }

    /// Sends an access token with each request. It is sent unencrypted to `http://`, and to a bare
    /// address of this machine.
    pub fn credential(mut self, token: &str) -> Result<Self, AccessError> {
        self.credential = Reloadable::Fixed(AccessToken::new(token)?);
        Ok(self)
    }

    /// Sends a cluster id with each request, so that servers of other clusters reject the request.
    /// An empty id means none.
    pub fn cluster_id(mut self, id: &str) -> Result<Self, AccessError> {
        if !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(AccessError::ClusterId);
        }
        let value = HeaderValue::from_str(id).map_err(|_| AccessError::ClusterId)?;
        self.cluster_id = if id.is_empty() { None } else { Some(value) };
        Ok(self)
    }

    /// Trusts servers whose certificates chain to one of these roots (PEM). `identity` is presented
    /// to servers that require a client certificate.
    pub fn tls(self, roots: &[u8], identity: Option<TlsIdentity<'_>>) -> Result<Self, AccessError> {
        self.tls_from(Some(Source::decode(roots)), identity.map(TlsIdentity::sources))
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

    /// Returns the current TLS configuration, if any, for a connection in another protocol.
    #[doc(hidden)]
    pub fn tls_config(&self) -> Option<Arc<tokio_rustls::rustls::ClientConfig>> {
        self.tls.as_ref().map(|settings| settings.current())
    }

    /// Sends the access token that is in a file.
    pub(crate) fn credential_file(mut self, path: PathBuf) -> Result<Self, AccessError> {
        let parse = |files: &[String]| AccessToken::new(&files[0]);
        self.credential = Reloadable::load(vec![Source::File(path)], parse)?;
        Ok(self)
    }

    pub(super) fn has_credential(&self) -> bool {
        !matches!(self.credential, Reloadable::Fixed(AccessToken(None)))
    }

    /// Enables TLS. Without `roots`, any server is trusted.
    pub(crate) fn tls_from(
        mut self,
        roots: Option<Source>,
        identity: Option<IdentitySources>,
    ) -> Result<Self, AccessError> {
        self.tls = Some(Arc::new(TlsSettings::load(roots, identity)?));
        Ok(self)
    }
}

/// Leaves out the secrets.
impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_credential = self.has_credential();
        let has_tls = self.tls.is_some();
        write!(f, "Access {{ credential: {has_credential}, tls: {has_tls} }}")
    }
}

/// An access token, as the value of an `Authorization` header. The default value sends none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AccessToken(pub(super) Option<HeaderValue>);

impl AccessToken {
    /// Creates an access token, which must consist of visible ASCII characters. White space around
    /// it is ignored.
    pub fn new(token: &str) -> Result<Self, AccessError> {
        let token = quorate_input::trim(token);
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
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
        let header = self.0.as_ref()?.to_str().ok()?;
        header.strip_prefix("Bearer ")
    }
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
    fn sources(self) -> IdentitySources {
        IdentitySources {
            certificate: Source::decode(self.certificate),
            key: Source::decode(self.key),
        }
    }
}

/// Leaves out the private key.
impl fmt::Debug for TlsIdentity<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsIdentity").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_access_tokens_and_ca_certificates_are_rejected() {
        for token in ["", "a b", "a\nb", "ä"] {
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
}

//! The URL of a server.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::Uri;
use hyper::header::HeaderValue;
use quorate_resolver::Host;
use tokio_rustls::rustls::pki_types::ServerName;

use super::access::{Access, AccessToken};
use super::env::{self, ClientEnv};
use super::reload::Reloadable;
use super::tls::TlsSettings;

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

//! Parses the URL of a server, and combines it with everything else that a connection needs.
//!
//! A URL is `http://HOST[:PORT]`, `https://HOST[:PORT]` or a bare `HOST:PORT`. It has no path,
//! query or user name.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::Uri;
use hyper::header::HeaderValue;
use hyper::http::uri::Authority;
use quorate_resolver::Host;
use tokio_rustls::rustls::pki_types::ServerName;

use super::access::{Access, AccessToken};
use super::env::{self, ClientEnv};
use super::reload::Reloadable;
use super::tls::TlsSettings;

/// The reason why a string cannot be used as the URL of a server.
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
pub(super) struct Endpoint {
    /// The URL for messages. It always has a scheme, and never a trailing slash.
    pub url: String,
    /// The host name and port, with the addresses that they resolve to.
    pub host: Host,
    /// The addresses to use instead of all those of the host. The first one to accept is chosen.
    pub addresses: Option<Arc<[SocketAddr]>>,
    /// The value of the `Host` header.
    pub authority: HeaderValue,
    /// The TLS settings, or `None` for `http://`.
    pub tls: Option<Tls>,
    pub credential: Reloadable<AccessToken>,
    /// The id of the cluster that the server has to belong to.
    pub cluster_id: Option<HeaderValue>,
    pub env: Arc<dyn ClientEnv>,
}

/// The TLS settings of a server, and the name that its certificate must have.
#[derive(Clone)]
pub(super) struct Tls {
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
        // A password before an `@` must not appear in the error.
        let malformed = || match url.rsplit_once('@') {
            Some((_, host)) => UrlError::Malformed { url: format!("…@{host}") },
            None => UrlError::Malformed { url: url.to_owned() },
        };
        let uri: Uri = url.parse().map_err(|_| malformed())?;
        let authority = server_authority(&uri).ok_or_else(malformed)?;

        let scheme = match uri.scheme_str() {
            Some(scheme) => scheme,
            None if authority.port().is_none() => return Err(malformed()),
            None if access.tls.is_some() => "https",
            None => "http",
        };

        let tls = match scheme {
            "http" => None,
            "https" => {
                let Some(settings) = access.tls.clone() else {
                    return Err(UrlError::NoRoots { url: url.to_owned() });
                };

                // An IPv6 address has brackets in a URL, but not in a certificate.
                let name = authority.host().trim_matches(['[', ']']).to_owned();
                let name = ServerName::try_from(name).map_err(|_| malformed())?;
                Some(Tls { settings, name })
            }
            _ => return Err(malformed()),
        };

        let default_port = if tls.is_some() { 443 } else { 80 };
        let port = authority.port_u16().unwrap_or(default_port);
        Ok(Self {
            url: format!("{scheme}://{authority}"),
            host: Host::new(&format!("{}:{port}", authority.host())),
            addresses: None,
            authority: HeaderValue::from_str(authority.as_str()).map_err(|_| malformed())?,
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
        if other.tls.is_some() == self.tls.is_some() { Some(other) } else { None }
    }
}

/// Returns the `HOST[:PORT]` of a URL, unless the URL has anything but that and a scheme.
fn server_authority(uri: &Uri) -> Option<&Authority> {
    let authority = uri.authority()?;

    let has_path = uri.path().len() > "/".len();
    let has_user = authority.as_str().contains('@');
    // The parser treats a port that is not a number as absent.
    let has_invalid_port = authority.port().is_none() && authority.as_str() != authority.host();
    if has_path || uri.query().is_some() || has_user || has_invalid_port {
        return None;
    }
    Some(authority)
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

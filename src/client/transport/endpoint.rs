//! Parses the URL of a server, and combines it with everything else that a connection needs.
//!
//! A URL is `http://HOST[:PORT]`, `https://HOST[:PORT]` or a bare `HOST:PORT`. It has no path,
//! query or user name.
//!
//! A secret is sent in clear text only on request. The scheme is chosen here, once, from the
//! client's own settings. An access token that an agent passes on never changes it, and is rejected
//! if it would need another scheme.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::Uri;
use hyper::header::HeaderValue;
use hyper::http::uri::Authority;
use quorate_api::Code;
use quorate_input::{HIDDEN, may_be_secret};
use quorate_resolver::Host;
use tokio_rustls::rustls::pki_types::ServerName;

use super::access::{Access, AccessToken};
use super::env::{self, ClientEnv};
use super::reload::Reloadable;
use super::tls::TlsSettings;
use crate::error::Cause;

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
    /// The client has an access token, so the bare address of another machine means `https`, but
    /// no CA certificate is configured.
    #[error(
        "{address} means https, because there is an access token: give a CA certificate, or write \
         http://{address} to send the access token unencrypted"
    )]
    TokenNeedsTls { address: String },
    /// The URL uses `http`, although TLS is configured.
    #[error("{url} would ignore the TLS settings: write https://, or remove those settings")]
    TlsIgnored { url: String },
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
    /// True if requests go to another machine in clear text, although the URL does not say so.
    pub is_plain_by_default: bool,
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
    /// Parses a URL. A bare `HOST:PORT` means `https` if TLS is configured, or if an access token
    /// would leave this machine.
    pub fn parse(url: &str, access: &Access) -> Result<Self, UrlError> {
        let malformed = || UrlError::Malformed { url: without_secrets(url) };
        let uri: Uri = url.parse().map_err(|_| malformed())?;
        let authority = server_authority(&uri).ok_or_else(malformed)?;
        // An IPv6 address has brackets in a URL, but not in a certificate.
        let name = authority.host().trim_matches(['[', ']']);

        let scheme = match uri.scheme_str() {
            Some(scheme) => scheme,
            None if authority.port().is_none() => return Err(malformed()),
            None if access.tls.is_some() => "https",
            None if access.has_credential() && !is_loopback(name) => {
                return Err(UrlError::TokenNeedsTls { address: authority.to_string() });
            }
            None => "http",
        };

        let tls = match scheme {
            "http" if access.tls.is_some() => {
                return Err(UrlError::TlsIgnored { url: format!("http://{authority}") });
            }
            "http" => None,
            "https" => {
                let Some(settings) = access.tls.clone() else {
                    return Err(UrlError::NoRoots { url: format!("https://{authority}") });
                };
                let name = ServerName::try_from(name.to_owned()).map_err(|_| malformed())?;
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
            is_plain_by_default: tls.is_none() && uri.scheme().is_none() && !is_loopback(name),
            tls,
            credential: access.credential.clone(),
            cluster_id: access.cluster_id.clone(),
            env: env::or_system(access.env.clone()),
        })
    }

    /// Fails if an access token would leave this machine in clear text, without the user's consent.
    pub fn check_may_send_token(&self) -> Result<(), Cause> {
        if !self.is_plain_by_default {
            return Ok(());
        }
        let detail = format!(
            "the access token was not sent, because it would be unencrypted: give a CA certificate \
             for https, or write the endpoint as {}",
            self.url
        );
        Err(Cause::Rejected { code: Code::Forbidden, detail })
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
        let mut other = Self::parse(url, &access).ok()?;
        other.is_plain_by_default |= self.is_plain_by_default;
        if other.tls.is_some() == self.tls.is_some() { Some(other) } else { None }
    }
}

/// Returns whether a host is this machine. DNS is not asked, because its answer may change.
fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns an unchecked URL in a form that may be printed.
pub(crate) fn without_secrets(url: &str) -> String {
    if may_be_secret(url) || url.contains('@') {
        return HIDDEN.to_owned();
    }
    match url.split_once('?') {
        Some((address, _)) => format!("{address}?…"),
        None => url.to_owned(),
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
    fn an_access_token_leaves_the_machine_in_clear_text_only_on_request() {
        let plain = Access::default();
        let token = plain.clone().credential("token").unwrap();
        let tls = plain.clone().any_server(None).unwrap();
        for (url, access, expected) in [
            ("db1:1", &plain, "http://db1:1"),
            ("db1:1", &token, "db1:1 means https"),
            ("10.0.0.1:1", &token, "10.0.0.1:1 means https"),
            ("localhost.example:1", &token, "localhost.example:1 means https"),
            ("http://db1:1", &token, "http://db1:1"),
            ("LocalHost:1", &token, "http://LocalHost:1"),
            ("127.0.0.2:1", &token, "http://127.0.0.2:1"),
            ("[::1]:1", &token, "http://[::1]:1"),
            ("db1:1", &tls, "https://db1:1"),
            ("localhost:1", &tls, "https://localhost:1"),
            ("http://localhost:1", &tls, "http://localhost:1 would ignore the TLS settings"),
        ] {
            let result = Endpoint::parse(url, access).map_or_else(|e| e.to_string(), |it| it.url);
            assert!(result.starts_with(expected), "{url}, {access:?}: {result}");
        }
    }

    #[test]
    fn an_access_token_that_is_passed_on_needs_the_same_request() {
        for (url, is_sent) in [("db1:1", false), ("http://db1:1", true), ("127.0.0.1:1", true)] {
            let endpoint = Endpoint::parse(url, &Access::default()).unwrap();
            let leader = endpoint.at("http://db2:1").unwrap();
            assert_eq!(
                [endpoint, leader].map(|it| it.check_may_send_token().is_ok()),
                [is_sent; 2]
            );
        }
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

//! HTTP and TCP probes. Each one opens a new connection, because a server that accepts no more
//! connections is not healthy.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use http_body_util::Full;
use hyper::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderValue, LOCATION,
    USER_AGENT,
};
use hyper::{Request, StatusCode};
use quorate_api::host::split_address;
use quorate_api::path::unquote;
use quorate_client::{Access, Cause, ServerClient};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::Instant;
use url::{Position, Url};

use super::hosts::with_addresses;
use super::status::HealthStatus;

const REDIRECTS_MAX: usize = 10;

/// Returns settings that trust the CA certificates of this machine, and follow changes of their
/// file. `SSL_CERT_FILE` chooses another file.
fn system_roots() -> Result<Access, String> {
    static LOADED: OnceLock<Access> = OnceLock::new();
    if let Some(access) = LOADED.get() {
        return Ok(access.clone());
    }
    let advice = "start the agent with SSL_CERT_FILE, or set TLSSkipVerify";
    let file = openssl_probe::probe()
        .cert_file
        .ok_or(format!("this machine has no CA certificates: {advice}"))?;
    let access = Access::default()
        .tls_roots_file(&file)
        .map_err(|error| format!("{}: {error}; {advice}", file.display()))?;
    Ok(LOADED.get_or_init(|| access).clone())
}

/// A way to ask a server whether it is healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthProbe {
    /// Passes with a status from 200 to 299. Status 429 is a warning.
    Http(HttpProbe),
    /// Passes if this `HOST:PORT` accepts a connection.
    Tcp(String),
}

/// The request of an HTTP probe. A user and a password in the URL become basic authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpProbe {
    pub url: String,
    pub method: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub verifies_certificate: bool,
    pub redirects: Redirects,
}

/// The meaning of a status from 300 to 399.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Redirects {
    Follow,
    Pass,
    Fail,
}

/// The result of one probe.
#[derive(Clone, Debug)]
pub struct ProbeResult {
    pub status: HealthStatus,
    /// A human-readable line. It never includes the response body, because anyone who can register
    /// a check could then read every page that the agent can reach.
    pub output: String,
}

/// The reason why a probe could never be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidProbe {
    /// The address of a TCP probe is invalid.
    #[error("{0:?} is not HOST:PORT")]
    Address(String),
    /// The target of an HTTP probe is not an HTTP or HTTPS URL.
    #[error("expected http://HOST:PORT/PATH or https://HOST:PORT/PATH")]
    NotHttp,
    /// The host, the user or the password in the URL is invalid.
    #[error("{0}")]
    Url(String),
    /// The method, the path or a header is invalid.
    #[error("{0}")]
    Request(String),
    /// This machine cannot set up TLS, for example because it has no CA certificates.
    #[error("{0}")]
    Tls(String),
}

impl HealthProbe {
    /// Returns an error that says what to correct if the probe could never be sent.
    pub fn validate(&self) -> Result<(), InvalidProbe> {
        match self {
            Self::Http(probe) => probe.prepare(&probe.parse_url()?).map(drop),
            Self::Tcp(address) => parse_address(address).map(drop),
        }
    }

    /// Probes once. The timeout covers name resolution and all redirects.
    pub async fn run(&self, timeout: Duration) -> ProbeResult {
        let attempt = async {
            match self {
                Self::Http(probe) => {
                    let code = probe.fetch(timeout).await?;
                    Ok((probe.status_of(code), format!("responded with {}", code.as_u16())))
                }
                Self::Tcp(address) => {
                    let (host, port) = parse_address(address).map_err(|error| error.to_string())?;
                    let connect = |addresses: Vec<SocketAddr>| async move {
                        TcpStream::connect(&*addresses).await.map_err(|error| error.to_string())
                    };
                    with_addresses(&host, port, connect).await?;
                    Ok((HealthStatus::Passing, "accepted a connection".to_owned()))
                }
            }
        };
        let result =
            tokio::time::timeout(timeout, attempt).await.unwrap_or(Err("timed out".to_owned()));
        let (status, outcome) =
            result.unwrap_or_else(|error| (HealthStatus::Critical, format!("failed: {error}")));
        ProbeResult { status, output: format!("{} {outcome}", self.target()) }
    }

    /// Returns the target as a URL without a password, or a query that may contain one.
    fn target(&self) -> String {
        match self {
            Self::Http(probe) => {
                let shown = |url: Url| {
                    format!(
                        "{}://{}",
                        url.scheme(),
                        &url[Position::BeforeHost..Position::AfterPath]
                    )
                };
                probe.parse_url().map(shown).unwrap_or_default()
            }
            Self::Tcp(address) => format!("tcp://{address}"),
        }
    }
}

impl HttpProbe {
    fn parse_url(&self) -> Result<Url, InvalidProbe> {
        // Go, and therefore Consul, takes an empty host for this machine.
        let text = match self.url.split_once("://") {
            Some((scheme, rest)) if rest.starts_with(':') && !rest.contains('@') => {
                format!("{scheme}://localhost{rest}")
            }
            Some((scheme, rest)) => {
                let authority_len = rest.find(['/', '\\', '?', '#']).unwrap_or(rest.len());
                let (authority, path) = rest.split_at(authority_len);
                let (login, address) =
                    authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
                format!("{scheme}://{login}{}{path}", without_ipv4_brackets(address))
            }
            None => self.url.clone(),
        };

        let url = Url::parse(&text).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
        url.ok_or(InvalidProbe::NotHttp)
    }

    fn status_of(&self, code: StatusCode) -> HealthStatus {
        match code.as_u16() {
            200..300 => HealthStatus::Passing,
            300..400 if self.redirects == Redirects::Pass => HealthStatus::Passing,
            429 => HealthStatus::Warning,
            _ => HealthStatus::Critical,
        }
    }

    /// Returns the status of the last response.
    async fn fetch(&self, timeout: Duration) -> Result<StatusCode, String> {
        let deadline = Instant::now() + timeout;
        let mut probe = self.clone();
        let mut url = self.parse_url().map_err(|error| error.to_string())?;
        for _ in 0..=REDIRECTS_MAX {
            let (caller, request) = probe.prepare(&url).map_err(|error| error.to_string())?;
            let send = |addresses: Vec<SocketAddr>| async move {
                let caller = caller.at_addresses(&addresses);
                let left = deadline.saturating_duration_since(Instant::now());
                caller.head_of(request, left).await.map_err(with_advice)
            };
            let host = url.host_str().unwrap_or_default();
            let port = url.port_or_known_default().unwrap_or_default();
            let head = with_addresses(host, port, send).await?;
            let follows = head.status.is_redirection() && self.redirects == Redirects::Follow;
            let location = head
                .headers
                .get(LOCATION)
                .and_then(|location| url.join(str::from_utf8(location.as_bytes()).ok()?).ok());
            let next = match location {
                Some(next) if follows => next,
                _ => return Ok(head.status),
            };

            if next.host() != url.host() {
                let is_for_first_host =
                    |name: &str| [AUTHORIZATION, COOKIE, HOST].iter().any(|it| it == name);
                probe.headers.retain(|(name, _)| !is_for_first_host(name));
            }
            if ![StatusCode::TEMPORARY_REDIRECT, StatusCode::PERMANENT_REDIRECT]
                .contains(&head.status)
            {
                probe.method = "GET".to_owned();
                probe.body.clear();
            }
            url = next;
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    fn prepare(&self, url: &Url) -> Result<(ServerClient, Request<Full<Bytes>>), InvalidProbe> {
        let access = match url.scheme() {
            "https" if self.verifies_certificate => system_roots().map_err(InvalidProbe::Tls)?,
            "https" => Access::default()
                .any_server(None)
                .map_err(|error| InvalidProbe::Tls(error.to_string()))?,
            _ => Access::default(),
        };
        let caller = ServerClient::with_access(&url.origin().ascii_serialization(), &access)
            .map_err(|error| InvalidProbe::Url(error.to_string()))?;

        let path = &url[Position::BeforePath..Position::AfterQuery];
        let mut builder = Request::builder().method(self.method.as_str()).uri(path);
        for (name, value) in &self.headers {
            builder = builder.header(name, value);
        }
        let mut request = builder
            .body(Full::from(self.body.clone()))
            .map_err(|error| InvalidProbe::Request(error.to_string()))?;

        let headers = request.headers_mut();
        for (name, value) in
            [(USER_AGENT, "Quorate Health Check"), (ACCEPT, "*/*"), (CONNECTION, "close")]
        {
            headers.entry(name).or_insert(HeaderValue::from_static(value));
        }
        if ["POST", "PUT", "PATCH"].contains(&self.method.as_str()) {
            // hyper leaves the length of an empty body out, but servers expect it here.
            headers.insert(CONTENT_LENGTH, self.body.len().into());
        }
        if !url.username().is_empty() || url.password().is_some() {
            let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let login = unquote(&login).map_err(|error| InvalidProbe::Url(error.to_string()))?;
            let value = HeaderValue::try_from(format!("Basic {}", BASE64.encode(login.as_bytes())));
            headers
                .entry(AUTHORIZATION)
                .or_insert(value.map_err(|error| InvalidProbe::Url(error.to_string()))?);
        }
        Ok((caller, request))
    }
}

/// Returns the host and the port of a TCP probe.
fn parse_address(address: &str) -> Result<(String, u16), InvalidProbe> {
    match split_address(&without_ipv4_brackets(address)) {
        Some((host, port)) => Ok((host.to_owned(), port)),
        None => Err(InvalidProbe::Address(address.to_owned())),
    }
}

/// Turns `[IPv4]` and `[IPv4]:PORT` into their usual forms, and returns any other text unchanged.
/// Consul accepts these brackets, and Fabio puts them around every IP address.
fn without_ipv4_brackets(address: &str) -> String {
    // Only a port may follow, because `[10.0.0.1]5` must not become another host.
    if let Some((host, port)) = address.strip_prefix('[').and_then(|rest| rest.split_once(']'))
        && host.parse::<Ipv4Addr>().is_ok()
        && (port.is_empty() || port.starts_with(':'))
    {
        return format!("{host}{port}");
    }
    address.to_owned()
}

/// Adds advice to the errors of TLS, which arrive here as the text that rustls has given them.
fn with_advice(cause: Cause) -> String {
    let text = cause.to_string();
    let advice = if text.contains("UnknownIssuer") {
        "name the file of its CA in SSL_CERT_FILE, or set TLSSkipVerify in the check"
    } else if text.contains("invalid peer certificate") {
        "set TLSSkipVerify in the check, or give the server a current X.509 v3 certificate that a \
         CA has issued for this host name"
    } else if text.contains("fatal alert") || text.contains("peer is incompatible") {
        "a check needs TLS 1.3, or 1.2 with ECDHE and an AEAD cipher. It supports neither the \
         curve P-521 nor client certificates. Change the server's settings, or use a TCP check"
    } else {
        return text;
    };
    format!("{text}; {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brackets_around_an_ipv4_address_never_lead_to_another_host() {
        for (url, expected) in [
            ("http://[10.0.0.1]:9998/health", Some("http://10.0.0.1:9998/health")),
            ("https://[10.0.0.1]?a=@[10.0.0.2]", Some("https://10.0.0.1/?a=@[10.0.0.2]")),
            ("http://user:secret@[10.0.0.1]:81", Some("http://user:secret@10.0.0.1:81/")),
            ("http://host/@[10.0.0.1]", Some("http://host/@[10.0.0.1]")),
            ("http://[::1]:81", Some("http://[::1]:81/")),
            ("http://[10.0.0.1]5:81", None),
            ("http://[10.0.0.1].example.com", None),
            ("http://[example.com]:81", None),
            ("http://[0x0a.1]:81", None),
            ("ftp://[10.0.0.1]:81", None),
        ] {
            let probe = HttpProbe {
                url: url.to_owned(),
                method: "GET".to_owned(),
                headers: Vec::new(),
                body: String::new(),
                verifies_certificate: false,
                redirects: Redirects::Follow,
            };
            assert_eq!(probe.parse_url().ok().as_ref().map(Url::as_str), expected, "{url}");
        }

        assert_eq!(parse_address("[10.0.0.1]:81"), Ok(("10.0.0.1".to_owned(), 81)));
        for address in ["[10.0.0.1]", "[10.0.0.1]5:81", "[example.com]:81"] {
            assert!(parse_address(address).is_err(), "{address}");
        }
    }
}

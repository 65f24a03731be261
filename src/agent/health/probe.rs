//! HTTP, gRPC and TCP probes. A *probe* asks a service once whether it is healthy.
//!
//! Each probe opens a new connection, because a service that accepts no more connections is not
//! healthy. The definitions of checks are often written for Consul, so a probe accepts Consul's
//! forms of addresses, and interprets status codes as Consul does.

use std::fmt::Display;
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
use hyper::http::response::Parts;
use hyper::{Request, StatusCode};
use quorate_api::host::split_address;
use quorate_api::path::unquote;
use quorate_client::{Access, ServerClient};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::Instant;
use url::{Position, Url};

use super::grpc;
use super::hosts::with_addresses;
use super::status::HealthStatus;
use super::tls_advice::with_advice;

const REDIRECTS_MAX: usize = 10;

/// A way to ask a server whether it is healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthProbe {
    /// Passes with a status from 200 to 299. Status 429 is a warning.
    Http(HttpProbe),
    /// Passes if this `HOST:PORT` accepts a connection.
    Tcp(String),
    /// Passes if gRPC's standard health service responds with `SERVING`.
    Grpc(GrpcProbe),
}

/// The request of a gRPC probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrpcProbe {
    /// `HOST:PORT` for the whole server, or `HOST:PORT/SERVICE`.
    pub target: String,
    pub uses_tls: bool,
    pub verifies_certificate: bool,
    /// The name that the certificate must have, if it is not the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
}

/// The request of an HTTP probe. A user and a password in the URL become basic authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpProbe {
    pub url: String,
    pub method: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub verifies_certificate: bool,
    /// The name that the certificate must have, if it is not the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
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

/// The outcome of a probe that has reached its target.
struct Reached {
    status: HealthStatus,
    /// The end of a sentence about the target, such as "responded with 200".
    description: String,
}

/// The reason why a probe could never be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidProbe {
    /// The address of a TCP or gRPC probe is invalid.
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
            Self::Http(probe) => {
                probe.prepare(&probe.parse_url()?)?;
            }
            Self::Tcp(address) => {
                parse_address(address)?;
            }
            Self::Grpc(probe) => {
                probe.prepare()?;
            }
        }
        Ok(())
    }

    /// Probes once. The timeout covers name resolution and all redirects.
    pub async fn run(&self, timeout: Duration) -> ProbeResult {
        let (status, description) = match tokio::time::timeout(timeout, self.attempt(timeout)).await
        {
            Ok(Ok(reached)) => (reached.status, reached.description),
            Ok(Err(error)) => (HealthStatus::Critical, format!("failed: {error}")),
            Err(_) => (HealthStatus::Critical, "failed: timed out".to_owned()),
        };
        ProbeResult { status, output: format!("{} {description}", self.target()) }
    }

    async fn attempt(&self, timeout: Duration) -> Result<Reached, String> {
        match self {
            Self::Http(probe) => {
                let code = probe.fetch(timeout).await?;
                let description = format!("responded with {}", code.as_u16());
                Ok(Reached { status: probe.status_of(code), description })
            }
            Self::Tcp(address) => {
                let (host, port) = parse_address(address).map_err(|error| error.to_string())?;
                let connect = |addresses: Vec<SocketAddr>| async move {
                    TcpStream::connect(&*addresses).await.map_err(|error| error.to_string())
                };
                with_addresses(&host, port, connect).await?;

                let description = "accepted a connection".to_owned();
                Ok(Reached { status: HealthStatus::Passing, description })
            }
            Self::Grpc(probe) => {
                let target = probe.prepare().map_err(|error| error.to_string())?;
                let (is_serving, name) = grpc::check(&target).await?;
                let status =
                    if is_serving { HealthStatus::Passing } else { HealthStatus::Critical };
                Ok(Reached { status, description: format!("responded with {name}") })
            }
        }
    }

    /// Returns the target as a URL for the output. It omits the login and the query, which may
    /// contain a password.
    fn target(&self) -> String {
        match self {
            Self::Http(probe) => {
                let Ok(url) = probe.parse_url() else { return String::new() };
                let host_and_path = &url[Position::BeforeHost..Position::AfterPath];
                format!("{}://{host_and_path}", url.scheme())
            }
            Self::Tcp(address) => format!("tcp://{address}"),
            Self::Grpc(probe) => format!("grpc://{}", probe.target),
        }
    }
}

impl GrpcProbe {
    fn prepare(&self) -> Result<grpc::Target<'_>, InvalidProbe> {
        let (address, service) = self.target.split_once('/').unwrap_or((&self.target, ""));
        let (host, port) = parse_address(address)?;
        let access = self.uses_tls.then(|| tls_access(self.verifies_certificate)).transpose()?;
        let tls = access.and_then(|it| it.tls_config());
        Ok(grpc::Target { host, port, service, tls, server_name: self.server_name.as_deref() })
    }
}

impl HttpProbe {
    fn parse_url(&self) -> Result<Url, InvalidProbe> {
        match Url::parse(&normalise_url(&self.url)) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(url),
            Ok(_) | Err(_) => Err(InvalidProbe::NotHttp),
        }
    }

    fn status_of(&self, code: StatusCode) -> HealthStatus {
        match code.as_u16() {
            200..300 => HealthStatus::Passing,
            300..400 if self.redirects == Redirects::Pass => HealthStatus::Passing,
            429 => HealthStatus::Warning,
            _ => HealthStatus::Critical,
        }
    }

    /// Sends the request and follows redirects. Returns the status of the last response.
    async fn fetch(&self, timeout: Duration) -> Result<StatusCode, String> {
        let deadline = Instant::now() + timeout;
        let mut probe = self.clone();
        let mut url = self.parse_url().map_err(|error| error.to_string())?;

        for _ in 0..=REDIRECTS_MAX {
            let head = probe.send(&url, deadline).await?;
            let Some(next) = self.redirect_target(&url, &head) else { return Ok(head.status) };

            // Credentials are meant for the first host, and must not leak to another one.
            if next.host() != url.host() {
                probe.headers.retain(|(name, _)| !is_bound_to_host(name));
            }

            // As in browsers, only 307 and 308 repeat the method and the body.
            if !matches!(
                head.status,
                StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
            ) {
                probe.method = "GET".to_owned();
                probe.body.clear();
            }
            url = next;
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    /// Sends one request, and returns the head of its response.
    async fn send(&self, url: &Url, deadline: Instant) -> Result<Parts, String> {
        let (client, request) = self.prepare(url).map_err(|error| error.to_string())?;
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();

        let send = |addresses: Vec<SocketAddr>| async move {
            let client = client.at_addresses(&addresses);
            let time_left = deadline.saturating_duration_since(Instant::now());
            client.head_of(request, time_left).await.map_err(|cause| with_advice(&cause))
        };
        with_addresses(host, port, send).await
    }

    /// Returns the next URL, if a response is a valid redirect that the probe follows.
    fn redirect_target(&self, url: &Url, head: &Parts) -> Option<Url> {
        if !head.status.is_redirection() || self.redirects != Redirects::Follow {
            return None;
        }
        let location = str::from_utf8(head.headers.get(LOCATION)?.as_bytes()).ok()?;
        url.join(location).ok()
    }

    /// Builds the client and the request for a URL, without sending anything.
    fn prepare(&self, url: &Url) -> Result<(ServerClient, Request<Full<Bytes>>), InvalidProbe> {
        let access = match url.scheme() {
            "https" => tls_access(self.verifies_certificate)?,
            _ => Access::default(),
        };
        let invalid = |error: &dyn Display| InvalidProbe::Url(error.to_string());

        // The client's host is only the name in the certificate, because it is given its addresses.
        let mut request = self.build_request(url)?;
        let mut origin = url.clone();
        if let Some(name) = self.server_name.as_deref().filter(|_| url.scheme() == "https") {
            origin.set_host(Some(name)).map_err(|error| invalid(&error))?;
            let host = HeaderValue::from_str(&url[Position::BeforeHost..Position::AfterPort]);
            request.headers_mut().entry(HOST).or_insert(host.map_err(|error| invalid(&error))?);
        }
        let client = ServerClient::with_access(&origin.origin().ascii_serialization(), &access);
        Ok((client.map_err(|error| invalid(&error))?, request))
    }

    fn build_request(&self, url: &Url) -> Result<Request<Full<Bytes>>, InvalidProbe> {
        let path = &url[Position::BeforePath..Position::AfterQuery];
        let mut builder = Request::builder().method(self.method.as_str()).uri(path);
        for (name, value) in &self.headers {
            builder = builder.header(name, value);
        }
        let mut request = builder
            .body(Full::from(self.body.clone()))
            .map_err(|error| InvalidProbe::Request(error.to_string()))?;

        // The check's own headers take precedence over these defaults.
        let headers = request.headers_mut();
        headers.entry(USER_AGENT).or_insert(HeaderValue::from_static("Quorate Health Check"));
        headers.entry(ACCEPT).or_insert(HeaderValue::from_static("*/*"));
        headers.entry(CONNECTION).or_insert(HeaderValue::from_static("close"));

        // hyper leaves the length of an empty body out, but servers expect it for these methods.
        if matches!(self.method.as_str(), "POST" | "PUT" | "PATCH") {
            headers.insert(CONTENT_LENGTH, self.body.len().into());
        }

        if !url.username().is_empty() || url.password().is_some() {
            headers.entry(AUTHORIZATION).or_insert(basic_authorization(url)?);
        }
        Ok(request)
    }
}

fn is_bound_to_host(header: &str) -> bool {
    AUTHORIZATION == header || COOKIE == header || HOST == header
}

/// Encodes the user and the password of a URL for basic authentication.
fn basic_authorization(url: &Url) -> Result<HeaderValue, InvalidProbe> {
    let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let login = unquote(&login).map_err(|error| InvalidProbe::Url(error.to_string()))?;
    let value = format!("Basic {}", BASE64.encode(login.as_bytes()));
    HeaderValue::try_from(value).map_err(|error| InvalidProbe::Url(error.to_string()))
}

fn tls_access(verifies_certificate: bool) -> Result<Access, InvalidProbe> {
    if verifies_certificate {
        return system_roots().map_err(InvalidProbe::Tls);
    }
    Access::default().any_server(None).map_err(|error| InvalidProbe::Tls(error.to_string()))
}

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

/// Returns the host and the port of a TCP or gRPC probe.
fn parse_address(address: &str) -> Result<(String, u16), InvalidProbe> {
    match split_address(&without_ipv4_brackets(address)) {
        Some((host, port)) => Ok((host.to_owned(), port)),
        None => Err(InvalidProbe::Address(address.to_owned())),
    }
}

/// Rewrites the URLs that Consul accepts but the `url` crate does not: `http://:80/` and
/// `http://[10.0.0.1]:80/`.
fn normalise_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };

    // Go, and therefore Consul, takes an empty host for this machine.
    if rest.starts_with(':') && !rest.contains('@') {
        return format!("{scheme}://localhost{rest}");
    }

    // Brackets in the login or in the path have to stay.
    let authority_len = rest.find(['/', '\\', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(authority_len);
    let login_len = authority.rfind('@').map_or(0, |at| at + 1);
    let (login, address) = authority.split_at(login_len);
    format!("{scheme}://{login}{}{path}", without_ipv4_brackets(address))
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
                server_name: None,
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

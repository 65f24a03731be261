//! The address of a machine, as it appears in members, owners and flags.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use quorate_api::host::split_address;
use serde::{Deserialize, Serialize};

/// A machine, by its IP address or its host name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Host {
    Ip(IpAddr),
    Name(String),
}

impl Host {
    /// Parses `HOST:PORT`, in which an IPv6 address has brackets.
    pub(crate) fn with_port(text: &str) -> Option<(Self, u16)> {
        let (host, port) = split_address(text)?;
        let host = match host.strip_prefix('[') {
            Some(ip) => Self::Ip(ip.trim_end_matches(']').parse().ok()?),
            None => match host.parse() {
                Ok(ip) => Self::Ip(ip),
                Err(_) => Self::Name(host.to_owned()),
            },
        };
        Some((host, port))
    }
}

/// The owner of a name, if that owner is an address.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OwnerAddress {
    pub host: Host,
    pub port: Option<u16>,
}

impl OwnerAddress {
    /// Parses `HOST:PORT` or a bare IP address. A bare word is not treated as a host name, because
    /// most owners are plain words.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Ok(ip) = text.parse() {
            return Some(Self { host: Host::Ip(ip), port: None });
        }
        let (host, port) = Host::with_port(text)?;
        Some(Self { host, port: Some(port) })
    }
}

/// Writes the text that [`OwnerAddress::parse`] reads.
impl fmt::Display for OwnerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.port) {
            (Host::Ip(IpAddr::V6(ip)), Some(port)) => write!(f, "[{ip}]:{port}"),
            (host, Some(port)) => write!(f, "{host}:{port}"),
            (host, None) => host.fmt(f),
        }
    }
}

/// The reason why a string is not a [`Host`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHost {
    /// The address is `0.0.0.0` or `::`.
    #[error("expected an address that other machines can connect to")]
    Unspecified,
    #[error("expected an IP address or a host name, without a scheme or a port")]
    Malformed,
}

impl FromStr for Host {
    type Err = InvalidHost;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let host = if let Ok(ip) = text.parse() {
            Self::Ip(ip)
        } else {
            // Appending any port lets us apply the same rules as to the host of a member.
            let (host, _) = Self::with_port(&format!("{text}:1")).ok_or(InvalidHost::Malformed)?;
            host
        };

        if matches!(host, Self::Ip(ip) if ip.is_unspecified()) {
            return Err(InvalidHost::Unspecified);
        }
        Ok(host)
    }
}

impl TryFrom<String> for Host {
    type Error = InvalidHost;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

//! The address of a machine.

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
    /// Parses `HOST:PORT`.
    pub(crate) fn with_port(text: &str) -> Option<(Self, u16)> {
        let (host, port) = split_address(text)?;
        let host = match host.strip_prefix('[') {
            Some(ip) => Self::Ip(ip.trim_end_matches(']').parse().ok()?),
            None => host.parse().map_or_else(|_| Self::Name(host.to_owned()), Self::Ip),
        };
        Some((host, port))
    }

    /// Parses an owner that is `HOST:PORT` or a bare IP address. A bare word is not treated as a
    /// host name, because most owners are plain words.
    pub(crate) fn of_owner(text: &str) -> Option<(Self, Option<u16>)> {
        match text.parse() {
            Ok(ip) => Some((Self::Ip(ip), None)),
            Err(_) => Self::with_port(text).map(|(host, port)| (host, Some(port))),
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
        let host = text
            .parse()
            .map(Self::Ip)
            .ok()
            .or_else(|| Some(Self::with_port(&format!("{text}:1"))?.0));
        match host {
            Some(Self::Ip(ip)) if ip.is_unspecified() => Err(InvalidHost::Unspecified),
            Some(host) => Ok(host),
            None => Err(InvalidHost::Malformed),
        }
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

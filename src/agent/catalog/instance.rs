//! Members as instances of a service.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use quorate_api::host::split_address;
use quorate_api::{Member, Meta};
use serde_json::Value;

/// A member that is a `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    pub member: Member,
    pub host: Host,
    pub port: u16,
    /// The strings in the meta's list `tags`.
    pub tags: Vec<String>,
    /// The values of the meta that are strings.
    pub meta: BTreeMap<String, String>,
}

/// A machine, by its address or its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Host {
    Ip(IpAddr),
    Name(String),
}

impl Instance {
    pub fn parse(member: &Member, meta: &Meta) -> Option<Self> {
        let (host, port) = Host::with_port(member.as_str())?;
        let fields = serde_json::from_str::<BTreeMap<String, Value>>(meta.as_str()).unwrap_or_default();
        let tags = fields.get("tags").and_then(Value::as_array).into_iter().flatten();
        let tags = tags.filter_map(Value::as_str).map(str::to_owned).collect();
        let meta = fields.into_iter().filter_map(|(key, value)| Some((key, value.as_str()?.to_owned()))).collect();
        Some(Self { member: member.clone(), host, port, tags, meta })
    }

    /// Returns whether the instance has all these tags. Case does not count, as in Consul.
    pub fn has_tags(&self, wanted: &[&str]) -> bool {
        wanted.iter().all(|wanted| self.tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted)))
    }
}

impl Host {
    /// Parses `HOST:PORT`.
    pub fn with_port(text: &str) -> Option<(Self, u16)> {
        let (host, port) = split_address(text)?;
        let host = match host.strip_prefix('[') {
            Some(ip) => Self::Ip(ip.trim_end_matches(']').parse().ok()?),
            None => host.parse().map_or_else(|_| Self::Name(host.to_owned()), Self::Ip),
        };
        Some((host, port))
    }

    /// Parses an owner that is `HOST:PORT`, or an IP address alone. A word alone is no address:
    /// most owners are words.
    pub fn of_owner(text: &str) -> Option<(Self, Option<u16>)> {
        match text.parse() {
            Ok(ip) => Some((Self::Ip(ip), None)),
            Err(_) => Self::with_port(text).map(|(host, port)| (host, Some(port))),
        }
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

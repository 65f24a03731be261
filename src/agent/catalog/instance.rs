//! Members as instances of a service.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use quorate_api::host::split_address;
use quorate_api::{Member, Meta};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::details::{InstanceDetails, Weights};
use crate::health::HealthStatus;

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
    /// Present if the instance was registered with an agent.
    pub details: Option<Box<InstanceDetails>>,
}

/// A machine, by its IP address or its host name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Host {
    Ip(IpAddr),
    Name(String),
}

impl Instance {
    pub fn parse(member: &Member, meta: &Meta) -> Option<Self> {
        let (host, port) = Host::with_port(member.as_str())?;
        let mut fields = serde_json::from_str::<BTreeMap<String, Value>>(meta.as_str()).unwrap_or_default();
        let tags = fields.get("tags").and_then(Value::as_array).into_iter().flatten();
        let tags = tags.filter_map(Value::as_str).map(str::to_owned).collect();

        let details = fields.get(InstanceDetails::KEY).and_then(|it| Box::<InstanceDetails>::deserialize(it).ok());
        if let Some(text) = details.as_ref().and_then(|details| details.meta_tags.clone()) {
            fields.insert("tags".to_owned(), text.into());
        }
        let meta = fields.into_iter().filter_map(|(key, value)| Some((key, value.as_str()?.to_owned()))).collect();
        Some(Self { member: member.clone(), host, port, tags, meta, details })
    }

    /// Returns the id that the instance was registered with, or else its member.
    pub fn id(&self) -> &str {
        self.details.as_ref().map_or(self.member.as_str(), |details| &details.id)
    }

    /// Returns the name of the agent that the instance was registered with, or else its host.
    pub fn node_name(&self) -> String {
        self.details.as_ref().map_or_else(|| self.host.to_string(), |details| details.node.clone())
    }

    /// Returns the address that the instance's agent advertises, or else its host.
    pub fn node_address(&self) -> &Host {
        self.details.as_ref().and_then(|details| details.node_address.as_ref()).unwrap_or(&self.host)
    }

    /// Returns whether no check has a warning. A critical instance is not a member at all.
    pub fn is_passing(&self) -> bool {
        self.details.iter().flat_map(|details| &details.checks).all(|check| check.status == HealthStatus::Passing)
    }

    pub fn weights(&self) -> Weights {
        self.details.as_ref().map(|details| details.weights).unwrap_or_default()
    }

    /// Returns the weight for the instance's SRV record.
    pub fn weight(&self) -> u16 {
        if self.is_passing() { self.weights().passing } else { self.weights().warning }
    }

    /// Returns whether the instance has all these tags. Case does not count, as in Consul.
    pub fn has_tags(&self, wanted: &[&str]) -> bool {
        wanted.iter().all(|wanted| self.tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted)))
    }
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

    /// Parses an owner that is `HOST:PORT`, or an IP address alone. A word alone is no address:
    /// most owners are words.
    pub(crate) fn of_owner(text: &str) -> Option<(Self, Option<u16>)> {
        match text.parse() {
            Ok(ip) => Some((Self::Ip(ip), None)),
            Err(_) => Self::with_port(text).map(|(host, port)| (host, Some(port))),
        }
    }
}

impl FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let host = text.parse().map(Self::Ip).ok().or_else(|| Some(Self::with_port(&format!("{text}:1"))?.0));
        match host {
            Some(Self::Ip(ip)) if ip.is_unspecified() => Err("expected an address that other machines can connect to"),
            Some(host) => Ok(host),
            None => Err("expected an IP address or a host name, without a scheme or a port"),
        }
    }
}

impl TryFrom<String> for Host {
    type Error = &'static str;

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

//! The party that a limit applies to.

use std::fmt;
use std::net::IpAddr;

use quorate_api::CredentialName;
use quorate_api::connection_table::source_of;

/// The clients that share one part of each limit, and are not protected from each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenant {
    /// All clients with this credential, whatever their addresses.
    Credential(CredentialName),
    /// The source of clients without a credential, if it is known.
    Address(Option<IpAddr>),
}

impl Tenant {
    /// Returns the tenant of a client without a credential. In IPv6, that is a /64 network.
    pub fn at(address: Option<IpAddr>) -> Self {
        Self::Address(address.map(source_of))
    }

    pub(super) fn credential(&self) -> Option<&CredentialName> {
        match self {
            Self::Credential(name) => Some(name),
            Self::Address(_) => None,
        }
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Credential(name) => write!(f, "credential {name}"),
            Self::Address(Some(address)) => write!(f, "address {address}"),
            Self::Address(None) => f.write_str("an unknown address"),
        }
    }
}

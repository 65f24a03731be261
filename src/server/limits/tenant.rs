//! Groups clients into tenants, among which the limits of a server are shared.
//!
//! A limit for each connection would protect nobody, because a client can open many connections.
//! All clients with the same credential therefore count as one tenant. Clients without a credential
//! are grouped by their source address.

use std::fmt;
use std::net::IpAddr;

use quorate_api::CredentialName;
use quorate_process::connection_table::source_of;

/// A group of clients whose usage is added up. The limits protect tenants from each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenant {
    /// All clients with this credential, whatever their addresses.
    Credential(CredentialName),
    /// All clients without a credential at this address, or `None` if the address is unknown.
    Address(Option<IpAddr>),
}

impl Tenant {
    /// Returns the tenant of a client without a credential. All addresses of an IPv6 /64 network
    /// are one tenant, because a single machine can use all of them.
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

//! DNS, with Consul's naming scheme. Every response comes from the catalog (protocol G1).
//!
//! - [`question`]: the meaning of a name
//! - [`destinations`]: from a name to hosts, and from hosts to IP addresses
//! - [`zone`]: from a query to its response
//! - [`encoding`]: responses that are too long for their client
//! - [`host_cache`], [`system_resolver`]: the addresses of members that have host names
//! - [`sockets`], [`datagram`]: UDP and TCP
//! - [`runtime`]: the threads on which all of this runs

mod datagram;
mod destinations;
mod encoding;
mod host_cache;
mod question;
mod runtime;
mod sockets;
mod system_resolver;
mod zone;

pub(crate) use self::runtime::DnsRuntime;
pub(crate) use self::sockets::DnsSockets;
pub(crate) use self::zone::Zone;

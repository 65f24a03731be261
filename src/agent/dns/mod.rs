//! DNS, with the names that Consul has. Every answer comes from the copy (protocol G1).
//!
//! - [`question`]: what a name asks for
//! - [`zone`]: from a query to its answer
//! - [`sockets`]: UDP and TCP

mod question;
mod sockets;
mod zone;

pub(crate) use self::sockets::DnsSockets;
pub(crate) use self::zone::Zone;

//! The limits that follow from the agent's memory budget (protocol G5).
//!
//! An operator sets a single number, the agent's memory. After a reserve for the idle agent, each
//! resource that clients can consume gets a fixed fraction of that memory. The fraction, divided by
//! the cost of one item, is the limit on the number of items:
//!
//! | resource | fraction |
//! |---|---|
//! | HTTP connections | 3/8 |
//! | long responses | 1/8 |
//! | registrations | 1/8 |
//! | DNS connections | 1/16 |
//! | pages of keys | 1/16 |
//! | large values and transactions | 1/16 |
//! | requests to the servers | 1/32 for blocking queries, and 1/32 for the others |
//!
//! The remaining 2/16 are left for the copy of the registry, whose size the servers decide.

use crate::config::Config;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The memory of an idle agent, including its code.
const RESERVED: usize = 24 * MIB;
/// The budget is capped here, so that all connections fit into 16,384 file descriptors.
const MEMORY_MAX: usize = 2_048 * MIB;
/// The cost of a request head, a body and a short response.
const HTTP_CONNECTION_BYTES: usize = 96 * KIB;
/// The cost of a DNS query over TCP and its response.
const DNS_CONNECTION_BYTES: usize = 128 * KIB;
/// The cost of a connection to a server, with its TLS state and read buffer.
const SERVER_CONNECTION_BYTES: usize = 128 * KIB;
/// The cost of a page of keys while it is received, parsed and encoded.
const PAGE_BYTES: usize = 4 * MIB;

/// The limits that all clients of an agent share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgentBudget {
    /// Maximum number of open connections at the Consul port.
    pub http_connections: usize,
    /// Maximum number of open TCP connections for DNS.
    pub dns_connections: usize,
    /// Bytes of long responses that are being built, or that their clients have not read yet.
    pub response_bytes: usize,
    /// Maximum number of concurrent requests to the servers. It applies separately to blocking
    /// queries and to other requests.
    pub server_requests: usize,
    /// Maximum number of pages of keys that are read concurrently, and separately of large values.
    pub pages: usize,
    /// Bytes of registered services and their checks.
    pub registration_bytes: usize,
}

impl AgentBudget {
    pub fn of(config: &Config) -> Self {
        let shared = config.memory.clamp(Config::MEMORY_MIN, MEMORY_MAX) - RESERVED;
        Self {
            http_connections: shared / 8 * 3 / HTTP_CONNECTION_BYTES,
            dns_connections: shared / 16 / DNS_CONNECTION_BYTES,
            response_bytes: shared / 8,
            server_requests: shared / 32 / SERVER_CONNECTION_BYTES,
            // One access token may use only half of the pages, and needs at least one.
            pages: (shared / 16 / PAGE_BYTES).max(2),
            registration_bytes: shared / 8,
        }
    }

    /// Returns the maximum length of one response, which leaves part of the budget for other
    /// responses.
    pub fn response_len_max(&self) -> usize {
        self.response_bytes / 4 * 3
    }
}

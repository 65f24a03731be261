//! The limits that follow from the agent's memory budget (protocol G5).

use crate::config::Config;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The memory of an idle agent, including its code.
const RESERVED: usize = 24 * MIB;
/// The budget is capped here, so that all connections fit into 16,384 file descriptors.
const MEMORY_MAX: usize = 2_048 * MIB;
/// The cost of a request head, a body and a short response, or of a DNS query and its response.
const HTTP_CONNECTION_BYTES: usize = 96 * KIB;
const DNS_CONNECTION_BYTES: usize = 128 * KIB;
/// The cost of a connection to a server, with its TLS state and read buffer.
const SERVER_CONNECTION_BYTES: usize = 128 * KIB;
/// The cost of a page of keys while it is received, parsed and encoded.
const PAGE_BYTES: usize = 4 * MIB;

/// The limits on clients. They add up to about four fifths of the budget. The rest is left for the
/// copy of the registry, whose size the servers decide.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgentBudget {
    pub http_connections: usize,
    pub dns_connections: usize,
    /// Bytes of long responses that are being built, or that their clients have not read yet.
    pub response_bytes: usize,
    /// Maximum number of concurrent requests to the servers. It applies separately to blocking
    /// queries and to other requests.
    pub server_requests: usize,
    /// Pages of keys that are read concurrently.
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

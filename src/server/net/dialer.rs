//! Opens streams to peers by their host names, without depending on DNS (protocol T8).
//!
//! An election needs new connections. If every dial waited for a name server, an outage of that
//! name server would prevent the election. The dialer therefore remembers the addresses of each
//! name. A dial waits only briefly for a new lookup, and then uses the last known addresses. Only a
//! name without any known address has to wait until its lookup ends.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use quorate_resolver::Host;

use crate::env::network::{ReadHalf, Transport, WriteHalf};

/// Maximum number of host names that are remembered, which exceeds the size of any cluster.
const HOSTS_MAX: usize = 4_096;

/// The network, and the last known addresses of each HOST:PORT.
pub(super) struct Dialer {
    network: Arc<dyn Transport>,
    hosts: Mutex<BTreeMap<String, Host>>,
}

impl Dialer {
    pub fn new(network: Arc<dyn Transport>) -> Self {
        Self { network, hosts: Mutex::default() }
    }

    /// Returns at least one address of a HOST:PORT. The caller must apply a timeout.
    pub async fn resolve(&self, name: &str) -> io::Result<Arc<[SocketAddr]>> {
        self.refresh_host(name).addresses().await
    }

    /// Opens a stream to a HOST:PORT. The caller must apply a timeout.
    pub async fn connect(&self, name: &str) -> io::Result<(ReadHalf, WriteHalf)> {
        let host = self.refresh_host(name);
        let (reached, stream) = self.network.connect(&host.addresses().await?).await?;

        // A name may have several addresses. The next dial begins with the one that worked.
        host.prefer(reached);
        Ok(stream)
    }

    /// Returns the entry for a name, and starts a new lookup unless the last one is recent.
    fn refresh_host(&self, name: &str) -> Host {
        let host = self.get_or_insert(name);

        // Connections between peers stay open, so a dial usually means that one has failed. The
        // peer may have moved to another address.
        host.refresh_after_failure();
        host
    }

    fn get_or_insert(&self, name: &str) -> Host {
        let mut hosts = self.hosts.lock().expect("no panic while held");
        if let Some(host) = hosts.get(name) {
            return host.clone();
        }

        // Beyond the limit, a name can still be dialled, but its addresses are not remembered.
        let host = Host::with_service(name, self.network.name_service());
        if hosts.len() < HOSTS_MAX {
            hosts.insert(name.to_owned(), host.clone());
        }
        host
    }
}

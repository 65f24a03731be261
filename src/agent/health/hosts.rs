//! Resolves the host names that health checks probe.
//!
//! The resolver of the operating system blocks a thread, for a long time if a name server hangs. So
//! all checks of a process share one cache with one lookup for each host name, and the number of
//! threads is limited. A check continues at its last known addresses while a lookup hangs.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_resolver::{Host, NameService, SystemNameService, find_in_hosts_file};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of cached hosts. The least recently used one makes room for a new one.
const HOSTS_MAX: usize = 4_096;
/// Maximum number of concurrent lookups that need a name server.
const THREADS_MAX: usize = 64;
/// The longest time for which a lookup waits for a thread. This bounds the queue while all threads
/// hang.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cached hosts by name.
static HOSTS: Mutex<BTreeMap<String, ProbedHost>> = Mutex::new(BTreeMap::new());
static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);

struct ProbedHost {
    host: Host,
    last_used: Instant,
}

/// Connects to a host by calling `connect` with its addresses. Fails if the name does not exist, or
/// if it has never been resolved.
pub(crate) async fn with_addresses<T, F: Future<Output = Result<T, String>>>(
    name: &str,
    port: u16,
    connect: impl FnOnce(Vec<SocketAddr>) -> F,
) -> Result<T, String> {
    if let Ok(ip) = name.trim_matches(['[', ']']).parse::<IpAddr>() {
        return connect(vec![SocketAddr::new(ip, port)]).await;
    }

    let host = find_or_add(name);
    let result = match host.addresses_unless_deleted().await {
        Ok(found) => {
            let mut addresses = found.to_vec();
            for address in &mut addresses {
                address.set_port(port);
            }
            connect(addresses).await
        }
        Err(error) => Err(error.to_string()),
    };

    // The host may have moved to another address.
    if result.is_err() {
        host.refresh_after_failure();
    }
    result
}

fn find_or_add(name: &str) -> Host {
    let mut hosts = HOSTS.lock();
    if let Some(known) = hosts.get_mut(name) {
        known.last_used = Instant::now();
        return known.host.clone();
    }

    if hosts.len() >= HOSTS_MAX
        && let Some((oldest, _)) = hosts.iter().min_by_key(|(_, known)| known.last_used)
    {
        let oldest = oldest.clone();
        hosts.remove(&oldest);
    }

    // The port is always 0, so that the checks of one host share a lookup.
    let host = Host::with_service(&format!("{name}:0"), Arc::new(LimitedNameService));
    hosts.insert(name.to_owned(), ProbedHost { host: host.clone(), last_used: Instant::now() });
    host
}

/// The resolver of the operating system, with a limit on its threads.
#[derive(Debug)]
struct LimitedNameService;

impl NameService for LimitedNameService {
    fn start_lookup(&self, host: Host) {
        let permit = THREADS.try_acquire();
        // A name that needs no name server must not wait for the lookups that hang.
        if permit.is_ok() || is_local(host.name.trim_end_matches(":0")) {
            return SystemNameService::start_lookup_with(host, permit);
        }

        // All threads are taken, so the lookup queues for one.
        tokio::spawn(async move {
            match timeout(QUEUE_TIMEOUT, THREADS.acquire()).await {
                Ok(permit) => SystemNameService::start_lookup_with(host, permit),
                Err(_) => host.end_lookup(Err(io::Error::other(
                    "too many host name lookups hang: check the name servers in /etc/resolv.conf",
                ))),
            }
        });
    }
}

/// Returns whether this machine resolves a name without a name server.
fn is_local(name: &str) -> bool {
    name.eq_ignore_ascii_case("localhost") || !find_in_hosts_file(name).is_empty()
}

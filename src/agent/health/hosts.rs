//! The addresses of the hosts that health checks probe.
//!
//! All checks of a process share them, so that a name server that hangs blocks one thread for each
//! host name at most. A check continues at its last known addresses meanwhile.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use quorate_resolver::{Host, NameService, SystemNameService};
use tokio::sync::Semaphore;
use tokio::time::timeout;

const HOSTS_MAX: usize = 4_096;
const THREADS_MAX: usize = 64;
/// How long a lookup waits for a thread. This bounds the queue while all threads hang.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The hosts by name, each with the time of its last use.
static HOSTS: Mutex<BTreeMap<String, (Host, Instant)>> = Mutex::new(BTreeMap::new());
static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);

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
            addresses.iter_mut().for_each(|address| address.set_port(port));
            connect(addresses).await
        }
        Err(error) => Err(error.to_string()),
    };
    result.inspect_err(|_| host.refresh_after_failure())
}

fn find_or_add(name: &str) -> Host {
    let mut hosts = HOSTS.lock().unwrap_or_else(PoisonError::into_inner);
    if hosts.len() >= HOSTS_MAX
        && !hosts.contains_key(name)
        && let Some((oldest, _)) = hosts.iter().min_by_key(|(_, (_, used))| *used)
    {
        let oldest = oldest.clone();
        hosts.remove(&oldest);
    }
    // The port is left out, so that the checks of one host share a lookup.
    let create = || Host::with_service(&format!("{name}:0"), Arc::new(LimitedNameService));
    let (host, used) = hosts.entry(name.to_owned()).or_insert_with(|| (create(), Instant::now()));
    *used = Instant::now();
    host.clone()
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
    let text = fs::read_to_string("/etc/hosts").unwrap_or_default();
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let mut names = lines.flat_map(str::split_whitespace).chain(["localhost"]);
    names.any(|known| known.eq_ignore_ascii_case(name))
}

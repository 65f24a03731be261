//! The addresses of members that have host names, which are resolved in the background.
//!
//! An address query for a service needs the IP addresses of members such as `db1.example.com:5432`.
//! The machine's resolver can take seconds, so a query only reads this cache:
//!
//! 1. The query reads each host through its own [`HostReader`], which returns the latest result,
//!    and notes the hosts whose result is missing or old.
//! 2. [`HostReader::start_lookups`] starts a few workers, which resolve those hosts on threads.
//! 3. If a result was missing or very old, the query may wait for the [`PendingLookups`], and then
//!    begins again.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};

use super::system_resolver::resolve;
use crate::catalog::Host;

/// The age at which a result is refreshed. `getaddrinfo` does not report the TTL of a record.
const REFRESH_AGE: Duration = Duration::from_secs(5);
/// The age at which a result may be evicted, and at which queries wait for its refresh.
const STALE_AGE: Duration = Duration::from_secs(30);
/// Maximum number of hosts in the cache.
const HOSTS_MAX: usize = 4_096;
const ADDRESSES_PER_HOST_MAX: usize = 32;
/// Maximum number of hosts that one query reads, so that one group cannot starve the others.
const HOSTS_PER_QUERY_MAX: usize = HOSTS_MAX / 4;
/// Maximum number of concurrent lookups, each of which blocks a thread.
const THREADS_MAX: usize = 160;
/// The size of the pool from which queries take all workers but their first, so that a DNS zone
/// that hangs cannot use up all threads.
const EXTRA_THREADS_MAX: usize = 32;
const THREADS_PER_QUERY_MAX: usize = 8;

/// The latest results for host names.
///
/// Invariants:
/// - Host names come from the catalog and never from a query, so the agent is not an open resolver.
/// - A host has at most one lookup in progress, so a query that loops back starts no further one.
/// - A failed lookup keeps the previous addresses, so a DNS outage does not remove members.
#[derive(Debug)]
pub(super) struct HostCache {
    hosts: Mutex<HashMap<String, CachedHost>>,
    threads: Semaphore,
    extra_threads: Semaphore,
    /// The agent's own domain, whose names are not resolved here.
    domain: String,
}

#[derive(Debug, Default)]
struct CachedHost {
    /// IP addresses, or the name in the agent's domain for which the host is an alias.
    addresses: Vec<Host>,
    /// The time at which the last lookup ended, even if it failed.
    looked_up: Option<Instant>,
    /// Present while the host is queued or being resolved.
    pending: Option<PendingLookups>,
}

/// The lookups that one query has started.
#[derive(Clone, Debug)]
pub(super) struct PendingLookups {
    pub began: Instant,
    /// Closes when the last lookup has finished.
    finished: watch::Receiver<()>,
}

/// One query's view of the cache.
pub(super) struct HostReader<'a> {
    cache: &'a Arc<HostCache>,
    /// The number of hosts that the query has asked for.
    reads: usize,
    /// The hosts that have no recent result, and no lookup in progress.
    due: Vec<String>,
    /// The hosts whose result is missing or stale.
    awaited: Vec<String>,
}

/// The hosts that the workers of one query still have to resolve.
struct LookupQueue {
    hosts: Mutex<Vec<String>>,
    /// Is dropped when the last worker ends, which closes [`PendingLookups::finished`].
    _running: watch::Sender<()>,
}

impl LookupQueue {
    fn pop(&self) -> Option<String> {
        self.hosts.lock().pop()
    }
}

impl HostCache {
    pub fn new(domain: String) -> Arc<Self> {
        Arc::new(Self {
            hosts: Mutex::default(),
            threads: Semaphore::new(THREADS_MAX),
            extra_threads: Semaphore::new(EXTRA_THREADS_MAX),
            domain,
        })
    }

    pub fn reader(self: &Arc<Self>) -> HostReader<'_> {
        HostReader { cache: self, reads: 0, due: Vec::new(), awaited: Vec::new() }
    }

    /// Resolves hosts until the queue is empty.
    async fn run_worker(self: Arc<Self>, queue: Arc<LookupQueue>) {
        while let Some(host) = queue.pop() {
            let result = self.resolve_on_thread(host.clone()).await;
            self.store(host, result);
        }
    }

    /// Helps the first worker of a query, if the pool has a thread to spare.
    async fn run_extra_worker(self: Arc<Self>, queue: Arc<LookupQueue>) {
        if let Ok(_permit) = self.extra_threads.try_acquire() {
            self.clone().run_worker(queue).await;
        }
    }

    async fn resolve_on_thread(&self, host: String) -> Result<Vec<Host>, String> {
        let _permit = self.threads.acquire().await;
        let (sender, result) = oneshot::channel();
        let domain = self.domain.clone();

        // With `spawn_blocking`, the runtime would wait for a hanging lookup before the agent could
        // exit.
        thread::Builder::new()
            .spawn(move || sender.send(resolve(&host, &domain)))
            .map_err(|error| error.to_string())?;
        result.await.map_err(|error| error.to_string())?
    }

    /// Ends the lookup of a host. After an error, the host keeps its previous addresses.
    fn store(&self, host: String, result: Result<Vec<Host>, String>) {
        let failure = match &result {
            Ok(addresses) if addresses.is_empty() => Some("it has no address"),
            Ok(_) => None,
            Err(error) => Some(error.as_str()),
        };
        if let Some(reason) = failure {
            tracing::warn!(
                %host,
                reason,
                "cannot resolve a member's host: check its name and /etc/resolv.conf"
            );
        }

        let mut hosts = self.hosts.lock();
        let cached = hosts.entry(host).or_default();
        debug_assert!(cached.pending.is_some(), "a host has lost its lookup in progress");
        if let Ok(mut addresses) = result {
            // Sorting makes each lookup keep the same subset.
            addresses.sort();
            cached.addresses = addresses.iter().take(ADDRESSES_PER_HOST_MAX).cloned().collect();
        }
        cached.looked_up = Some(Instant::now());
        cached.pending = None;
    }
}

impl CachedHost {
    fn is_older_than(&self, age: Duration) -> bool {
        self.looked_up.is_none_or(|time| time.elapsed() >= age)
    }
}

impl PendingLookups {
    pub async fn finished(mut self) {
        let _ = self.finished.changed().await;
    }
}

impl HostReader<'_> {
    /// Returns the latest result for a host name in lower case, and notes whether it needs a
    /// lookup.
    pub fn get(&mut self, host: &str) -> Vec<Host> {
        self.reads += 1;
        if self.reads > HOSTS_PER_QUERY_MAX {
            return Vec::new();
        }

        let hosts = self.cache.hosts.lock();
        let unknown = CachedHost::default();
        let cached = hosts.get(host).unwrap_or(&unknown);
        if cached.pending.is_none() && cached.is_older_than(REFRESH_AGE) {
            self.due.push(host.to_owned());
        }
        if cached.is_older_than(STALE_AGE) {
            self.awaited.push(host.to_owned());
        }
        cached.addresses.clone()
    }

    /// Starts the lookups that are due. Returns the newest lookups that are worth waiting for.
    pub fn start_lookups(self) -> Option<PendingLookups> {
        if self.due.is_empty() && self.awaited.is_empty() {
            return None;
        }
        let mut hosts = self.cache.hosts.lock();

        // Stale results are evicted only when their room is needed.
        let new_hosts = self.due.iter().filter(|host| !hosts.contains_key(*host)).count();
        if hosts.len() + new_hosts > HOSTS_MAX {
            hosts.retain(|_, cached| cached.pending.is_some() || !cached.is_older_than(STALE_AGE));
        }

        // Claim the due hosts. Another query may have claimed some of them since `get`.
        let (running, finished) = watch::channel(());
        let lookups = PendingLookups { began: Instant::now(), finished };
        let mut claimed = Vec::new();
        for host in self.due {
            let can_start = match hosts.get(&host) {
                Some(cached) => cached.pending.is_none(),
                None => hosts.len() < HOSTS_MAX,
            };
            if can_start {
                hosts.entry(host.clone()).or_default().pending = Some(lookups.clone());
                claimed.push(host);
            }
        }

        let workers = claimed.len().min(THREADS_PER_QUERY_MAX);
        let queue = Arc::new(LookupQueue { hosts: Mutex::new(claimed), _running: running });
        if workers > 0 {
            tokio::spawn(self.cache.clone().run_worker(queue.clone()));
        }
        for _ in 1..workers {
            tokio::spawn(self.cache.clone().run_extra_worker(queue.clone()));
        }

        if self.reads > HOSTS_PER_QUERY_MAX || hosts.len() >= HOSTS_MAX {
            tracing::warn!(
                "too many members have host names, so DNS may omit some: use IP addresses instead"
            );
        }

        // A lookup that has finished since `get` counts too, because the query has missed its
        // result. Our own lookups stand in for it, so that the query is tried again.
        let awaited = self.awaited.iter().filter_map(|host| hosts.get(host));
        let pending = awaited.map(|cached| cached.pending.as_ref().unwrap_or(&lookups));
        pending.max_by_key(|lookups| lookups.began).cloned()
    }
}

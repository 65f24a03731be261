//! The addresses of members that have host names, which are resolved in the background.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, oneshot, watch};

use super::system_resolver::resolve;
use crate::catalog::Host;

/// The age at which a result is refreshed. `getaddrinfo` does not report the TTL of a record.
const REFRESH_AGE: Duration = Duration::from_secs(5);
/// The age at which a result may be evicted, and at which queries wait for its refresh.
const STALE_AGE: Duration = Duration::from_secs(30);
const HOSTS_MAX: usize = 4_096;
const ADDRESSES_PER_HOST_MAX: usize = 32;
/// One query gets a quarter of the cache, so that one group cannot starve the others.
const HOSTS_PER_QUERY_MAX: usize = HOSTS_MAX / 4;
const THREADS_MAX: usize = 160;
/// Each query gets one thread, and takes any others from this pool, so that a DNS zone that hangs
/// cannot use up all threads.
const EXTRA_THREADS_MAX: usize = 32;
const THREADS_PER_QUERY_MAX: usize = 8;

/// The latest results for host names.
///
/// Invariants:
/// - Host names come from the copy and never from a query, so the agent is not an open resolver.
/// - A host has at most one lookup in progress, so a query that loops back starts no further one.
/// - A failed lookup keeps the previous addresses, so a DNS outage does not remove members.
#[derive(Debug)]
pub(super) struct HostCache {
    hosts: Mutex<HashMap<String, CachedHost>>,
    threads: Semaphore,
    extra_threads: Semaphore,
    domain: String,
}

#[derive(Debug, Default)]
struct CachedHost {
    addresses: Vec<Host>,
    looked_up: Option<Instant>,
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
    reads: usize,
    /// The hosts that have no recent result.
    due: Vec<String>,
    /// The hosts whose result is missing or stale.
    awaited: Vec<String>,
}

impl HostCache {
    pub fn new(domain: String) -> Arc<Self> {
        let extra_threads = Semaphore::new(EXTRA_THREADS_MAX);
        Arc::new(Self {
            hosts: Mutex::default(),
            threads: Semaphore::new(THREADS_MAX),
            extra_threads,
            domain,
        })
    }

    pub fn reader(self: &Arc<Self>) -> HostReader<'_> {
        HostReader { cache: self, reads: 0, due: Vec::new(), awaited: Vec::new() }
    }

    fn hosts(&self) -> MutexGuard<'_, HashMap<String, CachedHost>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn drain(
        self: Arc<Self>,
        queue: Arc<Mutex<Vec<String>>>,
        is_extra: bool,
        _running: watch::Sender<()>,
    ) {
        let Ok(_permit) = is_extra.then(|| self.extra_threads.try_acquire()).transpose() else {
            return;
        };
        let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).pop();
        while let Some(host) = next() {
            let result = self.resolve_on_thread(host.clone()).await;
            if !result.as_ref().is_ok_and(|addresses| !addresses.is_empty()) {
                let reason = result.as_ref().err().map_or("it has no address", String::as_str);
                tracing::warn!(
                    %host,
                    reason,
                    "cannot resolve a member's host: check its name and /etc/resolv.conf"
                );
            }

            let mut hosts = self.hosts();
            let cached = hosts.entry(host).or_default();
            if let Ok(mut addresses) = result {
                addresses.sort();
                cached.addresses = addresses.iter().take(ADDRESSES_PER_HOST_MAX).cloned().collect();
            }
            cached.looked_up = Some(Instant::now());
            cached.pending = None;
        }
    }

    async fn resolve_on_thread(&self, host: String) -> Result<Vec<Host>, String> {
        let _permit = self.threads.acquire().await;
        let (sender, result) = oneshot::channel();
        let domain = self.domain.clone();
        // The runtime would wait for a thread of its own pool before the agent could exit.
        thread::Builder::new()
            .spawn(move || sender.send(resolve(&host, &domain)))
            .map_err(|error| error.to_string())?;
        result.await.map_err(|error| error.to_string())?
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
    /// Returns the latest result for a host name in lower case, and schedules its refresh if due.
    pub fn get(&mut self, host: &str) -> Vec<Host> {
        self.reads += 1;
        if self.reads > HOSTS_PER_QUERY_MAX {
            return Vec::new();
        }
        let hosts = self.cache.hosts();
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
    pub fn finish(mut self) -> Option<PendingLookups> {
        if self.due.is_empty() && self.awaited.is_empty() {
            return None;
        }
        let mut hosts = self.cache.hosts();
        if hosts.len() + self.due.iter().filter(|host| !hosts.contains_key(*host)).count()
            > HOSTS_MAX
        {
            hosts.retain(|_, cached| cached.pending.is_some() || !cached.is_older_than(STALE_AGE));
        }

        let (running, finished) = watch::channel(());
        let lookups = PendingLookups { began: Instant::now(), finished };
        self.due.retain(|host| {
            let can_start =
                hosts.get(host).map_or(hosts.len() < HOSTS_MAX, |cached| cached.pending.is_none());
            if can_start {
                hosts.entry(host.clone()).or_default().pending = Some(lookups.clone());
            }
            can_start
        });
        let workers = self.due.len().min(THREADS_PER_QUERY_MAX);
        let queue = Arc::new(Mutex::new(self.due));
        for worker in 0..workers {
            tokio::spawn(self.cache.clone().drain(queue.clone(), worker > 0, running.clone()));
        }

        if self.reads > HOSTS_PER_QUERY_MAX || hosts.len() >= HOSTS_MAX {
            tracing::warn!(
                "too many members have host names, so DNS may omit some: use IP addresses instead"
            );
        }
        // A lookup that has finished since `get` counts too, because the query has missed it.
        let awaited = self.awaited.iter().filter_map(|host| hosts.get(host));
        awaited
            .map(|cached| cached.pending.as_ref().unwrap_or(&lookups))
            .max_by_key(|it| it.began)
            .cloned()
    }
}

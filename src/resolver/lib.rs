//! Resolves host names, and remembers their addresses, so that reconnecting does not depend on a
//! name server.
//!
//! A name server can fail or hang just when a client or a peer has to reconnect. A [`Host`]
//! therefore caches its addresses, and refreshes them in the background:
//!
//! - The first request for the addresses waits for a lookup.
//! - For the next 5 s, requests get the cached addresses.
//! - A later request starts a new lookup, but waits at most 100 ms for it. If the lookup takes
//!   longer or fails, the request gets the cached addresses.
//!
//! A [`NameService`] does the lookups, so that a simulation can replace the operating system.

#![forbid(unsafe_code)]

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The time after the start of a lookup at which the next lookup is due.
const AGE_MAX: Duration = Duration::from_secs(5);
/// The shorter time that applies when a request to the host has failed.
const AGE_AFTER_FAILURE_MAX: Duration = Duration::from_millis(500);
/// The time after the start of a lookup for which callers wait, if there are cached addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

/// A `HOST:PORT` and its addresses. Clones share them.
///
/// - At most one lookup is in flight, so a resolver that hangs blocks only one thread.
/// - A lookup that fails or hangs leaves the earlier addresses in use.
/// - Addresses keep their order even if the resolver shuffles them, so that a client stays with a
///   working server.
#[derive(Clone, Debug)]
pub struct Host {
    /// The `HOST:PORT`.
    pub name: Arc<str>,
    service: Arc<dyn NameService>,
    /// The cache. The channel serves as its lock, and wakes the callers that wait for a lookup.
    cache: watch::Sender<AddressCache>,
}

/// The results of a host's lookups. Once `addresses` has an element, it never becomes empty again.
#[derive(Debug)]
struct AddressCache {
    /// The result of the last lookup that succeeded. Empty until then.
    addresses: Arc<[SocketAddr]>,
    /// The error of the last lookup, if it failed.
    error: Option<io::Error>,
    /// True from a response that the name does not exist until a lookup succeeds.
    is_deleted: bool,
    /// The start of the last lookup. `None` if the name is an IP address, or was never looked up.
    lookup_began: Option<Instant>,
    /// True while a lookup is in flight.
    is_looking_up: bool,
}

impl Host {
    /// Creates a host that the operating system resolves. No lookup starts yet.
    pub fn new(name: &str) -> Self {
        Self::with_service(name, Arc::new(SystemNameService))
    }

    /// Creates a host that `service` resolves, unless the name is an IP address with a port.
    pub fn with_service(name: &str, service: Arc<dyn NameService>) -> Self {
        let addresses = match name.parse::<SocketAddr>() {
            Ok(address) => vec![address],
            Err(_) => Vec::new(),
        };
        let cache = AddressCache {
            addresses: addresses.into(),
            error: None,
            is_deleted: false,
            lookup_began: None,
            is_looking_up: false,
        };
        Self { name: name.into(), service, cache: watch::Sender::new(cache) }
    }

    /// Returns the addresses that are known, without a lookup.
    pub fn known(&self) -> Arc<[SocketAddr]> {
        self.cache.borrow().addresses.clone()
    }

    /// Returns the number of addresses that are known, and 1 while there is none.
    pub fn address_count(&self) -> usize {
        self.cache.borrow().addresses.len().max(1)
    }

    /// Returns at least one address. While no address is known, this waits for the lookup without
    /// a timeout, and returns its error. Dropping the future does not cancel the lookup.
    pub async fn addresses(&self) -> io::Result<Arc<[SocketAddr]>> {
        self.refresh(AGE_MAX);
        self.wait_for_lookup().await;

        let cache = self.cache.borrow();
        if cache.addresses.is_empty()
            && let Some(error) = &cache.error
        {
            // `io::Error` cannot be cloned, and every caller needs one.
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        Ok(cache.addresses.clone())
    }

    /// Returns the addresses as [`Host::addresses`] does, but fails if the name no longer exists.
    /// This is for health checks, because a service that nobody can resolve is not healthy.
    pub async fn addresses_unless_deleted(&self) -> io::Result<Arc<[SocketAddr]>> {
        let addresses = self.addresses().await?;
        if self.cache.borrow().is_deleted {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the host name no longer exists"));
        }
        Ok(addresses)
    }

    /// Looks the name up again sooner than usual: its server may have moved.
    pub fn refresh_after_failure(&self) {
        self.refresh(AGE_AFTER_FAILURE_MAX);
    }

    /// Moves an address that has worked to the front, so that an unresponsive address does not
    /// delay every connection.
    pub fn prefer(&self, address: SocketAddr) {
        self.cache.send_modify(|cache| {
            // The sort is stable, so the other addresses keep their order.
            Arc::make_mut(&mut cache.addresses).sort_by_key(|known| *known != address);
        });
    }

    /// Starts a lookup, unless one is in flight or the last one is younger than `age_max`.
    fn refresh(&self, age_max: Duration) {
        // Decide and record under one lock, so that only one of several callers starts the lookup.
        let is_claimed = self.cache.send_if_modified(|cache| {
            if !cache.is_lookup_due(age_max) {
                return false;
            }
            cache.lookup_began = Some(Instant::now());
            cache.is_looking_up = true;
            true
        });
        if is_claimed {
            self.service.start_lookup(self.clone());
        }
    }

    /// Waits for the lookup that is in flight, if any. With cached addresses, the wait is short.
    async fn wait_for_lookup(&self) {
        let deadline = {
            let cache = self.cache.borrow();
            if !cache.is_looking_up {
                return;
            }
            cache.refresh_deadline()
        };

        let lookup_ended = async {
            let _ = self.cache.subscribe().wait_for(|cache| !cache.is_looking_up).await;
        };
        match deadline {
            Some(deadline) => timeout_at(deadline, lookup_ended).await.unwrap_or_default(),
            None => lookup_ended.await,
        }
    }

    /// Records the result of the lookup that [`NameService::start_lookup`] has started. An error of
    /// the kind [`io::ErrorKind::NotFound`] means that the name does not exist.
    pub fn end_lookup(&self, result: io::Result<Vec<SocketAddr>>) {
        let result = match result {
            Ok(found) if found.is_empty() => {
                Err(io::Error::other(format!("{} has no address", self.name)))
            }
            other => other,
        };
        self.cache.send_modify(|cache| {
            cache.is_looking_up = false;
            match result {
                Ok(found) => cache.record_addresses(found),
                Err(error) => cache.record_error(&self.name, error),
            }
        });
    }
}

impl AddressCache {
    fn is_lookup_due(&self, age_max: Duration) -> bool {
        if self.is_looking_up {
            return false;
        }
        match self.lookup_began {
            Some(began) => began.elapsed() >= age_max,
            // An IP address is known from the start, and is never looked up.
            None => self.addresses.is_empty(),
        }
    }

    /// Returns the time at which callers stop waiting for the current lookup, or `None` if they
    /// have no cached address to fall back on. It counts from the start of the lookup, so that a
    /// lookup that hangs does not delay every later caller.
    fn refresh_deadline(&self) -> Option<Instant> {
        if self.addresses.is_empty() {
            return None;
        }
        Some(self.lookup_began? + REFRESH_TIMEOUT)
    }

    fn record_addresses(&mut self, found: Vec<SocketAddr>) {
        debug_assert!(!found.is_empty(), "a lookup without addresses must count as an error");
        self.addresses = in_order(found, &self.addresses).into();
        self.error = None;
        self.is_deleted = false;
    }

    fn record_error(&mut self, name: &str, error: io::Error) {
        // Cached addresses hide the error from callers, so log the first of a series of errors.
        if self.error.is_none() && !self.addresses.is_empty() {
            tracing::warn!("cannot resolve {name}, so its last known addresses are used: {error}");
        }
        if error.kind() == io::ErrorKind::NotFound {
            self.is_deleted = true;
        }
        self.error = Some(error);
    }
}

/// Orders the addresses that a lookup has found, and drops duplicates. The known addresses come
/// first, in their previous order. New addresses alternate between IPv4 and IPv6, because all
/// addresses of one family often fail together.
fn in_order(found: Vec<SocketAddr>, known: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut ordered = known.to_vec();
    ordered.retain(|address| found.contains(address));
    let mut remaining = found;
    remaining.retain(|address| !ordered.contains(address));

    while let Some(&first) = remaining.first() {
        let of_other_family = match ordered.last() {
            Some(last) => remaining.iter().find(|address| address.is_ipv4() != last.is_ipv4()),
            None => None,
        };
        let next = of_other_family.copied().unwrap_or(first);
        ordered.push(next);
        remaining.retain(|address| *address != next);
    }
    ordered
}

/// A source of addresses: the operating system, or a simulation.
pub trait NameService: Debug + Send + Sync + 'static {
    /// Starts to look up a `HOST:PORT` without blocking. The lookup ends with
    /// [`Host::end_lookup`].
    fn start_lookup(&self, host: Host);
}

/// The resolver of the operating system.
#[derive(Debug)]
pub struct SystemNameService;

impl SystemNameService {
    /// Starts a lookup, and keeps `permit` until it ends, so that a caller can limit its threads.
    pub fn start_lookup_with(host: Host, permit: impl Send + 'static) {
        // Use a plain thread. A lookup that hangs in tokio's blocking pool would delay the disk
        // operations in that pool, and the runtime's shutdown.
        let for_thread = host.clone();
        let run = move || {
            let result = look_up(&for_thread.name);
            for_thread.end_lookup(result);
            drop(permit);
        };
        if let Err(error) = thread::Builder::new().name("quorate-lookup".to_owned()).spawn(run) {
            host.end_lookup(Err(error));
        }
    }
}

impl NameService for SystemNameService {
    fn start_lookup(&self, host: Host) {
        Self::start_lookup_with(host, ());
    }
}

/// Resolves a `HOST:PORT`, and blocks for as long as the operating system takes.
fn look_up(name: &str) -> io::Result<Vec<SocketAddr>> {
    let Some((host, port)) = split_port(name) else {
        return Err(io::Error::other(format!("{name} is not HOST:PORT")));
    };

    // Unlike the standard library, this call reveals whether the name does not exist.
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let entries = getaddrinfo(Some(host), None, Some(hints)).map_err(|error| {
        let kind = match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => io::ErrorKind::NotFound,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    })?;

    let mut addresses = Vec::new();
    for entry in entries.flatten() {
        let mut address = entry.sockaddr;
        address.set_port(port);
        addresses.push(address);
    }
    Ok(addresses)
}

/// Returns the addresses of a host in `/etc/hosts`, whose lines read `IP NAME... # COMMENT`.
pub fn find_in_hosts_file(host: &str) -> Vec<IpAddr> {
    let mut found = Vec::new();
    for line in fs::read_to_string("/etc/hosts").unwrap_or_default().lines() {
        let without_comment = line.split('#').next().unwrap_or_default();
        let mut words = without_comment.split_whitespace();
        if let Some(first) = words.next()
            && let Ok(ip) = first.parse()
            && words.any(|name| name.eq_ignore_ascii_case(host))
        {
            found.push(ip);
        }
    }
    found
}

fn split_port(name: &str) -> Option<(&str, u16)> {
    let (host, port) = name.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_addresses_keep_their_order_and_new_ones_alternate_between_the_families() {
        let [a, b, x, y] =
            ["10.0.0.1:1", "10.0.0.2:1", "[::1]:1", "[::2]:1"].map(|text| text.parse().unwrap());
        assert_eq!(in_order(vec![x, y, a, b, a], &[]), [x, a, y, b]);
        assert_eq!(in_order(vec![y, b, a], &[x, a, y]), [a, y, b]);
    }
}

//! Resolves host names, and remembers their addresses, so that reconnecting does not depend on a
//! name server.

#![forbid(unsafe_code)]

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long resolved addresses are cached: normally, and after a failed request.
const AGE_MAX: Duration = Duration::from_secs(5);
const AGE_AFTER_FAILURE_MAX: Duration = Duration::from_millis(500);
/// How long to wait for a lookup if there are cached addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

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
            for_thread.end_lookup(look_up(&for_thread.name));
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
    let parts = name.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::other(format!("{name} is not HOST:PORT")))?;
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let found = getaddrinfo(Some(host), None, Some(hints)).map_err(|error| {
        let kind = match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => io::ErrorKind::NotFound,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    })?;
    let mut addresses = found.flatten().map(|entry| entry.sockaddr).collect::<Vec<_>>();
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// A `HOST:PORT` and its addresses. Clones share them.
///
/// - At most one lookup is in flight, so a resolver that hangs blocks only one thread.
/// - A lookup that fails or hangs leaves the earlier addresses in use.
/// - Addresses keep their order even if the resolver shuffles them, so that a client stays with a
///   working server.
#[derive(Clone, Debug)]
pub struct Host {
    pub name: Arc<str>,
    service: Arc<dyn NameService>,
    lookup: watch::Sender<Lookup>,
}

#[derive(Debug)]
struct Lookup {
    /// The result of the last lookup that succeeded. Empty until then.
    addresses: Arc<[SocketAddr]>,
    /// The error of the last lookup, if it failed.
    error: Option<io::Error>,
    /// True from a response that the name does not exist until a lookup succeeds.
    is_deleted: bool,
    /// When the last lookup began. `None` if the name is an IP address, or was never looked up.
    began: Option<Instant>,
    is_running: bool,
}

impl Host {
    /// Creates a host that the operating system resolves. No lookup starts yet.
    pub fn new(name: &str) -> Self {
        Self::with_service(name, Arc::new(SystemNameService))
    }

    /// Creates a host that `service` resolves, unless the name is an IP address with a port.
    pub fn with_service(name: &str, service: Arc<dyn NameService>) -> Self {
        let addresses = name.parse().into_iter().collect();
        let lookup =
            Lookup { addresses, error: None, is_deleted: false, began: None, is_running: false };
        Self { name: name.into(), service, lookup: watch::Sender::new(lookup) }
    }

    /// Returns the addresses that are known, without a lookup.
    pub fn known(&self) -> Arc<[SocketAddr]> {
        self.lookup.borrow().addresses.clone()
    }

    /// Returns the number of addresses that are known, and 1 while there is none.
    pub fn address_count(&self) -> usize {
        self.lookup.borrow().addresses.len().max(1)
    }

    /// Returns at least one address. While no address is known, this waits for the lookup without
    /// a timeout, and returns its error. Dropping the future does not cancel the lookup.
    pub async fn addresses(&self) -> io::Result<Arc<[SocketAddr]>> {
        self.refresh(AGE_MAX);
        let running = {
            let lookup = self.lookup.borrow();
            let has_addresses = !lookup.addresses.is_empty();
            if lookup.is_running { lookup.began.map(|began| (began, has_addresses)) } else { None }
        };
        if let Some((began, has_addresses)) = running {
            let ended =
                async { drop(self.lookup.subscribe().wait_for(|lookup| !lookup.is_running).await) };
            match has_addresses {
                true => timeout_at(began + REFRESH_TIMEOUT, ended).await.unwrap_or_default(),
                false => ended.await,
            }
        }

        let lookup = self.lookup.borrow();
        match &lookup.error {
            Some(error) if lookup.addresses.is_empty() => {
                Err(io::Error::new(error.kind(), error.to_string()))
            }
            Some(_) | None => Ok(lookup.addresses.clone()),
        }
    }

    /// Returns the addresses as [`Host::addresses`] does, but fails if the name no longer exists.
    /// This is for health checks, because a service that nobody can resolve is not healthy.
    pub async fn addresses_unless_deleted(&self) -> io::Result<Arc<[SocketAddr]>> {
        let addresses = self.addresses().await?;
        match self.lookup.borrow().is_deleted {
            true => Err(io::Error::new(io::ErrorKind::NotFound, "the host name no longer exists")),
            false => Ok(addresses),
        }
    }

    /// Looks the name up again sooner than usual: its server may have moved.
    pub fn refresh_after_failure(&self) {
        self.refresh(AGE_AFTER_FAILURE_MAX);
    }

    /// Moves an address that has worked to the front, so that an unresponsive address does not
    /// delay every connection.
    pub fn prefer(&self, address: SocketAddr) {
        self.lookup.send_modify(|lookup| {
            Arc::make_mut(&mut lookup.addresses).sort_by_key(|known| *known != address);
        });
    }

    fn refresh(&self, age_max: Duration) {
        let is_due = |lookup: &mut Lookup| {
            let is_old = match lookup.began {
                Some(began) => began.elapsed() >= age_max,
                None => lookup.addresses.is_empty(),
            };
            let is_due = is_old && !lookup.is_running;
            if is_due {
                lookup.began = Some(Instant::now());
                lookup.is_running = true;
            }
            is_due
        };
        if self.lookup.send_if_modified(is_due) {
            self.service.start_lookup(self.clone());
        }
    }

    /// Records the result of the lookup that [`NameService::start_lookup`] has started. An error of
    /// the kind [`io::ErrorKind::NotFound`] means that the name does not exist.
    pub fn end_lookup(&self, result: io::Result<Vec<SocketAddr>>) {
        let result = result.and_then(|found| match found.is_empty() {
            true => Err(io::Error::other(format!("{} has no address", self.name))),
            false => Ok(found),
        });
        self.lookup.send_modify(|lookup| {
            lookup.is_running = false;
            match result {
                Ok(found) => {
                    lookup.addresses = in_order(found, &lookup.addresses).into();
                    lookup.error = None;
                    lookup.is_deleted = false;
                }
                Err(error) => {
                    // Without an address, the caller gets the error, and reports it.
                    if lookup.error.is_none() && !lookup.addresses.is_empty() {
                        tracing::warn!(
                            "cannot resolve {}, so its last known addresses are used: {error}",
                            self.name
                        );
                    }
                    lookup.is_deleted |= error.kind() == io::ErrorKind::NotFound;
                    lookup.error = Some(error);
                }
            }
        });
    }
}

/// Puts the known addresses first, in their previous order. New addresses alternate between IPv4
/// and IPv6, because all addresses of one family often fail together.
fn in_order(found: Vec<SocketAddr>, known: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut ordered =
        known.iter().copied().filter(|address| found.contains(address)).collect::<Vec<_>>();
    loop {
        let mut new = found.iter().filter(|address| !ordered.contains(address));
        let is_other_family = |address: &&SocketAddr| {
            ordered.last().is_none_or(|last| last.is_ipv4() != address.is_ipv4())
        };
        match new.clone().find(is_other_family).or_else(|| new.next()).copied() {
            Some(next) => ordered.push(next),
            None => return ordered,
        }
    }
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

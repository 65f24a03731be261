//! Resolves a server's host name, and connects to its addresses.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::env::{ByteStream, ClientEnv};
use super::error::IoError;

/// How long resolved addresses are cached: normally, and after a failed request.
const AGE_MAX: Duration = Duration::from_secs(5);
const AGE_AFTER_FAILURE_MAX: Duration = Duration::from_millis(500);
/// How long to wait for a lookup if there are cached addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// The delay before the next address is tried in parallel with pending attempts (Happy Eyeballs,
/// RFC 8305).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

/// A `HOST:PORT` and its addresses. Clones share them.
///
/// - At most one lookup is in flight, so a resolver that hangs blocks only one thread.
/// - A lookup that fails or hangs leaves the earlier addresses in use.
/// - Addresses keep their order even if the resolver shuffles them, so that a client stays with a
///   working server.
#[derive(Clone, Debug)]
pub(super) struct Host {
    pub name: Arc<str>,
    lookup: watch::Sender<Lookup>,
}

#[derive(Debug)]
struct Lookup {
    /// At least one address, or why there is none.
    found: Result<Arc<[SocketAddr]>, IoError>,
    /// When the last lookup began. `None` if the name is an IP address, or was never looked up.
    began: Option<Instant>,
    is_running: bool,
}

impl Host {
    pub fn new(name: &str) -> Self {
        let found =
            name.parse().map(|address: SocketAddr| Arc::from([address])).map_err(IoError::other);
        Self {
            name: name.into(),
            lookup: watch::Sender::new(Lookup { found, began: None, is_running: false }),
        }
    }

    /// Returns the addresses that are known, without a lookup.
    pub fn known(&self) -> Arc<[SocketAddr]> {
        self.lookup.borrow().found.clone().unwrap_or_default()
    }

    /// Returns the number of addresses that are known, and 1 while there is none.
    pub fn address_count(&self) -> usize {
        self.lookup.borrow().found.as_ref().map_or(1, |found| found.len())
    }

    /// Returns at least one address. The first lookup has no timeout.
    pub async fn addresses(&self) -> Result<Arc<[SocketAddr]>, IoError> {
        self.refresh(AGE_MAX);
        let running = {
            let lookup = self.lookup.borrow();
            lookup.began.filter(|_| lookup.is_running).map(|began| (began, lookup.found.is_ok()))
        };
        if let Some((began, has_addresses)) = running {
            let ended =
                async { drop(self.lookup.subscribe().wait_for(|lookup| !lookup.is_running).await) };
            match has_addresses {
                true => timeout_at(began + REFRESH_TIMEOUT, ended).await.unwrap_or_default(),
                false => ended.await,
            }
        }
        self.lookup.borrow().found.clone()
    }

    /// Looks the name up again sooner than usual: its server may have moved.
    pub fn refresh_after_failure(&self) {
        self.refresh(AGE_AFTER_FAILURE_MAX);
    }

    fn refresh(&self, age_max: Duration) {
        let is_due = |lookup: &mut Lookup| {
            let is_old =
                lookup.began.map_or(lookup.found.is_err(), |began| began.elapsed() >= age_max);
            let is_due = is_old && !lookup.is_running;
            if is_due {
                lookup.began = Some(Instant::now());
                lookup.is_running = true;
            }
            is_due
        };
        if !self.lookup.send_if_modified(is_due) {
            return;
        }
        // Use a plain thread, because the runtime's shutdown would wait for a blocking task.
        let host = self.clone();
        let look_up = move || host.end_lookup(host.name.to_socket_addrs().map(Iterator::collect));
        if let Err(error) = thread::Builder::new().name("quorate-lookup".to_owned()).spawn(look_up)
        {
            self.end_lookup(Err(error));
        }
    }

    fn end_lookup(&self, result: io::Result<Vec<SocketAddr>>) {
        self.lookup.send_modify(|lookup| {
            lookup.is_running = false;
            let known = lookup.found.clone().unwrap_or_default();
            lookup.found = match result {
                Ok(found) if !found.is_empty() => Ok(in_order(found, &known).into()),
                _ if !known.is_empty() => Ok(known),
                Ok(_) => Err(IoError::other(format!("{} has no address", self.name))),
                Err(error) => Err(error.into()),
            };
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

/// Connects to whichever of these addresses accepts first. Earlier ones get a head start.
pub(super) async fn connect_to_any(
    env: &dyn ClientEnv,
    addresses: &[SocketAddr],
) -> io::Result<Pin<Box<dyn ByteStream>>> {
    if let [only] = addresses {
        return env.connect(*only).await;
    }
    let mut untried = addresses.iter().copied();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(env.connect(address));
        }
        match timeout(NEXT_ADDRESS_AFTER, attempts.join_next()).await {
            Ok(Some(ended)) => match ended? {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            },
            Ok(None) => return Err(last_error),
            Err(_) => {}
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

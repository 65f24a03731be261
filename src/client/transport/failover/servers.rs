//! The servers of a client.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::error::Cause;
use crate::event::{ClientEvent, EventHandler, MoveReason};
use crate::transport::access::AccessToken;
use crate::transport::env::ClientEnv;
use crate::transport::server_client::ServerClient;

/// Minimum interval between searches for a sure server, for all requests together and for each
/// stream. It limits futile searches while no server is sure.
pub(crate) const SEARCH_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of leases that are revoked in the background at the same time.
const REVOCATIONS_MAX: usize = 16;
/// Maximum number of releases that are in flight to one server. Each needs a connection.
const RELEASES_MAX: usize = 64;

/// The servers of one cluster, and which of them the client uses. Each address of an endpoint's
/// name is a server.
#[derive(Debug)]
pub(crate) struct Servers {
    endpoints: Vec<NamedServers>,
    /// The seed of the order of a host name's addresses. `None` keeps the resolver's order.
    address_seed: Option<u64>,
    last_good: Mutex<Position>,
    /// The duration of the latest command's successful attempt, or else of its longest attempt.
    command_time: Mutex<Duration>,
    /// True if a request has failed after a timeout, so that the next one has to begin with probes.
    pub(super) needs_probes: AtomicBool,
    /// When a request last waited for a search for a sure server.
    last_delay: Mutex<Option<Instant>>,
    /// The servers that have been reported as lacking a majority since the client last moved.
    without_majority: Mutex<Vec<Position>>,
    /// False while lists are unsure, so that a polling client logs only one warning.
    pub was_list_sure: AtomicBool,
    /// The turns of the revocations in the background, which must not flood a failed cluster.
    pub revocations: Semaphore,
    /// The turns of releases. Each server has its own, so that one that hangs delays no other.
    releases: Mutex<BTreeMap<Position, Arc<Semaphore>>>,
    events: EventHandler,
}

/// The servers behind one endpoint.
#[derive(Debug)]
struct NamedServers {
    named: ServerClient,
    /// A client of each address that has been used, with its connections.
    by_address: Mutex<BTreeMap<SocketAddr, Arc<ServerClient>>>,
}

/// The index of a server. When a host name's addresses change, the index may refer to a different
/// server. This is harmless, because the order is only an optimisation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(super) endpoint: usize,
    pub(super) address: usize,
}

impl Servers {
    pub fn new(callers: Vec<ServerClient>, events: EventHandler) -> Self {
        assert!(!callers.is_empty(), "a client without a server");
        let endpoints =
            callers.into_iter().map(|named| NamedServers { named, by_address: Mutex::default() });
        Self {
            endpoints: endpoints.collect(),
            address_seed: None,
            last_good: Mutex::default(),
            command_time: Mutex::default(),
            needs_probes: AtomicBool::new(false),
            last_delay: Mutex::default(),
            without_majority: Mutex::default(),
            was_list_sure: AtomicBool::new(true),
            revocations: Semaphore::new(REVOCATIONS_MAX),
            releases: Mutex::default(),
            events,
        }
    }

    /// Puts the servers in a random order. A random first server would not be enough, because all
    /// clients of a failed server would move to the same next one.
    pub fn shuffle(&mut self) {
        self.address_seed = Some(self.env().random());
        self.endpoints.sort_by_cached_key(|endpoint| endpoint.named.env().random());
    }

    /// Returns the one of a host name's addresses that a position refers to.
    pub(super) fn address(&self, addresses: &[SocketAddr], at: Position) -> SocketAddr {
        let index = at.address % addresses.len();
        let Some(seed) = self.address_seed else { return addresses[index] };
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let mut shuffled = addresses.to_vec();
        // The resolver has put the address family first that this machine can reach best.
        let is_other_family = |address: &SocketAddr| address.is_ipv4() != addresses[0].is_ipv4();
        shuffled.sort_by_key(|it| (is_other_family(it), hasher.hash_one((seed, it))));
        shuffled[index]
    }

    /// Returns the same servers for another access token, beginning with the one that is in use.
    pub fn with_access_token(&self, token: &AccessToken) -> Self {
        let callers = self.endpoints().map(|caller| caller.with_access_token(token)).collect();
        Self {
            address_seed: self.address_seed,
            last_good: Mutex::new(self.last_good()),
            command_time: Mutex::new(self.command_time()),
            ..Self::new(callers, self.events.clone())
        }
    }

    pub fn env(&self) -> &dyn ClientEnv {
        self.endpoints[0].named.env()
    }

    pub fn events(&self) -> &EventHandler {
        &self.events
    }

    /// Waits until a release may be sent to a server, so that thousands of members that leave
    /// together do not exhaust its connections. Leaves half of the time for the request itself.
    pub async fn release_turn(
        &self,
        at: Position,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Cause> {
        let turns = {
            let mut releases = self.releases.lock().unwrap_or_else(PoisonError::into_inner);
            releases.entry(at).or_insert_with(|| Arc::new(Semaphore::new(RELEASES_MAX))).clone()
        };
        let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let turn = timeout_at(halfway, turns.acquire_owned()).await.map_err(|_| Cause::TimedOut)?;
        Ok(turn.expect("the semaphore is never closed"))
    }

    /// Returns a client of each endpoint, in the configured order.
    pub fn endpoints(&self) -> impl Iterator<Item = &ServerClient> {
        self.endpoints.iter().map(|endpoint| &endpoint.named)
    }

    /// Returns all servers, based on the addresses resolved so far.
    pub fn all(&self) -> Vec<Position> {
        let counts =
            self.endpoints.iter().map(|endpoint| endpoint.named.host().address_count()).enumerate();
        counts
            .flat_map(|(endpoint, count)| {
                (0..count).map(move |address| Position { endpoint, address })
            })
            .collect()
    }

    /// Returns the number of servers, based on the addresses resolved so far.
    pub fn count(&self) -> usize {
        self.endpoints.iter().map(|endpoint| endpoint.named.host().address_count()).sum()
    }

    /// Returns a client of the server at a position. Fails if its host name is not resolved by the
    /// deadline.
    pub async fn caller(
        &self,
        at: Position,
        deadline: Instant,
    ) -> Result<Arc<ServerClient>, Cause> {
        let NamedServers { named, by_address } = &self.endpoints[at.endpoint];
        let found = timeout_at(deadline, named.host().addresses()).await;
        let found =
            found.unwrap_or_else(|_| Err(io::Error::other("the host name lookup timed out")));
        let addresses = found.map_err(|error| Cause::Unreachable(error.into()))?;
        let address = self.address(&addresses, at);
        let mut callers = by_address.lock().unwrap_or_else(PoisonError::into_inner);
        callers.retain(|known, _| addresses.contains(known));
        Ok(callers.entry(address).or_insert_with(|| Arc::new(named.at_address(address))).clone())
    }

    /// Returns the URL of a server for messages, with its address if the name has several.
    pub fn describe(&self, at: Position) -> String {
        let named = &self.endpoints[at.endpoint].named;
        match &*named.host().known() {
            [] | [_] => named.url().to_owned(),
            several => format!("{} at {}", named.url(), self.address(several, at).ip()),
        }
    }

    pub fn describe_all(&self) -> impl Iterator<Item = String> {
        self.all().into_iter().map(|at| self.describe(at))
    }

    /// Returns the server to ask after this one has failed.
    pub fn after(&self, failed: Position) -> Position {
        self.endpoints[failed.endpoint].named.host().refresh_after_failure();
        self.following(failed)
    }

    pub(super) fn following(&self, at: Position) -> Position {
        let host = self.endpoints[at.endpoint].named.host();
        match at.address + 1 {
            address if address < host.address_count() => Position { address, ..at },
            _ => Position { endpoint: (at.endpoint + 1) % self.endpoints.len(), address: 0 },
        }
    }

    /// Returns the server that the next request tries first.
    pub fn last_good(&self) -> Position {
        *self.last_good.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn command_time(&self) -> Duration {
        *self.command_time.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn note_command_time(&self, time: Duration) {
        *self.command_time.lock().unwrap_or_else(PoisonError::into_inner) = time;
    }

    /// Makes future requests start at `to`, unless the client has already left `from`. The
    /// condition prevents a late response from undoing a newer failover.
    pub fn move_on(&self, from: Position, to: Position, reason: MoveReason) {
        let mut last_good = self.last_good.lock().unwrap_or_else(PoisonError::into_inner);
        if *last_good == from && from != to {
            *last_good = to;
            drop(last_good);
            self.without_majority.lock().unwrap_or_else(PoisonError::into_inner).clear();
            self.events.report(ClientEvent::Moved {
                from: self.describe(from),
                to: self.describe(to),
                reason,
            });
        }
    }

    /// Reports, once, that the client is staying with a server that cannot reach a majority.
    pub fn report_no_majority(&self, at: Position) {
        let mut reported = self.without_majority.lock().unwrap_or_else(PoisonError::into_inner);
        if !reported.contains(&at) {
            reported.push(at);
            drop(reported);
            self.events.report(ClientEvent::NoMajority { server: self.describe(at) });
        }
    }

    /// Records that a server reaches a majority, so that the next loss of the majority is reported
    /// again.
    pub fn note_majority(&self, at: Position) {
        self.without_majority
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|reported| *reported != at);
    }

    /// Returns whether a request may wait for a search for a sure server. This is rate-limited,
    /// because other servers may hang.
    pub fn may_delay_request(&self) -> bool {
        let mut last_delay = self.last_delay.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last_delay.is_none_or(|last| last.elapsed() >= SEARCH_PAUSE);
        if is_due {
            *last_delay = Some(Instant::now());
        }
        is_due
    }
}

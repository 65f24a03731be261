//! The servers of a client, and what its requests have learned about them.
//!
//! The application configures *endpoints*, which are URLs. Each address of an endpoint's host name
//! counts as one *server*. The servers form a ring: the addresses of the first endpoint, then those
//! of the second, and so on. A request begins at the server that worked last, and follows the ring.
//!
//! The clones of a client share one [`Servers`], so that a failover helps all later requests.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::error::Cause;
use crate::event::{ClientEvent, EventHandler, MoveReason};
use crate::transport::access::AccessToken;
use crate::transport::env::ClientEnv;
use crate::transport::server_client::ServerClient;
use crate::transport::shared_stream::SharedStreams;

/// Minimum interval between searches for a sure server, for all requests together and for each
/// stream. It limits futile searches while no server is sure.
pub(crate) const SEARCH_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of leases that are revoked in the background at the same time.
const REVOCATIONS_MAX: usize = 16;
/// Maximum number of releases that are in flight to one server. Each needs a connection.
const RELEASES_MAX: usize = 64;

/// The servers of one cluster, and which of them the client uses.
///
/// No lock is held while an event is reported, because the application's handler may use the
/// client.
#[derive(Debug)]
pub(crate) struct Servers {
    /// The endpoints in the order in which they are tried. There is at least one.
    endpoints: Vec<EndpointServers>,
    /// The seed of the order of a host name's addresses. `None` keeps the resolver's order.
    address_seed: Option<u64>,
    /// The server that the next request tries first.
    last_good: Mutex<ServerPosition>,
    /// The duration of the latest command's successful attempt, or else of its longest attempt.
    command_time: Mutex<Duration>,
    /// The duration of the latest request, unless a server could hold it.
    pub(super) request_time: Mutex<Option<Duration>>,
    /// True if a request has failed after a timeout, so that the next one has to begin with probes.
    pub(super) next_request_probes: AtomicBool,
    /// The time at which a request last waited for a search for a sure server.
    last_delay: Mutex<Option<Instant>>,
    /// The servers that have been reported as lacking a majority since the client last moved.
    without_majority: Mutex<Vec<ServerPosition>>,
    /// False while lists are unsure, so that a polling client logs only one warning.
    pub was_list_sure: AtomicBool,
    /// The limit on revocations in the background, which must not flood a failed cluster.
    pub revocations: Semaphore,
    /// The limit on releases for each server, so that a server that hangs delays no other.
    releases: Mutex<BTreeMap<ServerPosition, Arc<Semaphore>>>,
    pub shared_streams: SharedStreams,
    events: EventHandler,
}

/// The servers behind one endpoint.
#[derive(Debug)]
struct EndpointServers {
    /// A client of the endpoint's host name, which connects to any of its addresses.
    named: ServerClient,
    /// A client of each address that has been used, with its connections.
    by_address: Mutex<BTreeMap<SocketAddr, Arc<ServerClient>>>,
}

/// A place in the ring of servers: the index of an endpoint, and of one of its addresses.
///
/// When a host name's addresses change, a position may refer to a different server. This is
/// harmless, because the order is only an optimisation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServerPosition {
    pub(super) endpoint: usize,
    pub(super) address: usize,
}

impl Servers {
    pub fn new(clients: Vec<ServerClient>, events: EventHandler) -> Self {
        assert!(!clients.is_empty(), "a client without a server");
        let endpoints = clients
            .into_iter()
            .map(|named| EndpointServers { named, by_address: Mutex::default() });
        Self {
            endpoints: endpoints.collect(),
            address_seed: None,
            last_good: Mutex::default(),
            command_time: Mutex::default(),
            request_time: Mutex::default(),
            next_request_probes: AtomicBool::new(false),
            last_delay: Mutex::default(),
            without_majority: Mutex::default(),
            was_list_sure: AtomicBool::new(true),
            revocations: Semaphore::new(REVOCATIONS_MAX),
            releases: Mutex::default(),
            shared_streams: SharedStreams::default(),
            events,
        }
    }

    /// Puts the servers in a random order. A random first server would not be enough, because all
    /// clients of a failed server would move to the same next one.
    pub fn shuffle(&mut self) {
        self.address_seed = Some(self.env().random());
        self.endpoints.sort_by_cached_key(|endpoint| endpoint.named.env().random());
    }

    /// Returns the same servers for another access token, beginning with the one that is in use.
    pub fn with_access_token(&self, token: &AccessToken) -> Self {
        let clients = self.endpoints().map(|client| client.with_access_token(token)).collect();
        Self {
            address_seed: self.address_seed,
            last_good: Mutex::new(self.last_good()),
            command_time: Mutex::new(self.command_time()),
            request_time: Mutex::new(*self.request_time.lock()),
            ..Self::new(clients, self.events.clone())
        }
    }

    pub fn env(&self) -> &dyn ClientEnv {
        self.endpoints[0].named.env()
    }

    pub fn events(&self) -> &EventHandler {
        &self.events
    }
}

/// The ring of servers.
impl Servers {
    /// Returns a client of each endpoint, in the order in which they are tried.
    pub fn endpoints(&self) -> impl Iterator<Item = &ServerClient> {
        self.endpoints.iter().map(|endpoint| &endpoint.named)
    }

    /// Returns all servers, based on the addresses resolved so far.
    pub fn all(&self) -> Vec<ServerPosition> {
        let mut all = Vec::new();
        for (endpoint, client) in self.endpoints().enumerate() {
            for address in 0..client.host().address_count() {
                all.push(ServerPosition { endpoint, address });
            }
        }
        all
    }

    /// Returns the number of servers, based on the addresses resolved so far.
    pub fn count(&self) -> usize {
        self.endpoints().map(|client| client.host().address_count()).sum()
    }

    /// Returns a client of the server at a position. Fails if its host name is not resolved by the
    /// deadline.
    pub async fn client_at(
        &self,
        at: ServerPosition,
        deadline: Instant,
    ) -> Result<Arc<ServerClient>, Cause> {
        let EndpointServers { named, by_address } = &self.endpoints[at.endpoint];
        let lookup = match timeout_at(deadline, named.host().addresses()).await {
            Ok(lookup) => lookup,
            Err(_) => Err(io::Error::other("the host name lookup timed out")),
        };
        let addresses = lookup.map_err(|error| Cause::Unreachable(error.into()))?;
        let address = self.address(&addresses, at);

        // Forget the clients of the addresses that the host name no longer has.
        let mut clients = by_address.lock();
        clients.retain(|known, _| addresses.contains(known));
        let client = clients.entry(address).or_insert_with(|| Arc::new(named.at_address(address)));
        Ok(client.clone())
    }

    /// Picks the address that a position refers to, among the addresses of its host name.
    pub(super) fn address(&self, addresses: &[SocketAddr], at: ServerPosition) -> SocketAddr {
        // The host name may have lost addresses since the position was chosen.
        let index = at.address % addresses.len();
        let Some(seed) = self.address_seed else { return addresses[index] };

        // Sorting by a seeded hash gives a random order that is the same on every call. The address
        // family that the resolver has put first stays first, because this machine reaches it best.
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let mut shuffled = addresses.to_vec();
        shuffled.sort_by_key(|address| {
            let is_other_family = address.is_ipv4() != addresses[0].is_ipv4();
            (is_other_family, hasher.hash_one((seed, address)))
        });
        shuffled[index]
    }

    /// Returns the URL of a server for messages, with its address if the name has several.
    pub fn describe(&self, at: ServerPosition) -> String {
        let named = &self.endpoints[at.endpoint].named;
        match &*named.host().known() {
            [] | [_] => named.url().to_owned(),
            several => format!("{} at {}", named.url(), self.address(several, at).ip()),
        }
    }

    pub fn describe_all(&self) -> impl Iterator<Item = String> {
        self.all().into_iter().map(|at| self.describe(at))
    }

    /// Returns the server to ask after this one has failed. Also has the host name of the failed
    /// server looked up again, because the server may have moved.
    pub fn after(&self, failed: ServerPosition) -> ServerPosition {
        self.endpoints[failed.endpoint].named.host().refresh_after_failure();
        self.following(failed)
    }

    /// Returns the next server in the ring.
    pub(super) fn following(&self, at: ServerPosition) -> ServerPosition {
        let host = self.endpoints[at.endpoint].named.host();
        if at.address + 1 < host.address_count() {
            ServerPosition { endpoint: at.endpoint, address: at.address + 1 }
        } else {
            ServerPosition { endpoint: (at.endpoint + 1) % self.endpoints.len(), address: 0 }
        }
    }
}

/// The state that one request leaves for the others.
impl Servers {
    pub fn last_good(&self) -> ServerPosition {
        *self.last_good.lock()
    }

    pub(super) fn command_time(&self) -> Duration {
        *self.command_time.lock()
    }

    pub fn note_command_time(&self, time: Duration) {
        *self.command_time.lock() = time;
    }

    /// Makes future requests start at `to`, unless the client has already left `from`. The
    /// condition prevents a late response from undoing a newer failover.
    pub fn move_on(&self, from: ServerPosition, to: ServerPosition, reason: MoveReason) {
        let mut last_good = self.last_good.lock();
        if *last_good != from || from == to {
            return;
        }
        *last_good = to;
        drop(last_good);

        self.without_majority.lock().clear();
        let event = ClientEvent::Moved { from: self.describe(from), to: self.describe(to), reason };
        self.events.report(event);
    }

    /// Reports, once, that the client is staying with a server that cannot reach a majority.
    pub fn report_no_majority(&self, at: ServerPosition) {
        let mut reported = self.without_majority.lock();
        if !reported.contains(&at) {
            reported.push(at);
            drop(reported);
            self.events.report(ClientEvent::NoMajority { server: self.describe(at) });
        }
    }

    /// Records that a server reaches a majority, so that the next loss of the majority is reported
    /// again.
    pub fn note_majority(&self, at: ServerPosition) {
        self.without_majority.lock().retain(|reported| *reported != at);
    }

    /// Returns whether a request may wait for a search for a sure server, and if so, counts that
    /// wait. At most one request waits in each [`SEARCH_PAUSE`], because other servers may hang.
    pub fn may_delay_request(&self) -> bool {
        let mut last_delay = self.last_delay.lock();
        let is_due = last_delay.is_none_or(|last| last.elapsed() >= SEARCH_PAUSE);
        if is_due {
            *last_delay = Some(Instant::now());
        }
        is_due
    }

    /// Waits until a release may be sent to a server, so that thousands of members that leave
    /// together do not exhaust its connections. Leaves half of the time for the request itself.
    /// Dropping the permit lets the next release through.
    pub async fn release_turn(
        &self,
        at: ServerPosition,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Cause> {
        let turns = {
            let mut releases = self.releases.lock();
            releases.entry(at).or_insert_with(|| Arc::new(Semaphore::new(RELEASES_MAX))).clone()
        };

        let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let turn = timeout_at(halfway, turns.acquire_owned()).await.map_err(|_| Cause::TimedOut)?;
        Ok(turn.expect("the semaphore is never closed"))
    }
}

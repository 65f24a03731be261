//! Failover: which server a request tries next, and whether it may be retried.

mod responsive;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_api::{CodeKind, FailureReason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use self::responsive::PROBE_DELAY;
use super::access::AccessToken;
use super::agreement::{Agreement, CONFIRM_TIMEOUT};
use super::backoff::Backoff;
use super::call::Resend;
use super::env::ClientEnv;
use super::server_client::ServerClient;
use crate::error::{Cause, Causes, CommandError, Error};
use crate::event::{ClientEvent, EventHandler, MoveReason};

/// The remaining time is not split if an attempt would get less than this.
const SPLIT_MIN: Duration = Duration::from_millis(100);
/// The number of rounds after which a request fails if it has reached only servers of other
/// clusters. One round is not enough, because an endpoint may be a load balancer.
const WRONG_CLUSTER_ROUNDS: usize = 3;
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
    needs_probes: AtomicBool,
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
    endpoint: usize,
    address: usize,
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
    fn address(&self, addresses: &[SocketAddr], at: Position) -> SocketAddr {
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

    fn following(&self, at: Position) -> Position {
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

    fn command_time(&self) -> Duration {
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

    /// Starts the attempts of one request. With `once`, no server is tried twice.
    pub fn attempts(&self, timeout: Duration, resend: Resend, once: bool) -> Attempts<'_> {
        let first = self.last_good();
        let begins_with_probes = self.needs_probes.load(Relaxed);

        Attempts {
            servers: self,
            deadline: Instant::now() + timeout,
            resend,
            once,
            first,
            at: first,
            backoff: Backoff::default(),
            failures: Vec::new(),
            agreement: Agreement::default(),
            rejected_at: None,
            begins_with_probes,
            needs_probes: begins_with_probes,
            has_timed_out: false,
        }
    }
}

/// The attempts of one request.
#[derive(Debug)]
pub(crate) struct Attempts<'s> {
    servers: &'s Servers,
    deadline: Instant,
    resend: Resend,
    once: bool,
    first: Position,
    at: Position,
    backoff: Backoff,
    /// The most important failure of each server, in the order in which they were tried.
    failures: Vec<(String, Failure)>,
    agreement: Agreement,
    /// The latest server that has rejected the client (protocol H9).
    rejected_at: Option<Position>,
    begins_with_probes: bool,
    /// True if the next attempt follows a timeout.
    needs_probes: bool,
    has_timed_out: bool,
}

#[derive(Clone, Debug)]
struct Failure {
    /// The server may have applied the request.
    may_be_applied: bool,
    cause: Cause,
}

impl Failure {
    fn of(error: CommandError) -> Self {
        match error {
            CommandError::NotApplied(cause) => Self { may_be_applied: false, cause },
            CommandError::Unknown(cause) => Self { may_be_applied: true, cause },
        }
    }

    fn rank(&self) -> (bool, u8) {
        (self.may_be_applied, self.cause.rank())
    }
}

/// A server to try, and the timeouts of that attempt.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub caller: Arc<ServerClient>,
    pub timeout: Duration,
    pub connect_timeout: Duration,
}

impl Attempts<'_> {
    /// Returns the next attempt to make, or why the server cannot be asked.
    pub async fn next(&mut self) -> Result<Attempt, Cause> {
        // A rejection becomes final only after every server was asked, so none may be skipped.
        let is_confirming = self.agreement.is_pending();
        if self.needs_probes && !is_confirming && !self.replaces_probe() {
            self.skip_silent_servers().await;
        }

        let limit = || if is_confirming { self.share().min(CONFIRM_TIMEOUT) } else { self.share() };
        let caller = self.servers.caller(self.at, Instant::now() + limit()).await?;

        // Probe first, because a frozen server still accepts connections and would leave the
        // outcome unknown.
        let is_doubtful = self.resend == Resend::IfNotApplied
            && self.servers.count() > 1
            && !caller.has_responded_recently();
        if is_confirming || is_doubtful {
            caller.get("/livez", limit()).await?;
        }

        // A request that cannot be retried gets all the remaining time once it is sent.
        let share = self.share();
        let timeout = if self.resend == Resend::IfNotApplied { self.left() } else { share };
        Ok(Attempt { caller, timeout, connect_timeout: share })
    }

    /// Returns whether the next attempt is a keep-alive that gets only the head start of a probe.
    /// A server may respond to probes and still be unable to renew a lease (protocol H10).
    fn replaces_probe(&self) -> bool {
        let is_slow_keep_alive = self.resend == Resend::Promptly && self.has_timed_out;
        let untried = self.servers.count().saturating_sub(self.backoff.attempts);
        is_slow_keep_alive && untried > 1 && !self.agreement.is_pending()
    }

    /// Advances to the first server of this round that responds to a probe, if there is one.
    async fn skip_silent_servers(&mut self) {
        // If all servers are slow, the first attempt needs most of the request's time.
        let is_first_attempt = self.failures.is_empty();
        let limit = if is_first_attempt { self.left() / 6 } else { self.left() / 2 };
        self.at = self.servers.skip_silent(self.at, &mut self.backoff, limit).await;

        // Other requests must not stop probing before they would begin at the responsive server.
        if self.begins_with_probes {
            self.prefer(self.at);
            self.first = self.at;
            self.servers.needs_probes.store(false, Relaxed);
        }
    }

    /// Makes future requests start at a server, unless another request has moved the client.
    pub fn prefer(&self, server: Position) {
        self.servers.move_on(self.first, server, MoveReason::Failed);
    }

    /// Returns the server of the latest attempt.
    pub fn server(&self) -> Position {
        self.at
    }

    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the time budget for one server, so that an unresponsive server leaves time for the
    /// others. An attempt that will be cancelled gets enough time for a distant server.
    fn share(&self) -> Duration {
        let left = self.left();
        if self.servers.count() == 1 || left <= 2 * SPLIT_MIN {
            left
        } else if self.replaces_probe() {
            PROBE_DELAY
        } else if self.resend.is_hedged() {
            left / 2
        } else {
            (2 * self.servers.command_time()).clamp(left / 2, left)
        }
    }

    /// Records the result of an attempt. Returns the result of the whole request, or `None` to try
    /// again.
    pub async fn finish<T>(&mut self, result: Result<T, CommandError>) -> Option<Result<T, Error>> {
        let failure = match result {
            Ok(value) => {
                self.prefer(self.at);
                return Some(Ok(value));
            }
            Err(error) => Failure::of(error),
        };

        self.agreement.record(self.servers.describe(self.at), &failure.cause);
        if failure.cause.is_local_rejection() {
            self.rejected_at = Some(self.at);
        }
        let is_unanimous = self.agreement.unanimous(self.servers.describe_all()).is_some();
        let may_resend = self.may_resend(&failure) && !is_unanimous;

        self.backoff.is_overloaded = self.resend != Resend::Promptly
            && failure.cause == Cause::Server(FailureReason::Overloaded);
        let is_silent = is_timeout(&failure.cause);
        self.needs_probes = is_silent;
        self.has_timed_out |= is_silent;
        self.record(self.at, failure);
        if may_resend && self.next_server().await {
            return None;
        }

        // Requests that keep failing take turns at probing, because on a slow network a request may
        // need all of its time.
        if self.has_timed_out && !self.begins_with_probes {
            self.servers.needs_probes.store(true, Relaxed);
        }

        if is_unanimous && let Some(rejecting) = self.rejected_at {
            // A write that reaches a silent server first has an unknown outcome, so a caller that
            // retries would never learn that it is rejected.
            self.prefer(rejecting);
        } else if is_silent || self.left().is_zero() {
            // Otherwise every request would spend most of its time at the same slow server.
            let failed = if may_resend { self.first } else { self.at };
            self.servers.move_on(failed, self.servers.after(failed), MoveReason::Failed);
        }
        Some(Err(self.error()))
    }

    fn may_resend(&self, failure: &Failure) -> bool {
        if failure.cause.is_local_rejection() {
            return true;
        }

        // All servers hold the same data, so the next one is full, too.
        if failure.cause == Cause::Server(FailureReason::Full) || !is_temporary(&failure.cause) {
            return false;
        }

        match self.resend {
            Resend::IfNotApplied => !failure.may_be_applied,
            Resend::Always | Resend::Hedged | Resend::Promptly => true,
            Resend::UntilRejected => !failure.cause.is_rejected_by_cluster(),
        }
    }

    /// Records the failure of an attempt that was still under way when the next one began.
    pub fn record_late(&mut self, at: Position, error: CommandError) {
        self.record(at, Failure::of(error));
    }

    fn record(&mut self, at: Position, failure: Failure) {
        let server = self.servers.describe(at);
        // The last attempt is cut short by the deadline, and explains less than an earlier one.
        let is_last = self.left().is_zero();
        match self.failures.iter_mut().find(|(known, _)| *known == server) {
            Some((_, known))
                if known.rank() > failure.rank() || (is_last && known.rank() == failure.rank()) => {
            }
            Some((_, known)) => *known = failure,
            None => self.failures.push((server, failure)),
        }
    }

    /// Combines the failures. If any attempt may have been applied, the outcome is unknown
    /// (protocol C3).
    pub fn error(&self) -> Error {
        let mut failures = self.failures.clone();
        failures.sort_by_key(|(_, failure)| Reverse(failure.rank()));
        let may_be_applied = failures.iter().any(|(_, failure)| failure.may_be_applied);
        let causes = Causes::of_all(
            failures.into_iter().map(|(server, failure)| (server, failure.cause)).collect(),
        );
        if may_be_applied { Error::Unknown(causes) } else { Error::NotApplied(causes) }
    }

    /// Advances to the next server, with a backoff once all have been tried. Returns false if no
    /// time or no server is left.
    async fn next_server(&mut self) -> bool {
        let count = self.servers.count();
        let pause = self.backoff.next(count, self.servers.env());
        if (self.once && self.backoff.all_were_tried(count)) || pause >= self.left() {
            return false;
        }
        let is_misdirected =
            self.failures.iter().all(|(_, failure)| failure.cause.is_wrong_cluster());
        if is_misdirected && self.backoff.attempts >= WRONG_CLUSTER_ROUNDS * count {
            return false;
        }
        sleep(pause).await;
        self.at = self.servers.after(self.at);
        true
    }
}

/// Returns whether a server has left a request or a new connection without a response.
pub(crate) fn is_timeout(cause: &Cause) -> bool {
    match cause {
        Cause::Unreachable(error) => error.kind() == io::ErrorKind::TimedOut,
        _ => *cause == Cause::TimedOut,
    }
}

/// Returns whether another server, or the same server later, may respond differently.
pub(crate) fn is_temporary(cause: &Cause) -> bool {
    match cause {
        Cause::Unreachable(_)
        | Cause::Lost(_)
        | Cause::TimedOut
        | Cause::InvalidResponse(_)
        | Cause::Server(_) => true,
        Cause::Rejected { code, .. } => match code.row().kind {
            CodeKind::Deferral | CodeKind::Failure => true,
            CodeKind::Rejection | CodeKind::RequestError => false,
        },
    }
}

#[cfg(test)]
mod tests;

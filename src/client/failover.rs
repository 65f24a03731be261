//! Failover: which server a request tries next, and whether it may be retried.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_api::{CodeKind, FailureReason};
use tokio::time::{Instant, sleep, timeout_at};

use super::access::AccessToken;
use super::agreement::{Agreement, CONFIRM_TIMEOUT};
use super::backoff::Backoff;
use super::call::Resend;
use super::env::ClientEnv;
use super::error::{Cause, Causes, CommandError, Error};
use super::event::{ClientEvent, EventHandler, MoveReason};
use super::server_client::ServerClient;

/// The remaining time is not split if an attempt would get less than this.
const SPLIT_MIN: Duration = Duration::from_millis(100);
/// The number of rounds after which a request fails if it has reached only servers of other
/// clusters. One round is not enough, because an endpoint may be a load balancer.
const WRONG_CLUSTER_ROUNDS: usize = 3;
/// Minimum interval between searches for a sure server, for all requests together and for each
/// stream. It limits futile searches while no server is sure.
pub(super) const SEARCH_PAUSE: Duration = Duration::from_secs(2);

/// The servers of one cluster, and which of them the client uses. Each address of an endpoint's
/// name is a server.
#[derive(Debug)]
pub(super) struct Servers {
    endpoints: Vec<NamedServers>,
    /// The seed of the order of a host name's addresses. `None` keeps the resolver's order.
    address_seed: Option<u64>,
    last_good: Mutex<Position>,
    /// When a request last waited for a search for a sure server.
    last_delay: Mutex<Option<Instant>>,
    /// The servers that have been reported as lacking a majority since the client last moved.
    without_majority: Mutex<Vec<Position>>,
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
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
            last_delay: Mutex::default(),
            without_majority: Mutex::default(),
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
            ..Self::new(callers, self.events.clone())
        }
    }

    pub fn env(&self) -> &dyn ClientEnv {
        self.endpoints[0].named.env()
    }

    pub fn events(&self) -> &EventHandler {
        &self.events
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
        let host = self.endpoints[failed.endpoint].named.host();
        host.refresh_after_failure();
        match failed.address + 1 {
            address if address < host.address_count() => Position { address, ..failed },
            _ => Position { endpoint: (failed.endpoint + 1) % self.endpoints.len(), address: 0 },
        }
    }

    /// Returns the server that the next request tries first.
    pub fn last_good(&self) -> Position {
        *self.last_good.lock().unwrap_or_else(PoisonError::into_inner)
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
        }
    }
}

/// The attempts of one request.
#[derive(Debug)]
pub(super) struct Attempts<'s> {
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
}

#[derive(Debug)]
struct Failure {
    /// The server may have applied the request.
    may_be_applied: bool,
    cause: Cause,
}

impl Failure {
    fn rank(&self) -> (bool, u8) {
        (self.may_be_applied, self.cause.rank())
    }
}

/// A server to try, and the timeouts of that attempt.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub caller: Arc<ServerClient>,
    pub timeout: Duration,
    pub connect_timeout: Duration,
}

impl Attempts<'_> {
    /// Returns the next attempt to make, or why the server cannot be asked.
    pub async fn next(&self) -> Result<Attempt, Cause> {
        let is_confirming = self.agreement.is_pending();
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
        let share = self.share();
        // A request that cannot be retried gets all the remaining time once it is sent.
        let timeout = if self.resend == Resend::IfNotApplied { self.left() } else { share };
        Ok(Attempt { caller, timeout, connect_timeout: share })
    }

    /// Returns the server of the latest attempt.
    pub fn server(&self) -> Position {
        self.at
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the time budget for one server, so that an unresponsive server leaves time for the
    /// others.
    fn share(&self) -> Duration {
        let left = self.left();
        if self.servers.count() > 1 && left > 2 * SPLIT_MIN { left / 2 } else { left }
    }

    /// Records the result of an attempt. Returns the result of the whole request, or `None` to try
    /// again.
    pub async fn finish<T>(&mut self, result: Result<T, CommandError>) -> Option<Result<T, Error>> {
        let failure = match result {
            Ok(value) => {
                self.servers.move_on(self.first, self.at, MoveReason::Failed);
                return Some(Ok(value));
            }
            Err(CommandError::NotApplied(cause)) => Failure { may_be_applied: false, cause },
            Err(CommandError::Unknown(cause)) => Failure { may_be_applied: true, cause },
        };
        let may_resend = match self.resend {
            Resend::IfNotApplied => !failure.may_be_applied,
            Resend::Always | Resend::Promptly => true,
            Resend::UntilRejected => !failure.cause.is_rejected_by_cluster(),
        } && is_temporary(&failure.cause);
        // All servers hold the same data, so the next one is full, too.
        let may_resend = may_resend && failure.cause != Cause::Server(FailureReason::Full);
        self.agreement.record(self.servers.describe(self.at), &failure.cause);
        let may_resend = (may_resend || failure.cause.is_local_rejection())
            && self.agreement.unanimous(self.servers.describe_all()).is_none();
        self.backoff.is_overloaded = self.resend != Resend::Promptly
            && failure.cause == Cause::Server(FailureReason::Overloaded);
        let is_silent = failure.cause == Cause::TimedOut;
        let server = self.servers.describe(self.at);
        // The last attempt is cut short by the deadline, and explains less than an earlier one.
        let is_last = self.left().is_zero();
        match self.failures.iter_mut().find(|(known, _)| *known == server) {
            Some((_, known))
                if known.rank() > failure.rank() || (is_last && known.rank() == failure.rank()) => {
            }
            Some((_, known)) => *known = failure,
            None => self.failures.push((server, failure)),
        }
        if may_resend && self.next_server().await {
            return None;
        }
        // Otherwise all non-idempotent requests would keep going to a frozen server.
        if is_silent {
            self.servers.move_on(self.at, self.servers.after(self.at), MoveReason::Failed);
        }
        Some(Err(self.error()))
    }

    /// Combines the failures. If any attempt may have been applied, the outcome is unknown
    /// (protocol C3).
    fn error(&mut self) -> Error {
        let mut failures = std::mem::take(&mut self.failures);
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

/// Returns whether another server, or the same server later, may respond differently.
pub(super) fn is_temporary(cause: &Cause) -> bool {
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
mod tests {
    use quorate_api::Code;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::IoError;
    use crate::backoff::{PAUSE_MAX, PAUSE_MIN};

    const LONG: Duration = Duration::from_secs(60);

    fn servers(count: usize) -> Servers {
        let callers =
            (1..=count).map(|port| ServerClient::new(&format!("http://127.0.0.1:{port}")).unwrap());
        Servers::new(callers.collect(), EventHandler::default())
    }

    fn not_applied<T>() -> Result<T, CommandError> {
        Err(CommandError::NotApplied(Cause::Server(FailureReason::NoLeader)))
    }

    fn unknown<T>() -> Result<T, CommandError> {
        Err(CommandError::Unknown(Cause::Lost(IoError::other("gone"))))
    }

    fn rejected<T>(code: Code) -> Result<T, CommandError> {
        Err(CommandError::NotApplied(Cause::Rejected { code, detail: String::new() }))
    }

    /// Names the result of a request. Returns `None` if another attempt follows.
    fn kind(result: Option<Result<(), Error>>) -> Option<&'static str> {
        Some(match result? {
            Ok(()) => "ok",
            Err(Error::NotApplied(_)) => "not applied",
            Err(Error::Unknown(_)) => "unknown",
            Err(_) => "another",
        })
    }

    #[tokio::test]
    async fn a_request_with_an_unknown_outcome_is_retried_only_if_it_is_idempotent() {
        let servers = servers(3);
        assert_eq!(
            kind(servers.attempts(LONG, Resend::IfNotApplied, false).finish(unknown()).await),
            Some("unknown")
        );
        assert_eq!(
            kind(servers.attempts(LONG, Resend::Always, false).finish(unknown()).await),
            None
        );
        assert_eq!(
            kind(servers.attempts(LONG, Resend::IfNotApplied, false).finish(not_applied()).await),
            None
        );
    }

    #[tokio::test]
    async fn one_unknown_attempt_makes_the_result_unknown_despite_later_failures() {
        let servers = servers(2);
        let mut attempts = servers.attempts(Duration::from_millis(200), Resend::Always, false);
        assert_eq!(attempts.finish::<()>(unknown()).await, None);
        let result = loop {
            if let Some(result) = attempts.finish::<()>(not_applied()).await {
                break result;
            }
        };
        let Err(Error::Unknown(causes)) = result else { panic!("{result:?}") };
        assert_eq!(
            causes.first(),
            &Cause::Lost(IoError::other("gone")),
            "the reason why the result is unknown"
        );
    }

    #[tokio::test]
    async fn a_rejection_ends_a_change_of_the_cluster_but_does_not_hide_an_unknown_attempt() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::UntilRejected, false);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        let Some(Err(Error::NotApplied(causes))) =
            attempts.finish::<()>(rejected(Code::NodeBehind)).await
        else {
            panic!("a rejection ends the call")
        };
        assert!(matches!(causes.first(), Cause::Rejected { .. }));
        let mut attempts = servers.attempts(LONG, Resend::UntilRejected, false);
        assert_eq!(attempts.finish::<()>(unknown()).await, None);
        assert_eq!(kind(attempts.finish(rejected(Code::ChangeUnderWay)).await), Some("unknown"));
    }

    #[tokio::test]
    async fn each_server_has_its_own_cause_and_the_most_important_comes_first() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::Always, true);
        let rejected = || Cause::Unreachable(IoError::other("refused"));
        let causes = [rejected(), Cause::Server(FailureReason::NoQuorum), rejected()];
        let mut result = None;
        for cause in causes {
            assert_eq!(result, None);
            result = attempts.finish::<()>(Err(CommandError::NotApplied(cause))).await;
        }
        let Some(Err(Error::NotApplied(causes))) = result else { panic!("{result:?}") };
        let by_server = causes
            .by_server()
            .iter()
            .map(|(url, cause)| (url.as_str(), cause.clone()))
            .collect::<Vec<_>>();
        let expected = [
            ("http://127.0.0.1:2", Cause::Server(FailureReason::NoQuorum)),
            ("http://127.0.0.1:1", rejected()),
            ("http://127.0.0.1:3", rejected()),
        ];
        assert_eq!(by_server, expected);
    }

    #[tokio::test]
    async fn a_request_that_every_server_would_reject_is_sent_once() {
        let servers = servers(3);
        let result =
            servers.attempts(LONG, Resend::Always, false).finish(rejected(Code::TooLarge)).await;
        assert_eq!(kind(result), Some("not applied"));
    }

    #[tokio::test]
    async fn a_rejection_of_the_client_is_final_only_if_all_responding_servers_agree() {
        let servers = servers(3);
        let down = || Err(CommandError::NotApplied(Cause::Unreachable(IoError::other("refused"))));
        for code in [Code::Unauthorized, Code::Forbidden, Code::UnknownHost] {
            for resend in [Resend::IfNotApplied, Resend::Always, Resend::UntilRejected] {
                let mut attempts = servers.attempts(LONG, resend, false);
                // A failure before the first rejection does not count.
                for failure in [down(), rejected(code), down()] {
                    assert_eq!(attempts.finish::<()>(failure).await, None);
                }
                let error = attempts.finish::<()>(down()).await.unwrap().unwrap_err();
                assert!(matches!(error, Error::NotApplied(_)) && !error.is_transient(), "{error}");
            }

            // A server without a leader has accepted the client, so waiting may help.
            let mut attempts = servers.attempts(LONG, Resend::Always, true);
            for failure in [rejected(code), not_applied()] {
                assert_eq!(attempts.finish::<()>(failure).await, None);
            }
            let error = attempts.finish::<()>(rejected(code)).await.unwrap().unwrap_err();
            assert!(error.is_transient(), "{error}");

            let mut attempts = servers.attempts(LONG, Resend::Always, false);
            for failure in [rejected(code), unknown()] {
                assert_eq!(attempts.finish::<()>(failure).await, None);
            }
            assert_eq!(kind(attempts.finish(rejected(code)).await), Some("unknown"));
        }
    }

    #[tokio::test]
    async fn the_server_that_responded_is_tried_first_the_next_time() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::Always, false);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        assert_eq!(attempts.finish(Ok(())).await, Some(Ok(())));
        assert_eq!(servers.last_good().endpoint, 1);
    }

    #[tokio::test]
    async fn a_late_response_does_not_undo_a_failover() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::Always, false);
        servers.move_on(servers.all()[0], servers.all()[2], MoveReason::Unsure);
        assert_eq!(attempts.finish(Ok(())).await, Some(Ok(())));
        assert_eq!(servers.last_good().endpoint, 2);
    }

    #[tokio::test]
    async fn after_a_timeout_the_next_request_starts_at_another_server() {
        let servers = servers(3);
        let silent = Err(CommandError::Unknown(Cause::TimedOut));
        assert_eq!(
            kind(servers.attempts(LONG, Resend::IfNotApplied, false).finish(silent).await),
            Some("unknown")
        );
        assert_eq!(servers.last_good().endpoint, 1);
    }

    #[tokio::test]
    async fn a_request_without_retries_fails_after_the_last_server() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::Always, true);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        assert_eq!(kind(attempts.finish(not_applied()).await), Some("not applied"));
    }

    #[tokio::test]
    async fn a_silent_server_does_not_use_up_the_time_of_the_others() {
        let all = Duration::from_secs(60);
        let half = Duration::from_secs(30);
        let attempt = servers(3).attempts(all, Resend::Always, false).next().await.unwrap();
        assert!(attempt.timeout <= half && attempt.connect_timeout <= half);
        assert!(
            servers(1).attempts(all, Resend::Always, false).next().await.unwrap().timeout > half
        );

        // A non-idempotent request gets all the time, but only at a server that responds to the
        // probe.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let several = Servers::new(
            [&url, &url].map(|url| ServerClient::new(url).unwrap()).into(),
            EventHandler::default(),
        );
        let response = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
            socket
                .write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
                .await
                .unwrap();
        };
        let attempts = several.attempts(all, Resend::IfNotApplied, false);
        let attempt = tokio::join!(attempts.next(), response).0.unwrap();
        assert!(attempt.timeout > half && attempt.connect_timeout <= half);
        several.move_on(
            several.last_good(),
            several.after(several.last_good()),
            MoveReason::Failed,
        );
        assert!(several.attempts(SPLIT_MIN, Resend::IfNotApplied, false).next().await.is_err());
    }

    #[tokio::test]
    async fn overloaded_servers_get_the_longest_backoff_except_from_keep_alives() {
        let servers = servers(2);
        for (resend, pauses) in [
            (Resend::Always, PAUSE_MAX / 2..=PAUSE_MAX),
            (Resend::Promptly, PAUSE_MIN / 2..=PAUSE_MIN),
        ] {
            let mut attempts = servers.attempts(LONG, resend, false);
            let overloaded = CommandError::NotApplied(Cause::Server(FailureReason::Overloaded));
            assert_eq!(attempts.finish::<()>(Err(overloaded)).await, None);
            assert_ne!(attempts.server(), attempts.first);
            assert!(pauses.contains(&attempts.backoff.next(2, servers.env())), "{resend:?}");
        }
    }

    #[test]
    fn shuffled_clients_use_every_order_of_a_names_addresses() {
        let addresses = [1, 2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 1)));
        let mut servers = servers(1);
        let orders = (0..500).map(|_| {
            servers.shuffle();
            [0, 1, 2].map(|address| servers.address(&addresses, Position { endpoint: 0, address }))
        });
        assert_eq!(std::collections::BTreeSet::from_iter(orders).len(), 6);
    }

    #[test]
    fn backoff_starts_after_a_full_round_and_grows_to_a_limit() {
        let mut backoff = Backoff::default();
        let pauses = (0..300).map(|_| backoff.next(3, servers(1).env())).collect::<Vec<_>>();
        assert!(pauses[0].is_zero() && pauses[1].is_zero() && !pauses[2].is_zero());
        assert!(pauses.iter().all(|pause| *pause <= PAUSE_MAX) && pauses[299] >= PAUSE_MAX / 2);
    }
}

//! Failover: which server a request tries next, and whether it may be retried.

mod responsive;
mod servers;

use std::cmp::Reverse;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_api::{CodeKind, FailureReason};
use tokio::time::{Instant, sleep};

use self::responsive::PROBE_DELAY;
pub(crate) use self::servers::{Position, SEARCH_PAUSE, Servers};
use super::agreement::{Agreement, CONFIRM_TIMEOUT};
use super::backoff::Backoff;
use super::call::Resend;
use super::server_client::ServerClient;
use crate::error::{Cause, Causes, CommandError, Error};
use crate::event::MoveReason;

/// The remaining time is not split if an attempt would get less than this.
const SPLIT_MIN: Duration = Duration::from_millis(100);
/// The number of rounds after which a request fails if it has reached only servers of other
/// clusters. One round is not enough, because an endpoint may be a load balancer.
const WRONG_CLUSTER_ROUNDS: usize = 3;

impl Servers {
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

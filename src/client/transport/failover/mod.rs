//! Failover: chooses the server of each attempt, and decides when a request is over.
//!
//! A request repeats three steps: [`Attempts::next`] picks a server and a timeout, the caller sends
//! the request there, and [`Attempts::finish`] either ends the request or asks for another attempt.
//!
//! - A *round* tries each server once. From the second round on, a pause precedes each attempt.
//! - A *share* is the part of the remaining time that one server gets, usually half.
//! - A server is *silent* if it lets an attempt time out, or a probe while the attempt is overdue.
//! - A *probe* is a `GET /livez`. It changes nothing, so a failed probe is never "unknown".
//! - A *local rejection*, such as `unauthorized`, may be due to one server's configuration. The
//!   request then asks the other servers for their [`Agreement`].
//!
//! For example, a lease's join has 8 s and three servers. Server 1 is silent for its share of 4 s,
//! and may apply the join. A higher epoch makes a retry safe, so the client probes servers 2 and 3,
//! and retries at the first that responds. If all retries fail, the outcome is unknown because of
//! server 1.
//!
//! [`servers`] has the state that all requests share, [`responsive`] skips silent servers,
//! [`failures`] combines the failed attempts into one error, and [`leader_hint`] is where the calls
//! of a busy client begin.

mod failures;
mod leader_hint;
mod responsive;
mod servers;

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_api::{CodeKind, FailureReason};
use tokio::time::{Instant, sleep};

use self::failures::{Failure, Failures};
pub(crate) use self::leader_hint::LeaderHint;
use self::responsive::PROBE_DELAY;
pub(crate) use self::servers::{SEARCH_PAUSE, ServerPosition, Servers};
use super::agreement::{Agreement, CONFIRM_TIMEOUT};
use super::backoff::Backoff;
use super::call::Resend;
use super::options::deadline_in;
use super::server_client::ServerClient;
use crate::error::{Cause, CommandError, Error};
use crate::event::MoveReason;

/// The remaining time is not split if an attempt would get less than this.
const SPLIT_MIN: Duration = Duration::from_millis(100);
/// The shortest time after which an attempt is overdue.
const OVERDUE_MIN: Duration = Duration::from_millis(150);
/// The number of rounds after which a request fails if it has reached only servers of other
/// clusters. One round is not enough, because an endpoint may be a load balancer.
const WRONG_CLUSTER_ROUNDS: usize = 3;

/// The attempts of one request.
///
/// The deadline never moves. Every timeout and pause is taken from [`left`](Self::left), so the
/// request ends by its deadline however many servers fail.
#[derive(Debug)]
pub(crate) struct Attempts<'s> {
    servers: &'s Servers,
    began: Instant,
    deadline: Instant,
    resend: Resend,
    rounds: Rounds,

    /// The server at which the request began, or to which its probes have moved the client.
    first: ServerPosition,
    /// The server of the attempt that is under way, or of the next attempt.
    current: ServerPosition,
    backoff: Backoff,
    failures: Failures,

    agreement: Agreement,
    /// The server of the latest local rejection (protocol H9).
    rejected_at: Option<ServerPosition>,

    /// True if an earlier request has failed after a timeout, so that this one probes first.
    begins_with_probes: bool,
    /// True if probes should choose the server of the next attempt, because it follows a timeout.
    needs_probes: bool,
    /// True if any attempt of this request has timed out.
    has_timed_out: bool,
}

/// The number of rounds that a request may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rounds {
    One,
    UntilDeadline,
}

/// A server to try, and the timeouts of that attempt.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub client: Arc<ServerClient>,
    pub timeout: Duration,
    /// The part of `timeout` that a new connection may take.
    pub connect_timeout: Duration,
    /// The time after which the attempt is overdue, and the timeout of the probe that then follows.
    overdue_after: Option<Duration>,
}

impl Attempt {
    /// Returns once the attempt is overdue, and its server has not responded to a probe either. A
    /// server that only waits for a disk or an election therefore keeps its whole share.
    pub async fn until_silent(&self) {
        if let Some(overdue_after) = self.overdue_after {
            sleep(overdue_after).await;
            // Boxed, so that the future of every request does not grow.
            if Box::pin(self.client.probe(overdue_after))
                .await
                .is_err_and(|cause| is_timeout(&cause))
            {
                return self.client.close_idle();
            }
        }
        pending().await
    }
}

impl Drop for Attempts<'_> {
    fn drop(&mut self) {
        if self.resend != Resend::Waiting {
            *self.servers.request_time.lock() = Some(self.began.elapsed());
        }
    }
}

impl Servers {
    /// Starts the attempts of one request, whose deadline is `timeout` from now.
    pub fn attempts(&self, timeout: Duration, resend: Resend, rounds: Rounds) -> Attempts<'_> {
        let first = self.last_good();
        let begins_with_probes = self.next_request_probes.load(Relaxed);

        Attempts {
            servers: self,
            began: Instant::now(),
            deadline: deadline_in(timeout),
            resend,
            rounds,
            first,
            current: first,
            backoff: Backoff::default(),
            failures: Failures::default(),
            agreement: Agreement::default(),
            rejected_at: None,
            begins_with_probes,
            needs_probes: begins_with_probes,
            has_timed_out: false,
        }
    }
}

/// Before an attempt: choosing its server and its timeout.
impl Attempts<'_> {
    /// Begins at another server than the client's own, unless probes have to choose one. The client
    /// does not move there.
    pub fn begin_at(&mut self, server: ServerPosition) {
        if !self.begins_with_probes {
            self.first = server;
            self.current = server;
        }
    }

    /// Returns the next attempt to make. Fails if the server's name cannot be resolved, or if the
    /// server fails a probe. The request itself has not been sent to that server then.
    pub async fn next(&mut self) -> Result<Attempt, Cause> {
        // A rejection becomes final only after every server was asked, so none may be skipped.
        let is_confirming_rejection = self.agreement.is_pending();
        if self.needs_probes && !is_confirming_rejection && !self.replaces_probe() {
            self.skip_silent_servers().await;
        }

        let lookup_deadline = Instant::now() + self.preparation_timeout();
        let client = self.servers.client_at(self.current, lookup_deadline).await?;

        // A frozen server still accepts connections, and would leave the outcome unknown. So probe
        // first if the request could not be retried then, or if it will probably be rejected.
        let has_one_chance = self.resend == Resend::IfNotApplied;
        let is_risky =
            has_one_chance && self.servers.count() > 1 && !client.has_responded_recently();
        if is_confirming_rejection || is_risky {
            client.probe(self.preparation_timeout()).await?;
        }

        // A request that cannot be retried gets all the remaining time once it is sent.
        let share = self.share();
        let timeout = if has_one_chance { self.left() } else { share };

        // An attempt without a connection fails by itself, so that it is known to be not applied.
        let overdue_after = self.overdue_after();
        let connect_timeout =
            overdue_after.map_or(share, |overdue_after| share.min(2 * overdue_after));
        Ok(Attempt { client, timeout, connect_timeout, overdue_after })
    }

    /// Returns the time after which the next attempt is overdue (protocol H10). Only the first one
    /// has such a time, so that a request succeeds on a network that has just become slow.
    fn overdue_after(&self) -> Option<Duration> {
        let may_leave = !matches!(self.resend, Resend::IfNotApplied | Resend::Waiting);
        if !may_leave || !self.failures.is_empty() || self.servers.count() == 1 {
            return None;
        }
        let previous = *self.servers.request_time.lock();
        previous.map(|time| OVERDUE_MIN.max(4 * time))
    }

    /// Returns the time until the request's deadline.
    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the time for one server, so that a silent server leaves time for the others
    /// (protocol H10).
    fn share(&self) -> Duration {
        let left = self.left();
        if self.servers.count() == 1 || left <= 2 * SPLIT_MIN {
            return left;
        }

        // A hedged attempt keeps running after its share, so a short share does it no harm.
        if self.replaces_probe() {
            return PROBE_DELAY;
        }
        if self.resend.is_hedged() {
            return left / 2;
        }

        // Any other attempt is cancelled, so its share has to be long enough for a distant server.
        (2 * self.servers.command_time()).clamp(left / 2, left)
    }

    /// Returns the timeout of the host name lookup, or of the probe, that precedes an attempt.
    fn preparation_timeout(&self) -> Duration {
        if self.agreement.is_pending() { self.share().min(CONFIRM_TIMEOUT) } else { self.share() }
    }

    /// Returns whether the next attempt is sent in place of a probe. After a timeout, a keep-alive
    /// goes to the untried servers in quick succession, because a server may respond to probes and
    /// still be unable to renew a lease (protocol H10).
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
        self.current = self.servers.skip_silent(self.current, &mut self.backoff, limit).await;

        // Move the client before clearing the flag. Otherwise another request could begin at the
        // silent server without probes.
        if self.begins_with_probes {
            self.prefer(self.current);
            self.first = self.current;
            self.servers.next_request_probes.store(false, Relaxed);
        }
    }
}

/// After an attempt: retrying, or ending the request.
impl Attempts<'_> {
    /// Records the result of an attempt. Returns the result of the whole request, or `None` after
    /// the backoff if the caller should make another attempt.
    pub async fn finish<T>(&mut self, result: Result<T, CommandError>) -> Option<Result<T, Error>> {
        let failure = match result {
            Ok(value) => {
                self.prefer(self.current);
                return Some(Ok(value));
            }
            Err(error) => Failure::from(error),
        };

        let is_rejected_by_all = self.update_agreement(&failure.cause);
        let may_resend = self.may_resend(&failure) && !is_rejected_by_all;

        // The cause decides whether a long pause or probes precede the next attempt.
        self.backoff.is_overloaded =
            failure.cause.is_overloaded() && self.resend != Resend::Promptly;
        let is_silent = is_timeout(&failure.cause);
        self.needs_probes = is_silent;
        self.has_timed_out |= is_silent;

        self.record(self.current, failure);
        if may_resend && self.advance_to_next_server().await {
            return None;
        }

        // The request has failed. Give the next request a better start.
        self.plan_probes_of_next_request();
        if is_rejected_by_all && let Some(rejecting) = self.rejected_at {
            // A write that reaches a silent server first has an unknown outcome, so a caller that
            // retries would never learn that it is rejected.
            self.prefer(rejecting);
        } else if is_silent || self.left().is_zero() {
            // Without a move, every request would spend most of its time at the same slow server.
            let slow = if may_resend { self.first } else { self.current };
            self.servers.move_on(slow, self.servers.after(slow), MoveReason::Failed);
        }
        Some(Err(self.error()))
    }

    /// Makes the next request begin with probes if this failed request has met a silent server.
    /// Only every other request does so, because a slow network may need all of a request's time.
    fn plan_probes_of_next_request(&self) {
        if self.has_timed_out && !self.begins_with_probes {
            self.servers.next_request_probes.store(true, Relaxed);
        }
    }

    /// Adds the current server's failure to the agreement. Returns true once every server was
    /// asked, and all that responded have rejected the client (protocol H9).
    fn update_agreement(&mut self, cause: &Cause) -> bool {
        self.agreement.record(self.servers.describe(self.current), cause);
        if cause.is_local_rejection() {
            self.rejected_at = Some(self.current);
        }
        self.agreement.unanimous(self.servers.describe_all()).is_some()
    }

    /// Returns whether another attempt is both safe and useful after this failure.
    fn may_resend(&self, failure: &Failure) -> bool {
        // A second attempt could apply the command twice, whatever the cause of the failure.
        if self.resend == Resend::IfNotApplied && failure.may_be_applied {
            return false;
        }

        // This server does not let the client in, but another may be configured differently.
        if failure.cause.is_local_rejection() {
            return true;
        }

        // All servers hold the same data, so if one is full, the next one is full, too.
        let is_full = failure.cause == Cause::Server(FailureReason::Full);
        if is_full || !is_temporary(&failure.cause) {
            return false;
        }

        match self.resend {
            Resend::IfNotApplied
            | Resend::Always
            | Resend::Hedged
            | Resend::Promptly
            | Resend::Waiting => true,
            Resend::UntilRejected => !failure.cause.is_rejected_by_cluster(),
        }
    }

    /// Waits for the backoff, and advances to the next server. Returns false if no time or no
    /// server is left.
    async fn advance_to_next_server(&mut self) -> bool {
        let count = self.servers.count();
        let pause = self.backoff.next(count, self.servers.env());
        let is_out_of_servers = self.rounds == Rounds::One && self.backoff.all_were_tried(count);
        if is_out_of_servers || pause >= self.left() {
            return false;
        }

        // Waiting does not help a client whose endpoints all belong to other clusters.
        let is_misdirected = self.failures.are_all_from_other_clusters();
        if is_misdirected && self.backoff.attempts >= WRONG_CLUSTER_ROUNDS * count {
            return false;
        }

        sleep(pause).await;
        self.current = self.servers.after(self.current);
        true
    }
}

/// The results so far, which a hedged request also uses for its slow attempts.
impl Attempts<'_> {
    /// Returns the server of the latest attempt.
    pub fn server(&self) -> ServerPosition {
        self.current
    }

    /// Makes future requests start at a server, unless another request has moved the client.
    pub fn prefer(&self, server: ServerPosition) {
        self.servers.move_on(self.first, server, MoveReason::Failed);
    }

    /// Records the failure of a hedged attempt that was still under way when the next one began.
    pub fn record_late(&mut self, at: ServerPosition, error: CommandError) {
        self.record(at, Failure::from(error));
    }

    fn record(&mut self, at: ServerPosition, failure: Failure) {
        let server = self.servers.describe(at);
        let is_past_deadline = self.left().is_zero();
        self.failures.record(server, failure, is_past_deadline);
    }

    /// Returns the error of the request. At least one attempt must have failed.
    pub fn error(&self) -> Error {
        self.failures.to_error()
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
        | Cause::CutOff(_)
        | Cause::Overloaded(_)
        | Cause::Server(_) => true,
        Cause::Outdated => false,
        Cause::Rejected { code, .. } => match code.row().kind {
            CodeKind::Deferral | CodeKind::Failure => true,
            CodeKind::Rejection | CodeKind::RequestError => false,
        },
    }
}

#[cfg(test)]
mod tests;

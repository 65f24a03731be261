//! One call to several servers: which server is next, and whether the call may be sent again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_api::CodeKind;
use tokio::time::{Instant, sleep};

use super::call::Resend;
use super::caller::Caller;
use super::error::{Cause, Causes, CommandError, Error};

/// The pause after every server was asked once. It doubles with each further round.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// An attempt with less time than this gets all of it.
const SPLIT_MIN: Duration = Duration::from_millis(100);

/// The servers of one cluster, and which of them answered last.
#[derive(Debug)]
pub(super) struct Servers {
    callers: Vec<Caller>,
    last_good: AtomicUsize,
}

impl Servers {
    pub fn new(callers: Vec<Caller>) -> Self {
        assert!(!callers.is_empty(), "a client without a server");
        Self { callers, last_good: AtomicUsize::new(0) }
    }

    pub fn callers(&self) -> &[Caller] {
        &self.callers
    }

    /// Returns the index of the server that the next call is sent to first.
    pub fn last_good(&self) -> usize {
        // Relaxed, because any server will do: the order only saves time.
        self.last_good.load(Ordering::Relaxed)
    }

    pub fn remember(&self, index: usize) {
        self.last_good.store(index, Ordering::Relaxed);
    }

    /// Begins the attempts of one call. With `once`, no server is asked a second time.
    pub fn attempts(&self, timeout: Duration, resend: Resend, once: bool) -> Attempts<'_> {
        Attempts {
            servers: self,
            deadline: Instant::now() + timeout,
            resend,
            once,
            index: self.last_good(),
            backoff: Backoff::new(self.callers.len()),
            failures: BTreeMap::new(),
        }
    }
}

/// The attempts of one call.
#[derive(Debug)]
pub(super) struct Attempts<'s> {
    servers: &'s Servers,
    deadline: Instant,
    resend: Resend,
    once: bool,
    index: usize,
    backoff: Backoff,
    /// The most important failure of each server, by the server's index.
    failures: BTreeMap<usize, Failure>,
}

#[derive(Debug)]
struct Failure {
    /// The server may have applied the call.
    may_be_applied: bool,
    cause: Cause,
}

impl Failure {
    /// Ranks failures by how much they explain: a server's own words before a broken connection.
    fn rank(&self) -> (bool, u8) {
        let rank = match self.cause {
            Cause::Rejected { .. } => 4,
            Cause::Server(_) => 3,
            Cause::Garbled(_) => 2,
            Cause::Lost(_) | Cause::TimedOut => 1,
            Cause::Unreachable(_) => 0,
        };
        (self.may_be_applied, rank)
    }
}

/// A server to ask, and how long that may take.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt<'s> {
    pub caller: &'s Caller,
    pub timeout: Duration,
    pub connect_timeout: Duration,
}

impl<'s> Attempts<'s> {
    /// Returns the next attempt to make.
    pub fn next(&self) -> Attempt<'s> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        // A silent server must not use up the time in which another one would have answered.
        let share = if self.servers.callers.len() > 1 && left > 2 * SPLIT_MIN { left / 2 } else { left };
        // A call that must not be sent twice keeps all the time once it is sent.
        let timeout = if self.resend == Resend::IfNotApplied { left } else { share };
        Attempt { caller: &self.servers.callers[self.index], timeout, connect_timeout: share }
    }

    /// Takes the result of an attempt. Returns the result of the whole call, or none if another
    /// attempt is to be made.
    pub async fn finish<T>(&mut self, result: Result<T, CommandError>) -> Option<Result<T, Error>> {
        let failure = match result {
            Ok(value) => {
                self.servers.remember(self.index);
                return Some(Ok(value));
            }
            Err(CommandError::NotApplied(cause)) => Failure { may_be_applied: false, cause },
            Err(CommandError::Unknown(cause)) => Failure { may_be_applied: true, cause },
        };
        let may_resend = match self.resend {
            Resend::IfNotApplied => !failure.may_be_applied,
            Resend::Always => true,
            Resend::UntilRejected => !matches!(failure.cause, Cause::Rejected { .. }),
        } && is_temporary(&failure.cause);
        match self.failures.get(&self.index) {
            Some(known) if known.rank() > failure.rank() => {}
            _ => drop(self.failures.insert(self.index, failure)),
        }
        if may_resend && self.next_server().await {
            return None;
        }
        Some(Err(self.error()))
    }

    /// Combines the failures: if one attempt may have been applied, so may the call (protocol C3).
    fn error(&mut self) -> Error {
        let mut failures = std::mem::take(&mut self.failures).into_iter().collect::<Vec<_>>();
        failures.sort_by_key(|(_, failure)| Reverse(failure.rank()));
        let may_be_applied = failures.iter().any(|(_, failure)| failure.may_be_applied);
        let url = |index: usize| self.servers.callers[index].url().to_owned();
        let causes = failures.into_iter().map(|(index, failure)| (url(index), failure.cause)).collect();
        let causes = Causes::of_all(causes);
        if may_be_applied { Error::Unknown(causes) } else { Error::NotApplied(causes) }
    }

    /// Turns to the next server, after a pause if all were asked. Returns false if no time or no
    /// server is left.
    pub async fn next_server(&mut self) -> bool {
        let pause = self.backoff.next();
        if self.once && self.backoff.all_were_asked() {
            return false;
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        if pause >= left {
            return false;
        }
        sleep(pause).await;
        self.index = (self.index + 1) % self.servers.callers.len();
        true
    }
}

/// Returns whether another server, or the same one later, may answer differently.
fn is_temporary(cause: &Cause) -> bool {
    match cause {
        Cause::Unreachable(_) | Cause::Lost(_) | Cause::TimedOut | Cause::Garbled(_) | Cause::Server(_) => true,
        Cause::Rejected { code, .. } => match code.row().kind {
            CodeKind::Deferral | CodeKind::Failure => true,
            CodeKind::Refusal | CodeKind::Rejection => false,
        },
    }
}

/// The pauses between attempts: none until every server was asked, then longer ones each round.
/// They are random, so that the clients of a lost server do not all reach the next one at once.
#[derive(Debug)]
pub(super) struct Backoff {
    servers: usize,
    attempts: usize,
}

impl Backoff {
    pub fn new(servers: usize) -> Self {
        Self { servers, attempts: 0 }
    }

    /// Counts a failed attempt, and returns the pause before the next one.
    pub fn next(&mut self) -> Duration {
        self.attempts += 1;
        match (self.attempts / self.servers) as u32 {
            0 => Duration::ZERO,
            round => {
                let longest = PAUSE_MAX.min(PAUSE_MIN.saturating_mul(1 << (round - 1).min(16)));
                longest.mul_f64(rand::random_range(0.5..1.0))
            }
        }
    }

    /// Returns whether every server was asked since the last success.
    pub fn all_were_asked(&self) -> bool {
        self.attempts >= self.servers
    }

    /// Begins anew after a success.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::{Code, FailureReason};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn servers(count: usize) -> Servers {
        let callers = (1..=count).map(|port| Caller::new(&format!("http://127.0.0.1:{port}")).unwrap());
        Servers::new(callers.collect())
    }

    fn not_applied<T>() -> Result<T, CommandError> {
        Err(CommandError::NotApplied(Cause::Server(FailureReason::NoLeader)))
    }

    fn unknown<T>() -> Result<T, CommandError> {
        Err(CommandError::Unknown(Cause::Lost("gone".to_owned())))
    }

    fn rejected<T>(code: Code) -> Result<T, CommandError> {
        Err(CommandError::NotApplied(Cause::Rejected { code, detail: String::new() }))
    }

    /// Names the result of a call: none while another attempt is to be made.
    fn kind(result: Option<Result<(), Error>>) -> Option<&'static str> {
        Some(match result? {
            Ok(()) => "ok",
            Err(Error::NotApplied(_)) => "not applied",
            Err(Error::Unknown(_)) => "unknown",
            Err(_) => "another",
        })
    }

    #[tokio::test]
    async fn a_call_that_may_have_been_applied_is_sent_again_only_if_that_is_safe() {
        let servers = servers(3);
        assert_eq!(kind(servers.attempts(LONG, Resend::IfNotApplied, false).finish(unknown()).await), Some("unknown"));
        assert_eq!(kind(servers.attempts(LONG, Resend::Always, false).finish(unknown()).await), None);
        assert_eq!(kind(servers.attempts(LONG, Resend::IfNotApplied, false).finish(not_applied()).await), None);
    }

    #[tokio::test]
    async fn one_unknown_attempt_makes_the_result_unknown_whatever_follows() {
        let servers = servers(2);
        let mut attempts = servers.attempts(Duration::from_millis(200), Resend::Always, false);
        assert_eq!(attempts.finish::<()>(unknown()).await, None);
        let result = loop {
            if let Some(result) = attempts.finish::<()>(not_applied()).await {
                break result;
            }
        };
        let Err(Error::Unknown(causes)) = result else { panic!("{result:?}") };
        assert_eq!(causes.first(), &Cause::Lost("gone".to_owned()), "the reason why the result is unknown");
    }

    #[tokio::test]
    async fn a_rejection_ends_a_change_of_the_cluster_but_does_not_hide_an_unknown_attempt() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::UntilRejected, false);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        let Some(Err(Error::NotApplied(causes))) = attempts.finish::<()>(rejected(Code::NodeBehind)).await else {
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
        let refused = || Cause::Unreachable("refused".to_owned());
        let causes = [refused(), Cause::Server(FailureReason::NoQuorum), refused()];
        let mut result = None;
        for cause in causes {
            assert_eq!(result, None);
            result = attempts.finish::<()>(Err(CommandError::NotApplied(cause))).await;
        }
        let Some(Err(Error::NotApplied(causes))) = result else { panic!("{result:?}") };
        let by_server = causes.by_server().iter().map(|(url, cause)| (url.as_str(), cause.clone())).collect::<Vec<_>>();
        let expected = [
            ("http://127.0.0.1:2", Cause::Server(FailureReason::NoQuorum)),
            ("http://127.0.0.1:1", refused()),
            ("http://127.0.0.1:3", refused()),
        ];
        assert_eq!(by_server, expected);
    }

    #[tokio::test]
    async fn a_request_that_every_server_would_reject_is_sent_once() {
        let servers = servers(3);
        let result = servers.attempts(LONG, Resend::Always, false).finish(rejected(Code::TooLarge)).await;
        assert_eq!(kind(result), Some("not applied"));
    }

    #[tokio::test]
    async fn the_server_that_answered_is_asked_first_the_next_time() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::Always, false);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        assert_eq!(attempts.finish(Ok(())).await, Some(Ok(())));
        assert_eq!(servers.last_good(), 1);
    }

    #[tokio::test]
    async fn a_call_that_asks_each_server_once_ends_after_the_last() {
        let servers = servers(3);
        let mut attempts = servers.attempts(LONG, Resend::Always, true);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        assert_eq!(attempts.finish::<()>(not_applied()).await, None);
        assert_eq!(kind(attempts.finish(not_applied()).await), Some("not applied"));
    }

    #[test]
    fn a_silent_server_does_not_use_up_the_time_of_the_others() {
        let (all, half) = (Duration::from_secs(8), Duration::from_secs(4));
        let several = servers(3);
        let attempt = several.attempts(all, Resend::Always, false).next();
        assert!(attempt.timeout <= half && attempt.connect_timeout <= half);
        let attempt = several.attempts(all, Resend::IfNotApplied, false).next();
        assert!(attempt.timeout > half && attempt.connect_timeout <= half);
        assert!(servers(1).attempts(all, Resend::Always, false).next().timeout > half);
    }

    #[test]
    fn pauses_come_after_whole_rounds_and_grow_to_a_bound() {
        let mut backoff = Backoff::new(3);
        let pauses = (0..300).map(|_| backoff.next()).collect::<Vec<_>>();
        assert!(pauses[0].is_zero() && pauses[1].is_zero() && !pauses[2].is_zero());
        assert!(pauses.iter().all(|pause| *pause <= PAUSE_MAX) && pauses[299] >= PAUSE_MAX / 2);
    }
}

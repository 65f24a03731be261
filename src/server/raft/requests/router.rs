//! Gets a request to the leader, and retries it while the leadership changes (protocol C3).
//!
//! A client should not have to notice a short election. The [`Router`] sends each request to the
//! node that it believes to lead, which may be this one. What happens next depends on the attempt:
//!
//! | the attempt                     | the request                                             |
//! |---------------------------------|---------------------------------------------------------|
//! | was not sent, or "not leader"   | waits for a leader, and is sent again                   |
//! | got any other response          | ends with that response                                 |
//! | was sent, but got no response   | is sent again if idempotent, or else fails as `Unknown` |
//!
//! A request waits for a leader for at most half of its time, and not at all on a node that reaches
//! no quorum. [`Router::at_leader`] does this for requests that the leader executes, and
//! [`Router::catch_up`] for linearizable reads, which this node serves.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{FailureReason, NodeId, injected};
use tokio::time::{Instant, sleep, timeout_at};

use super::forward::{ForwardRequest, ForwardResult, Forwarder};
use super::reads::{ReadContext, Reads};
use crate::net::rpc::RpcError;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::election::timing::Timing;
use crate::raft::state_machine::StateView;
use crate::registry::{CommandFailure, CommandOptions, QueryOptions};

/// A forwarded request fails after this many "not leader" responses. Several can occur in a row,
/// because this node may be late to learn of a new leader, and because a leader that is being
/// removed first transfers the leadership.
const NOT_LEADER_RESPONSES_MAX: u32 = 10;
/// The pause after the first "not leader" response. Later pauses grow linearly.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The part of a node that finds the leader for each request. Clones share the connections.
///
/// Two rules hold for every request, however often the leader changes (protocol C3):
/// - A request that is not idempotent is sent again only if the last attempt was certainly not
///   executed. Otherwise a command could be applied twice.
/// - A request fails as "not applied" only if none of its attempts can have been executed, because
///   the client may then safely repeat it.
#[derive(Clone)]
pub struct Router {
    leadership: Arc<Leadership>,
    forwarder: Forwarder,
    reads: Arc<Reads>,
    view: StateView,
    timing: Timing,
    bugs: InjectedBugs,
}

impl Router {
    pub fn new(context: ReadContext, reads: Arc<Reads>, bugs: InjectedBugs) -> Self {
        let ReadContext { leadership, forwarder, view, timing, .. } = context;
        Self { leadership, forwarder, reads, view, timing, bugs }
    }

    /// Executes a request at the leader. If this node leads, `respond_locally` executes it. If the
    /// client has disallowed forwarding, the failure names the leader instead.
    ///
    /// `respond_locally` is a closure because each attempt needs a new future, and the router
    /// itself does not know the leader's service.
    pub async fn at_leader<F: Future<Output = ForwardResult>>(
        &self,
        request: ForwardRequest,
        options: &CommandOptions,
        respond_locally: impl Fn(ForwardRequest, Instant) -> F + Copy,
    ) -> ForwardResult {
        use CommandFailure::{NotApplied, Unknown};

        let give_up_at = halfway_to(options.deadline);
        let mut not_leader_responses = 0;
        let mut may_be_applied = false;

        let reason = loop {
            let (target, term) = self.leadership.current();
            if !options.forward
                && let KnownLeader::Other(leader) = target
            {
                break FailureReason::NotLeader { leader: Some(leader) };
            }

            // `give_up_at` ends the waiting for a leader altogether. `next_attempt_by` ends only
            // the pause after this attempt.
            let mut next_attempt_by = give_up_at;
            let response = self.send_once(target, term, &request, options, respond_locally).await;
            match Attempt::classify(response, target) {
                Attempt::Finished(result) => return result,
                Attempt::Failed(reason) => break reason,
                Attempt::NoLeaderReached => {}

                Attempt::PeerIsNotLeader => {
                    not_leader_responses += 1;
                    if not_leader_responses == NOT_LEADER_RESPONSES_MAX {
                        break FailureReason::NoLeader;
                    }
                    let pause = RETRY_PAUSE * not_leader_responses;
                    next_attempt_by = give_up_at.min(Instant::now() + pause);
                }

                // The leader may have executed the request, so only an idempotent one is retried.
                Attempt::ResponseLost => {
                    if Instant::now() >= options.deadline {
                        return Err(Unknown(FailureReason::Timeout));
                    }
                    if !request.is_idempotent() {
                        return Err(Unknown(FailureReason::NoLeader));
                    }
                    may_be_applied = true;
                }
            }

            // A newer leader is tried immediately. Otherwise, wait for something to change.
            if self.knows_leader_after(term) && Instant::now() < options.deadline {
                continue;
            }
            if let Err(reason) = self.check_worth_waiting(give_up_at) {
                break reason;
            }

            // Boxed, so that this rare wait does not enlarge the future of every request.
            Box::pin(self.leadership.wait_before_retry(target, next_attempt_by)).await;
        };

        Err(if may_be_applied { Unknown(reason) } else { NotApplied(reason) })
    }

    /// Sends a request to the leader of this term. The outer error means that there is no response.
    /// Gives up when a new leader is known, because the old leader may be paused, or blocked by a
    /// hanging disk (protocol C3).
    async fn send_once<F: Future<Output = ForwardResult>>(
        &self,
        target: KnownLeader,
        term: u64,
        request: &ForwardRequest,
        options: &CommandOptions,
        respond_locally: impl Fn(ForwardRequest, Instant) -> F,
    ) -> Result<ForwardResult, RpcError> {
        let asking = async move {
            match target {
                KnownLeader::ThisNode => {
                    Ok(respond_locally(request.clone(), options.deadline).await)
                }
                KnownLeader::Other(leader) => {
                    self.forwarder
                        .ask_for(options.admission, leader, request, options.deadline)
                        .await
                }
                KnownLeader::Nobody => Err(RpcError::NotSent),
            }
        };

        tokio::select! {
            biased;
            response = asking => response,
            () = self.wait_to_abandon(request, term) => Err(RpcError::Lost),
        }
    }

    /// Returns when a request should stop waiting for the leader of `term`.
    async fn wait_to_abandon(&self, request: &ForwardRequest, term: u64) {
        self.leadership.wait_until_replaced(term).await;

        if injected!(self.bugs, WaitForOldLeader) && matches!(request, ForwardRequest::KeepAlive(_))
        {
            return std::future::pending().await;
        }

        // After a leadership transfer, the old leader still reports the outcome. A request that
        // cannot be sent again waits for that report, or else it would fail as `Unknown`. The wait
        // of a command is short, because the old leader may instead be dead, and a leader that has
        // failed a probe gets none. The other requests are idempotent, and go to the new leader
        // immediately.
        let grace_period = match request {
            ForwardRequest::Command { .. } if self.leadership.suspects_leader_of(term) => return,
            ForwardRequest::Command { .. } => self.timing.election_min / 2,
            ForwardRequest::TransferLead { .. } => self.timing.election_max,
            ForwardRequest::ReadIndex | ForwardRequest::KeepAlive(_) | ForwardRequest::Lease(_) => {
                return;
            }
        };
        sleep(grace_period).await;
    }

    /// Waits until this node has applied every write that was committed before this call.
    pub async fn catch_up(&self, options: &QueryOptions) -> Result<(), FailureReason> {
        let give_up_at = halfway_to(options.deadline);

        loop {
            let (target, term) = self.leadership.current();
            if !options.forward
                && let KnownLeader::Other(leader) = target
            {
                return Err(FailureReason::NotLeader { leader: Some(leader) });
            }

            match timeout_at(options.deadline, self.reads.catch_up()).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(reason)) if is_leader_failure(&reason) => {}
                Ok(Err(reason)) => return Err(reason),
                Err(_) => return Err(FailureReason::Timeout),
            }

            if self.knows_leader_after(term) {
                continue;
            }
            self.check_worth_waiting(give_up_at)?;
            Box::pin(self.leadership.wait_before_retry(target, give_up_at)).await;
        }
    }

    /// Returns whether this node knows a leader of a later term, which it can try immediately.
    fn knows_leader_after(&self, term: u64) -> bool {
        let (_, current_term) = self.leadership.current();
        current_term > term
    }

    /// Fails if a request should not wait for a leader any longer.
    fn check_worth_waiting(&self, give_up_at: Instant) -> Result<(), FailureReason> {
        if !self.leadership.has_quorum() {
            // If this node has stopped because of its own failure, that is the real cause.
            return match self.view.failure() {
                Some(failure) => Err(FailureReason::Internal(failure)),
                None => Err(FailureReason::NoQuorum),
            };
        }

        if Instant::now() >= give_up_at {
            return Err(FailureReason::NoLeader);
        }
        Ok(())
    }

    /// Opens the connection for requests to a peer in the background, unless it is open.
    pub fn open_connection(&self, peer: NodeId) {
        self.forwarder.open(peer);
    }

    /// Returns a count of what forwarded requests still hold in the forwarder. Tests check that it
    /// is zero when no request is in progress.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn queued(&self) -> usize {
        self.forwarder.queued()
    }
}

/// The result of sending a request once, as far as it matters for a retry.
enum Attempt {
    /// The leader executed the request, or reported that its outcome is unknown.
    Finished(ForwardResult),
    /// Nothing was executed, for a reason that is passed on to the client without a retry.
    Failed(FailureReason),
    /// The request never left this node, and this node cannot act as the leader.
    NoLeaderReached,
    /// The peer no longer leads, or does not lead yet. It executed nothing.
    PeerIsNotLeader,
    /// The request timed out, the connection broke, or the leader was replaced.
    ResponseLost,
}

impl Attempt {
    /// Classifies what [`Router::send_once`] has returned for `target`.
    fn classify(response: Result<ForwardResult, RpcError>, target: KnownLeader) -> Self {
        let result = match response {
            Ok(result) => result,
            Err(RpcError::NotSent) => return Self::NoLeaderReached,
            Err(RpcError::Overloaded) => return Self::Failed(FailureReason::Overloaded),
            Err(RpcError::Lost) => return Self::ResponseLost,
        };
        let Err(CommandFailure::NotApplied(reason)) = result else { return Self::Finished(result) };

        match (reason, target) {
            (FailureReason::NotLeader { .. }, KnownLeader::ThisNode) => Self::NoLeaderReached,
            (FailureReason::NotLeader { .. }, _) => Self::PeerIsNotLeader,
            (reason, _) => Self::Failed(reason),
        }
    }
}

/// Returns the time halfway to a deadline. A request stops waiting for a leader then, so that its
/// last attempt has time to complete.
fn halfway_to(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

/// Returns whether a read failed for lack of a working leader, so that a retry may succeed.
fn is_leader_failure(reason: &FailureReason) -> bool {
    match reason {
        FailureReason::NoLeader
        | FailureReason::NoQuorum
        | FailureReason::NotLeader { .. }
        | FailureReason::Timeout => true,
        FailureReason::Starting
        | FailureReason::Behind { .. }
        | FailureReason::Overloaded
        | FailureReason::Full
        | FailureReason::Internal(_) => false,
    }
}

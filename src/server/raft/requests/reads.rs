//! Makes reads linearizable, on any node.
//!
//! A read must see every write that was acknowledged before it began. A follower may lag, and even
//! a leader may have been replaced without knowing it, so no node can simply read its own state.
//! The solution is ReadIndex (Raft dissertation, section 6.4):
//!
//! 1. The leader notes its commit index, which is called the *read index*.
//! 2. It sends heartbeats, and a quorum's responses prove that it still leads.
//! 3. The node that serves the read waits until it has applied the read index.
//!
//! Reads share this work. In a *quorum round*, the leader performs steps 1 and 2. In a *read
//! round*, any node gets an index from the leader's next quorum round, and performs step 3.
//!
//! A round serves only the reads that arrived before it began. A later read must wait for the next
//! round, because a write may have been acknowledged in between. For the same reason, an index is
//! never reused.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::Linearizer;
use quorate_api::{FailureReason, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::batcher::{BatchLimits, Batcher};
use super::forward::{ForwardReply, ForwardRequest, Forwarder, unexpected_reply};
use crate::net::rpc::RpcError;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::election::timing::{DISK_TIMEOUT, Timing};
use crate::raft::replication::pool::PeerPool;
use crate::raft::state_machine::{Raft, StateView};
use crate::raft::storage::log::store::LogStore;
use crate::raft::types::TypeConfig;

/// The time after which a quorum round is taken to wait behind periodic heartbeats. Within one
/// region it has usually ended by then.
const HURRY_AFTER: Duration = Duration::from_millis(1);

/// A leader's commit index and term, confirmed by a quorum after the read arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndex {
    pub term: u64,
    pub index: u64,
}

impl ReadIndex {
    fn from_linearizer(linearizer: &Linearizer<TypeConfig>) -> Self {
        let read = linearizer.read_log_id();
        Self { term: read.committed_leader_id().term, index: read.index() }
    }
}

/// A queue of callers that wait for the next round, and all get its result.
pub type Rounds<T> = Batcher<(), Result<T, FailureReason>>;

/// Creates [`Rounds`] that call `round` once for each batch of reads, and give all of them its
/// result.
pub fn rounds<T, F, R>(round: F) -> Rounds<T>
where
    T: Clone + Send + 'static,
    F: Fn() -> R + Send + 'static,
    R: Future<Output = Result<T, FailureReason>> + Send + 'static,
{
    Batcher::new(BatchLimits::unlimited(), move |reads: Vec<()>| {
        let round = round();
        async move { vec![round.await; reads.len()] }
    })
}

/// Waits for the next round to begin, and returns its result. Also fails if the queue is full.
async fn join_round<T: Send + 'static>(rounds: &Rounds<T>) -> Result<T, FailureReason> {
    rounds.call(()).await?
}

/// One node's queues of reads.
pub struct Reads {
    /// The reads that this node serves.
    read_rounds: Rounds<()>,
    /// The requests for a read index, while this node leads. Its own reads, those of its peers and
    /// keep-alives all share these rounds, because each one costs a message to every follower.
    quorum_rounds: Arc<Rounds<ReadIndex>>,
    leadership: Arc<Leadership>,
}

/// The handles that a read round needs.
#[derive(Clone)]
pub struct ReadContext {
    pub raft: Raft,
    pub leadership: Arc<Leadership>,
    pub forwarder: Forwarder,
    pub pool: Arc<PeerPool>,
    pub view: StateView,
    pub log: LogStore,
    pub timing: Timing,
}

impl Reads {
    pub fn new(context: ReadContext) -> Self {
        let leadership = context.leadership.clone();

        let leader_context = Arc::new(context.clone());
        // Each round in progress holds a reference to the context.
        let quorum_rounds = Arc::new(rounds(move || {
            let is_alone = Arc::strong_count(&leader_context) == 1;
            let context = leader_context.clone();
            async move { context.run_quorum_round(is_alone).await }
        }));

        let shared_rounds = quorum_rounds.clone();
        let read_rounds = rounds(move || context.clone().run_read_round(shared_rounds.clone()));

        Self { read_rounds, quorum_rounds, leadership }
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn queued(&self) -> usize {
        self.read_rounds.queued() + self.quorum_rounds.queued()
    }

    /// Waits until this node has applied every write that was committed before this call.
    pub async fn catch_up(&self) -> Result<(), FailureReason> {
        join_round(&self.read_rounds).await
    }

    /// Returns the read index, which covers every write that was committed before this call. Fails
    /// unless this node is the leader.
    pub async fn confirm_read_index(&self) -> Result<ReadIndex, FailureReason> {
        if self.leadership.leader() != KnownLeader::ThisNode {
            return Err(FailureReason::NotLeader { leader: None });
        }
        join_round(&self.quorum_rounds).await
    }
}

impl ReadContext {
    /// Gets a read index from the leader, which may be this node, and waits until it is applied.
    async fn run_read_round(
        self,
        quorum_rounds: Arc<Rounds<ReadIndex>>,
    ) -> Result<(), FailureReason> {
        let (leader, term) = self.leadership.current();
        let index = match leader {
            KnownLeader::ThisNode => join_round(&quorum_rounds).await?.index,
            KnownLeader::Other(peer) => self.request_index(peer, term).await?,
            KnownLeader::Nobody => return Err(FailureReason::NoLeader),
        };

        loop {
            // A node with a hanging disk can still serve an index that it has already applied.
            if self.view.now().next_index() <= index {
                check_disk(&self.log)?;
            }

            if let Ok(applied) = timeout(self.timing.heartbeat, self.view.wait_for(index)).await {
                return applied;
            }

            // The index is still not applied. Give up if the leader is deposed or partitioned,
            // because the entry may never arrive. Otherwise this node is only behind, and keeps
            // waiting, because a new index would be even further ahead.
            if self.leadership.current() != (leader, term) || !self.leadership.has_quorum() {
                return Err(FailureReason::NoLeader);
            }
        }
    }

    /// Requests the read index from the peer that leads in `term`.
    async fn request_index(&self, leader: NodeId, term: u64) -> Result<u64, FailureReason> {
        let deadline = Instant::now() + self.timing.election_limit();
        let asking = self.forwarder.ask(leader, &ForwardRequest::ReadIndex, deadline);
        let response = tokio::select! {
            biased;
            response = asking => response,
            () = self.wait_until_leader_is_lost(leader, term) => Err(RpcError::Lost),
        };

        match response {
            Ok(Ok(ForwardReply::Index(index))) => Ok(index),
            Ok(Ok(_)) => Err(unexpected_reply().into()),
            Ok(Err(failure)) => Err(failure.into()),
            Err(RpcError::Overloaded) => Err(FailureReason::Overloaded),
            Err(RpcError::NotSent | RpcError::Lost) => Err(FailureReason::NoLeader),
        }
    }

    /// Waits until this leader is silent or replaced.
    async fn wait_until_leader_is_lost(&self, leader: NodeId, term: u64) {
        while self.leadership.current() == (KnownLeader::Other(leader), term) {
            sleep(self.timing.heartbeat / 4).await;
        }
    }

    /// Confirms with a quorum that this node still leads, and returns the read index. If the round
    /// `is_alone`, no other round depends on the heartbeats that are in flight.
    async fn run_quorum_round(&self, is_alone: bool) -> Result<ReadIndex, FailureReason> {
        // Allow for more than one round trip: openraft waits for the heartbeats of other rounds
        // before it sends this round's.
        let time_limit = self.timing.election_max * 3 / 2;

        // Fail early: no quorum has responded for so long that the round would only time out.
        if !self.leadership.has_quorum() {
            return Err(FailureReason::NoQuorum);
        }

        // Only heartbeat responses from after this call count, so no leader lease is involved.
        let response_age_max = Some(Duration::ZERO);
        let sends_heartbeats = true;
        let option =
            LinearizerOption::new(response_age_max, sends_heartbeats).with_wait_timeout(time_limit);
        let began = Instant::now();
        let mut confirming = pin!(self.raft.get_read_linearizer(option));
        let confirmed = tokio::select! {
            biased;
            confirmed = &mut confirming => confirmed,
            () = sleep(HURRY_AFTER), if is_alone => {
                self.pool.hurry_heartbeats(began);
                confirming.await
            }
        };

        match confirmed {
            Ok(linearizer) => Ok(ReadIndex::from_linearizer(&linearizer)),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(FailureReason::NotLeader { leader: None })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(FailureReason::NoQuorum)
            }
            Err(RaftError::Fatal(e)) => Err(FailureReason::Internal(e.to_string())),
        }
    }
}

/// Fails if this node's disk hangs or is full. The node applies nothing then, so waiting is futile.
pub fn check_disk(log: &LogStore) -> Result<(), FailureReason> {
    if log.stall() < DISK_TIMEOUT {
        return Ok(());
    }
    Err(FailureReason::Internal(
        "this server's disk hangs or is full: use another server, and check the disk".into(),
    ))
}

//! The trait that both registries implement, and the options and results of its calls.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
pub use quorate_api::KeepAlive;
use quorate_api::{
    Action, Consistency, CredentialName, FailureReason, Holder, KeepAliveReply, LeaseId, Meta,
    Mode, Name, Outcome, Position, Query, QueryResult, Rejection, Reply, Revision, Token,
    WatchMessage, WatchRequest,
};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// A registry of names and groups. Every method returns by its deadline.
///
/// The outcome of a cancelled call is unknown.
#[async_trait]
pub trait Registry: Send + Sync + 'static {
    fn mode(&self) -> Mode;

    /// Applies one command. A rejection is an outcome, not an error.
    async fn execute(
        &self,
        action: Action,
        options: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure>;

    /// Returns a generated lease id, with which a caller can revoke a lease after an unknown
    /// outcome. Returns `None` if only the creation can generate an id.
    fn new_lease_id(&self) -> Option<LeaseId> {
        None
    }

    /// Returns whether this registry may have issued a revision. If not, nobody should wait for it.
    fn may_have_issued(&self, _: &Revision) -> bool {
        true
    }

    /// Returns how many nodes a quorum read can ask, including this one. Returns `None` if this
    /// registry has no quorum reads, or does not know its members yet.
    fn read_nodes_max(&self) -> Option<usize> {
        None
    }

    /// Executes one query.
    async fn query(
        &self,
        query: Query,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure>;

    /// Applies up to [`BATCH_LEN_MAX`](quorate_api::BATCH_LEN_MAX) commands in order. Lease
    /// commands are not allowed. In `cp`, the batch is one log entry, and is therefore atomic.
    async fn batch(
        &self,
        actions: Vec<Action>,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure>;

    /// Releases the permit of a finished request once the commands so far have been replicated
    /// (protocol M7). A registry that replicates before it responds releases it immediately.
    fn release_when_replicated(&self, _permit: OwnedSemaphorePermit) {}

    /// Keeps up to [`KEEP_ALIVE_LEN_MAX`](quorate_api::KEEP_ALIVE_LEN_MAX) leases alive.
    /// Each lease has its own result.
    async fn keep_alive(
        &self,
        keep: KeepAlive,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure>;

    /// Opens a watch. The deadline applies only to opening it.
    async fn watch(
        &self,
        watch: WatchRequest,
        deadline: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure>;

    /// Looks for changes of the wanted names in this node's history, without asking other nodes.
    /// Returns `None` while queries show changes that the history does not have yet.
    fn check_history(
        &self,
        _since: Option<&Position>,
        _wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        None
    }

    /// Returns whether this node knows that a grant has ended, without asking other nodes.
    fn has_ended(&self, holder: &Holder, token: Token) -> bool;

    /// Checks that this node serves this mode. `cp` makes a linearizable read.
    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason>;
}

/// Returns whether a command has created a grant of a name.
pub fn grants_name(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Granted { entry, .. } if matches!(entry.holder, Holder::Owner(..)))
}

/// The result of [`Registry::check_history`].
#[derive(Clone, Debug)]
pub struct HistoryCheck {
    /// The position of the state that queries show now.
    pub position: Position,
    /// True if the history has every event between the two positions, and none of them is wanted.
    pub is_unchanged: bool,
}

/// A function that returns the bytes which a stream keeps alive because its reader lags.
pub type StreamBacklog = Arc<dyn Fn() -> usize + Send + Sync>;

/// A message together with its server-sent event.
#[derive(Debug, PartialEq, Eq)]
pub struct EncodedMessage {
    pub message: WatchMessage,
    pub bytes: Bytes,
}

/// A message on its way to one watcher.
#[derive(Debug)]
pub enum WatchItem {
    /// A whole event of the history, which was encoded once for all watchers.
    Shared(Arc<EncodedMessage>),
    /// A message that was made for this watcher alone.
    Own(WatchMessage),
}

impl WatchItem {
    pub fn into_message(self) -> WatchMessage {
        match self {
            Self::Shared(shared) => shared.message.clone(),
            Self::Own(message) => message,
        }
    }
}

/// A function that returns the age of the oldest change that a watch has not sent (protocol M4).
pub type WatchLag = Box<dyn Fn() -> Duration + Send>;

/// The messages of a watch.
#[async_trait]
pub trait WatchStream: Send {
    /// Returns the next message, or `None` after an `Overflow` event or when the node stops. This
    /// method is cancel-safe.
    async fn next_item(&mut self) -> Option<WatchItem>;

    /// Returns the next message without its encoding.
    #[cfg(any(test, feature = "injected-bugs"))]
    async fn next(&mut self) -> Option<WatchMessage> {
        self.next_item().await.map(WatchItem::into_message)
    }

    /// Returns a function that measures the watch's lag. Its result is accurate right after the
    /// watch was polled.
    fn lag(&self) -> WatchLag {
        Box::new(|| Duration::ZERO)
    }

    /// Returns a function that measures the watch's memory, if that can grow while nobody reads the
    /// watch.
    fn backlog(&self) -> Option<StreamBacklog> {
        None
    }
}

/// The reason why a watch did not begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchFailure {
    /// The history no longer has the position.
    Compacted {
        oldest: Revision,
    },
    Failed(FailureReason),
}

/// The options of a command.
#[derive(Clone, Debug)]
pub struct CommandOptions {
    pub deadline: Instant,
    /// `cp`: whether to forward the command to the leader. If not, it fails with
    /// [`FailureReason::NotLeader`].
    pub forward: bool,
    /// `ap`: how many nodes, including this one, must have the command before the response is sent.
    pub acks: usize,
    /// `ap`: whether to ask a name's arbiter before the name is granted. A batch never does.
    pub reserves: bool,
    /// The credential whose leases the command may use. `None` allows any lease.
    pub by: Option<CredentialName>,
}

impl CommandOptions {
    /// Returns the default options.
    pub fn new(deadline: Instant) -> Self {
        Self { deadline, forward: true, acks: 1, reserves: true, by: None }
    }
}

/// The options of a query.
#[derive(Clone, Debug)]
pub struct QueryOptions {
    pub deadline: Instant,
    pub consistency: Consistency,
    /// `cp`: whether to forward the query to the leader, as in [`CommandOptions::forward`].
    pub forward: bool,
    /// The revision that this node must have applied. Otherwise the query fails with
    /// [`FailureReason::Behind`].
    pub min_revision: Option<Position>,
    /// `ap`: whether to include hidden entries, whose leases are tracked only by unreachable nodes.
    pub include_hidden: bool,
}

impl QueryOptions {
    /// Returns the default options for a consistency.
    pub fn new(deadline: Instant, consistency: Consistency) -> Self {
        Self { deadline, consistency, forward: true, min_revision: None, include_hidden: false }
    }
}

/// A command that failed without returning an outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandFailure {
    /// The command was not applied and never will be, so it is safe to retry.
    NotApplied(FailureReason),
    /// The command may have been applied, or may be applied later.
    Unknown(FailureReason),
}

/// A failed query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryFailure(pub FailureReason);

impl From<CommandFailure> for FailureReason {
    fn from(failure: CommandFailure) -> Self {
        match failure {
            CommandFailure::NotApplied(reason) | CommandFailure::Unknown(reason) => reason,
        }
    }
}

/// Maximum bytes of metadata in the rejections of one batch. A short command can be rejected with a
/// large existing entry.
pub const REJECTED_META_LEN_MAX: usize = 1 << 20;

/// Empties the metadata of a batch's rejections beyond [`REJECTED_META_LEN_MAX`].
///
/// Outcomes leave a node in two places, and each has to bound its own buffer: the HTTP response in
/// either mode, and the Raft leader's response to a follower that has forwarded the batch.
pub fn limit_rejected_metas<'a>(outcomes: impl IntoIterator<Item = &'a mut Outcome>) {
    let mut len = 0;
    for outcome in outcomes {
        let Outcome::Rejected(
            Rejection::NameTaken { current }
            | Rejection::NameExists { current }
            | Rejection::MemberLeased { current }
            | Rejection::TokenStale { current: Some(current) }
            | Rejection::RevisionStale { current: Some(current) },
        ) = outcome
        else {
            continue;
        };

        len += current.meta.size();
        if len > REJECTED_META_LEN_MAX {
            current.meta = Meta::empty();
        }
    }
}

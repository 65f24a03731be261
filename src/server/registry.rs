//! The trait that both registries implement, and the options and results of its calls.
//!
//! A registry maps names to their owners, and groups to their members. Every node has two, and a
//! request selects one by its *mode*:
//!
//! - `cp` replicates through Raft. It is linearizable, and needs a majority of the nodes.
//! - `ap` replicates through gossip. It keeps working in a network partition, and resolves
//!   conflicts afterwards.
//!
//! The layers above use both through [`Registry`]. A *command* changes the registry, a *query*
//! reads it, and a *watch* streams its changes. A command ends in one of three ways:
//!
//! | result                            | example                | was it applied? |
//! |-----------------------------------|------------------------|-----------------|
//! | an [`Outcome`]                    | granted, or name taken | as it says      |
//! | [`CommandFailure::NotApplied`]    | not the leader         | no              |
//! | [`CommandFailure::Unknown`]       | timed out in the log   | perhaps         |

use std::any::Any;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
pub use quorate_api::KeepAlive;
use quorate_api::{
    Action, Consistency, CredentialName, DescriptionBody, Entry, FailureReason, Guard, Holder,
    KeepAliveReply, LeaseEpoch, LeaseId, Meta, Mode, Name, NameHistory, Outcome, Owner,
    PAGE_BYTES_MAX, Position, Provenance, Query, QueryResult, Rejection, Reply, Revision, Token,
    WatchMessage, WatchRequest,
};
use quorate_table::{ActionOptions, Admission, DescribedParts, Standing, Table};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// A registry of names and groups. Every method with a deadline returns by it.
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

    /// `cp`: waits until a registration has left the queue in which it was at the revision
    /// `queued_at`, and returns its outcome. It has no deadline, and is cancel-safe.
    async fn wait_for_turn(
        &self,
        _waiter: &QueuedName,
        _queued_at: Revision,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        std::future::pending().await
    }

    /// `cp`: begins to follow a place in the queue of the semaphore `name` (protocol H5). It has no
    /// deadline, and is cancel-safe.
    async fn watch_place(
        &self,
        _name: Name,
        _place: Entry,
    ) -> Result<Box<dyn WatchedPlace>, FailureReason> {
        Err(FailureReason::Internal("this registry has no semaphores".to_owned()))
    }

    /// `cp`: returns once this node has been cut off from the leader for some seconds, so that it
    /// would not learn of a waiter's turn.
    async fn cut_off(&self) {
        std::future::pending().await
    }

    /// `cp`: returns this node's copy of the table, which may be stale.
    fn local_table(&self) -> Option<Table> {
        None
    }

    /// Generates an id for a lease that is about to be created. A caller that knows the id in
    /// advance can revoke the lease even if the outcome of its creation is unknown. Returns `None`
    /// if this registry assigns ids only when it creates the lease.
    fn new_lease_id(&self) -> Option<LeaseId> {
        None
    }

    /// Returns whether this registry may have issued a revision. If not, nobody should wait for it.
    fn may_have_issued(&self, _: &Revision) -> bool {
        true
    }

    /// Returns the highest `r` or `w` that can succeed. Returns `None` if this
    /// registry has no such options, or does not know its members yet.
    fn quorum_max(&self) -> Option<usize> {
        None
    }

    /// Executes one query.
    async fn query(
        &self,
        query: Query,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure>;

    /// Looks up names in one state of the registry. The result has an item for each name, unless
    /// [`look_up_each`] has ended it early.
    async fn look_up(
        &self,
        names: &[Name],
        options: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure>;

    /// `cp`: returns the current entry of a name, and its past grants (protocol C23).
    async fn history(
        &self,
        _name: &Name,
        _options: &QueryOptions,
    ) -> Result<Reply<NameHistory>, QueryFailure> {
        Err(QueryFailure(FailureReason::Internal("this registry keeps no history".to_owned())))
    }

    /// `cp`: returns the holders, waiters and history of a name, with the details of all leases.
    async fn describe(
        &self,
        _name: &Name,
        _parts: &DescribedParts,
        _options: &QueryOptions,
    ) -> Result<Reply<DescriptionBody>, QueryFailure> {
        Err(QueryFailure(FailureReason::Internal("this registry describes no name".to_owned())))
    }

    /// Applies up to [`BATCH_LEN_MAX`](quorate_api::BATCH_LEN_MAX) commands in order. Lease
    /// commands are not allowed. In `cp`, the batch is one log entry, and is therefore atomic.
    async fn batch(
        &self,
        actions: Vec<Action>,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure>;

    /// Holds a finished request's permit until the commands so far have been replicated. The permit
    /// is the request's share of its tenant's limit on writes in progress (protocol M7). By default
    /// it is released immediately, which suits a registry that replicates before it responds.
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

    /// Checks whether any name that `wants` accepts has changed after the position `since`. It uses
    /// only this node's history of recent events. Returns `None` if that history cannot tell, as
    /// while queries show changes that it does not have yet.
    fn check_history(
        &self,
        _since: Option<&Position>,
        _wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        None
    }

    /// `cp`: returns false if the table has newer credentials than those that have admitted a
    /// request, and they differ for its client (protocol T17).
    fn upholds(&self, _: &Admission) -> bool {
        true
    }

    /// Returns whether this node knows that `holder` has lost the entry that it got with this
    /// fencing token. It does not ask other nodes, so false may be out of date.
    fn has_ended(&self, holder: &Holder, token: Token) -> bool;

    /// Checks that this node serves this mode. `cp` makes a linearizable read.
    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason>;
}

/// A name, and the owner and lease that wait for it (protocol C21).
#[derive(Clone, Debug)]
pub struct QueuedName {
    pub name: Name,
    pub owner: Owner,
    pub lease: LeaseId,
}

/// A place in the queue of a semaphore, as this node sees it. Both methods are cancel-safe.
#[async_trait]
pub trait WatchedPlace: Send + Sync {
    async fn standing(&self) -> Reply<Standing>;

    /// Returns the standing once it is no longer [`Standing::Waiting`].
    async fn turn(&self) -> Reply<Standing>;
}

/// Looks up names with a function that queries one state. Like a page of a list, the result ends
/// when its metadata reaches [`PAGE_BYTES_MAX`], because a short name can have a large entry.
pub fn look_up_each(names: &[Name], query: impl Fn(&Query) -> QueryResult) -> Vec<Option<Entry>> {
    let mut entries = Vec::with_capacity(names.len());
    let mut meta_bytes = 0;
    for name in names {
        if meta_bytes >= PAGE_BYTES_MAX {
            break;
        }
        match query(&Query::Whereis { name: name.clone(), token: None }) {
            QueryResult::Entry(entry) => {
                meta_bytes += entry.meta.size();
                entries.push(Some(entry));
            }
            _ => entries.push(None),
        }
    }
    entries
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
    /// True if the history has every event from `since` to `position`, and none of them changes a
    /// wanted name.
    pub is_unchanged: bool,
}

/// A function that returns the bytes which a stream keeps alive because its reader lags.
pub type StreamBacklog = Arc<dyn Fn() -> usize + Send + Sync>;

/// A watch message, together with its encoding as a server-sent event for the HTTP response.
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
    /// The watch asked to resume from a position that this node's history no longer has. `oldest`
    /// is the oldest revision that is left.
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
    /// `ap`: whether to first reserve a name at its arbiter, the one node that is asked about that
    /// name, which makes two simultaneous grants less likely. A batch never does.
    pub reserves: bool,
    /// The credential whose leases the command may use. `None` allows any lease.
    pub by: Option<CredentialName>,
    /// `cp`: the client's own credential, which the history of a name records (protocol C23).
    pub author: Option<CredentialName>,
    /// `cp`: the grounds that the leader checks again. `None` for a server's own command.
    pub admission: Option<Admission>,
    /// `cp`: the epoch that orders the command after its client's abandoned attempts (protocol C6).
    pub epoch: Option<LeaseEpoch>,
    /// `cp`: the guards without which nothing is applied (protocol C22).
    pub guards: Option<Vec<Guard>>,
    /// `cp`: the options of the action, or of each action of a batch.
    pub action: ActionOptions,
}

impl CommandOptions {
    /// Returns the default options.
    pub fn new(deadline: Instant) -> Self {
        Self {
            deadline,
            forward: true,
            acks: 1,
            reserves: true,
            by: None,
            author: None,
            admission: None,
            epoch: None,
            guards: None,
            action: ActionOptions::default(),
        }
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
    /// Whether to include [hidden](Entry::hidden) entries.
    pub include_hidden: bool,
    /// `cp`: whether to return large metadata. By default, only lookups do.
    pub large_meta: Option<bool>,
    /// `cp`: if set, all queries with these options read the version that the first one has read.
    pub version: Option<Arc<OnceLock<PinnedVersion>>>,
}

/// A version of the `cp` table that stays in memory for the pages of a list (protocol C25).
pub struct PinnedVersion {
    pub table: Table,
    pub provenance: Provenance,
    /// Measures the memory that the version keeps alive, for as long as `_pin` exists.
    pub backlog: StreamBacklog,
    pub _pin: Arc<dyn Any + Send + Sync>,
}

impl fmt::Debug for PinnedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}", self.table.revision())
    }
}

impl QueryOptions {
    /// Returns the default options for a consistency.
    pub fn new(deadline: Instant, consistency: Consistency) -> Self {
        Self {
            deadline,
            consistency,
            forward: true,
            min_revision: None,
            include_hidden: false,
            large_meta: None,
            version: None,
        }
    }

    /// Returns options with which all queries read the same version of the table.
    pub fn at_one_version(&self) -> Self {
        Self { version: Some(self.version.clone().unwrap_or_default()), ..self.clone() }
    }
}

/// The failure of a request whose access token has changed since a server admitted it. The client
/// tries again, and then gets the verdict of the new credentials (protocol T17).
pub const OUTDATED_ADMISSION: FailureReason = FailureReason::Starting;

/// A command that failed without returning an outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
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

/// Maximum bytes of metadata in the rejections of one batch, and again in its other outcomes. A
/// short command can find a long entry in its way, or keep the metadata of one.
pub const BATCH_META_LEN_MAX: usize = 1 << 20;

/// Omits the metadata of a batch's outcomes beyond [`BATCH_META_LEN_MAX`].
///
/// Outcomes leave a node in two places, and each has to bound its own buffer: the HTTP response in
/// either mode, and the Raft leader's response to a follower that has forwarded the batch.
pub fn limit_metas<'a>(outcomes: impl IntoIterator<Item = &'a mut Outcome>) {
    let mut rejected_len = 0;
    let mut accepted_len = 0;
    for outcome in outcomes {
        let is_rejected = matches!(outcome, Outcome::Rejected(_));
        let len = if is_rejected { &mut rejected_len } else { &mut accepted_len };
        let Some(entry) = outcome.entry_mut() else { continue };

        *len += entry.meta.size();
        if *len > BATCH_META_LEN_MAX && entry.meta != Meta::empty() {
            entry.meta = Meta::omitted();
        }
    }
}

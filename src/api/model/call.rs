//! The context of a command or query: the options with which a client sends it, and what the server
//! says about the result.
//!
//! A server may lag behind the others, or be cut off from them. A client therefore chooses how
//! current a read must be ([`Consistency`]). It receives either a [`Reply`], whose [`Provenance`]
//! says how far the result can be trusted, or a [`FailureReason`]. A watch, which is a stream of
//! changes, has its own options ([`WatchRequest`]).

use super::event::Filter;
use super::ident::{Mode, NodeId};
use super::token::{Position, Revision};

/// The consistency level of a read. `Linearizable` and `Stale` are for `cp` (Raft). `Local` and
/// `Quorum` are for `ap` (gossip).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// The response reflects every write that any server acknowledged before the request.
    Linearizable,
    /// The response reflects a committed prefix of the history. On one server, that prefix never
    /// shrinks.
    Stale,
    /// The response reflects this server's local state.
    Local,
    /// The response reflects the combined state of this many servers, including this one.
    Quorum(usize),
}

impl Consistency {
    /// Returns the mode that supports this consistency level.
    pub fn of(self) -> Mode {
        match self {
            Consistency::Linearizable | Consistency::Stale => Mode::Cp,
            Consistency::Local | Consistency::Quorum(_) => Mode::Ap,
        }
    }

    /// Returns the mode's default consistency level.
    pub fn default_of(mode: Mode) -> Self {
        match mode {
            Mode::Cp => Consistency::Linearizable,
            Mode::Ap => Consistency::Local,
        }
    }
}

/// A result, with information about the state that produced it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    /// The result of the command or query.
    pub value: T,
    /// The revision of that state.
    pub revision: Revision,
    /// The server's knowledge of how current and complete that state was.
    pub provenance: Provenance,
}

/// The server's knowledge of its own state when it replied: how current and complete the state
/// was, and how widely a write was confirmed. A field is `None` where it does not apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// `ap`: `(reachable, total)` among the other voters. In a healthy cluster of three, this is
    /// `(2, 2)`.
    pub peers: Option<(usize, usize)>,
    /// `ap`: whether the server is sure that it knows all live entries (protocol A15).
    pub is_sure: Option<bool>,
    /// The time since this server last heard from all peers (`ap`), or since it last had all
    /// committed entries (`stale` reads).
    pub staleness_ms: Option<u64>,
    /// `(confirmed, requested)` numbers of servers that have a write. Present if the client asked,
    /// with the parameter `w`, for more than one server.
    pub acks: Option<(usize, usize)>,
    /// `ap`, if a name was granted: whether the name's arbiter, the node that all others ask before
    /// they grant it, had confirmed that it was free. If not, another server may have granted it at
    /// the same time (protocol A16).
    pub is_reserved: Option<bool>,
    /// `cp`, if a lease was created or renewed: the [incarnation](crate::LeaseEpoch::incarnation)
    /// for writes under that lease.
    pub incarnation: Option<u64>,
}

impl Provenance {
    /// Returns the provenance of a list that consists of this page and a later one. The list is
    /// sure only if both pages are, because the server may have become unsure in between. All
    /// other fields describe the first page.
    pub fn followed_by(self, later: Self) -> Self {
        let is_sure = match (self.is_sure, later.is_sure) {
            (Some(first_is_sure), Some(later_is_sure)) => Some(first_is_sure && later_is_sure),
            _ => None,
        };
        Self { is_sure, ..self }
    }
}

/// The reason why a request produced no result.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum FailureReason {
    /// No leader is known, or the leader cannot be reached.
    NoLeader,
    /// This node cannot reach a majority of the cluster.
    NoQuorum,
    /// This node is starting and does not serve requests yet.
    Starting,
    /// The client asked for a state at least as new as some revision, and this node has only
    /// reached `applied`.
    Behind { applied: Revision },
    /// This node has too many requests in progress, and did not start this one.
    Overloaded,
    /// The deadline passed before the result was known.
    Timeout,
    /// Another node is the leader, and the client asked not to have its request forwarded. `leader`
    /// is that node, if it is known.
    NotLeader { leader: Option<NodeId> },
    /// A bug, or a failing node. The string describes the error.
    Internal(String),
    /// The command would add data, and the registry has used its share of memory or disk.
    Full,
}

impl FailureReason {
    /// Returns the reason that a node reports while it shuts down.
    pub fn stopping() -> Self {
        Self::Internal("the server is stopping".into())
    }
}

/// A request to begin a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    /// The keys whose changes are sent.
    pub filter: Filter,
    /// The position after which changes are sent.
    pub from: WatchFrom,
    /// Sends the current state before the changes. Requires [`WatchFrom::Now`].
    pub initial: bool,
}

/// The position at which a watch begins. A server keeps a limited history of recent changes, so an
/// old position may no longer be available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchFrom {
    /// At the server's current revision.
    Now,
    /// After this position. If the history no longer has it, the watch fails with
    /// `revision_compacted`.
    After(Position),
    /// After this position. If the history no longer has it, the watch begins with a `resync`
    /// event.
    Resume(Position),
}

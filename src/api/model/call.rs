//! Request options, and the information that is returned along with a result.
//!
//! Only [`FailureReason`] is [frozen](super#frozen-types). The other types have no binary format.

use serde::{Deserialize, Serialize};

use super::event::Filter;
use super::ident::{Mode, NodeId};
use super::token::{Position, Revision};

/// The consistency level of a read. The first two are for `cp`, the others for `ap`.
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
    /// How current and complete that state was.
    pub provenance: Provenance,
}

/// How current a reply is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// `ap`: how many of the known peers are reachable.
    pub peers: Option<(usize, usize)>,
    /// `ap`: whether the server is sure that it knows all live entries (protocol A15).
    pub is_sure: Option<bool>,
    /// The time since this server last heard from all peers (`ap`), or since it last had all
    /// committed entries (`stale` reads).
    pub staleness_ms: Option<u64>,
    /// For writes with `w` above 1: the number of servers that have the write, and the number
    /// requested.
    pub acks: Option<(usize, usize)>,
    /// `ap`, if a name was granted: whether the name's arbiter had confirmed that it was free. If
    /// not, another server may have granted it at the same time (protocol A16).
    pub is_reserved: Option<bool>,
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
///
/// The encoding is positional and frozen, because the `cp` leader sends this type to its followers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum FailureReason {
    /// No leader is known, or the leader cannot be reached.
    NoLeader,
    /// This node cannot reach a majority of the cluster.
    NoQuorum,
    /// This node is starting and does not serve requests yet.
    Starting,
    /// This node has not applied `min_revision` yet.
    Behind { applied: Revision },
    /// This node has too many requests in progress, and did not start this one.
    Overloaded,
    /// The deadline passed before the result was known.
    Timeout,
    /// Another node is the leader, and the options forbid forwarding.
    NotLeader { leader: Option<NodeId> },
    /// A bug, or a failing node.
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

/// The position at which a watch begins.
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

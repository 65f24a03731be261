//! The options of a call, and the facts that come back beside its result.

use serde::{Deserialize, Serialize};

use super::event::Filter;
use super::ident::{Mode, NodeId, Position, Revision};

/// The consistency level of a read. The first two are for `cp`, the others for `ap`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// The answer has all writes that any node acknowledged before the call.
    Linearizable,
    /// The answer has a committed prefix of the history. The prefix of a node never gets shorter.
    Stale,
    /// The answer has what this node knows.
    Local,
    /// The answer has what this many nodes know together, with this node.
    Quorum(usize),
}

impl Consistency {
    /// Returns the mode that has this consistency.
    pub fn of(self) -> Mode {
        match self {
            Consistency::Linearizable | Consistency::Stale => Mode::Cp,
            Consistency::Local | Consistency::Quorum(_) => Mode::Ap,
        }
    }

    /// Returns the consistency of reads that ask for none.
    pub fn default_of(mode: Mode) -> Self {
        match mode {
            Mode::Cp => Consistency::Linearizable,
            Mode::Ap => Consistency::Local,
        }
    }
}

/// A result, with the state that it is from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    pub value: T,
    /// The revision of that state.
    pub revision: Revision,
    pub provenance: Provenance,
}

/// How current a reply is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// `ap`: how many of the known peers are reachable.
    pub peers: Option<(usize, usize)>,
    /// `ap`: whether the node is sure that it knows of the entries that are alive (protocol A15).
    pub is_sure: Option<bool>,
    /// The time since this node last heard from all peers (`ap`), or had everything that was
    /// committed (`stale` reads).
    pub staleness_ms: Option<u64>,
    /// Writes with more than one ack: how many nodes have the write, of how many asked for.
    pub acks: Option<(usize, usize)>,
}

impl Provenance {
    /// Returns the provenance of an answer that is made of this page and a later one: the node may
    /// have become unsure in between.
    pub fn followed_by(self, later: Self) -> Self {
        Self { is_sure: self.is_sure.min(later.is_sure), ..self }
    }
}

/// Why there is no outcome or answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureReason {
    /// No leader is known, or the leader cannot be reached.
    NoLeader,
    /// This node cannot reach a majority of the cluster.
    NoQuorum,
    /// This node is starting and does not serve yet.
    Starting,
    /// This node has not applied `min_revision` yet.
    Behind { applied: Revision },
    /// This node has too many calls in progress, and did not begin this one.
    Overloaded,
    /// The deadline passed first.
    Timeout,
    /// Another node is the leader, and the options forbid forwarding.
    NotLeader { leader: Option<NodeId> },
    /// A bug, or a failing node.
    Internal(String),
    /// The command would add data, and the registry has used its share of memory or disk.
    Full,
}

impl FailureReason {
    /// Returns the reason why a stopping node has no outcome.
    pub fn stopping() -> Self {
        Self::Internal("the node is stopping".into())
    }
}

/// A request to begin a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    pub filter: Filter,
    pub from: WatchFrom,
    /// Sends the state before the changes. Only with [`WatchFrom::Now`].
    pub initial: bool,
}

/// The position at which a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchFrom {
    Now,
    /// After that position. If it is gone, the watch fails with `compacted`.
    After(Position),
    /// After that position. If it is gone, the watch begins with a `resync` event.
    Resume(Position),
}

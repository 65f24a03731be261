//! Bugs that tests inject on purpose, to show that the tests would notice them.
//!
//! A checker that reports no violation proves little unless it fails on a broken server. Tests
//! therefore switch on a bug, and expect the referee (which checks real clusters) or the simulation
//! to detect it. Product code asks for a bug like this:
//!
//! ```text
//! if injected!(self.bugs, AckEarly) { /* misbehave */ }
//! ```
//!
//! This crate only names the bugs, because the server and the gossip core both need the names.
//! Their code is compiled only for unit tests and with the feature `injected-bugs`. Most of it is
//! in modules named `injected_bugs`. The rest are one-line hooks: search for `injected!`.

use std::str::FromStr;

use serde::Deserialize;
use serde::de::IntoDeserializer;

/// Returns whether a test has injected a bug. This is the constant `false`, unless the calling
/// crate is built for unit tests or with the feature `injected-bugs`.
#[doc(hidden)]
#[macro_export]
macro_rules! injected {
    ($bugs:expr, $bug:ident) => {
        cfg!(any(test, feature = "injected-bugs"))
            && $bugs.contains($crate::injected_bugs::InjectedBug::$bug)
    };
}

/// The bugs that are injected into one node. The default has none.
///
/// Each variant of [`InjectedBug`] has one bit, so that enum can have at most 64 variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InjectedBugs(u64);

impl InjectedBugs {
    pub fn contains(self, bug: InjectedBug) -> bool {
        self.0 & (1 << bug as u32) != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl From<InjectedBug> for InjectedBugs {
    fn from(bug: InjectedBug) -> Self {
        Self::from_iter([bug])
    }
}

impl FromIterator<InjectedBug> for InjectedBugs {
    fn from_iter<I: IntoIterator<Item = InjectedBug>>(bugs: I) -> Self {
        Self(bugs.into_iter().fold(0, |bits, bug| bits | (1 << bug as u32)))
    }
}

/// A value of `serve --inject-bug`, which only test builds have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InjectedBug {
    /// `cp` serves linearizable reads from the node's local state, which may be stale.
    LocalReads,
    /// `cp` acknowledges a write before it is replicated.
    AckEarly,
    /// `cp` does not make writes durable.
    LostFsync,
    /// The syncs of the storage engine sled are not durable, so that a power failure can corrupt
    /// its files.
    RangeSyncs,
    /// `cp` expires leases after half their TTL.
    EarlyExpiry,
    /// `cp` expires leases after three times their TTL.
    LateExpiry,
    /// `cp` measures leases by the wall clock.
    WallClockLeases,
    /// `cp` gives the same fencing token to all grants, and never checks fencing tokens.
    NoFencing,
    /// `cp` ignores the epochs of writes, so that an abandoned attempt can undo a later write.
    IgnoreEpochs,
    /// `cp` ignores the guards of writes, so that a deposed leader can still write.
    IgnoreGuards,
    /// `cp` ignores the epoch of a guarded write, so that a holder's checkpoint can go back.
    GuardsWithoutEpochs,
    /// `cp` reads each page of a whole list from the newest table.
    TornLists,
    /// `cp` sends watchers an event for each command of a transaction without guards.
    SplitTransactions,
    /// `cp` lists a member twice.
    DuplicateMember,
    /// A `cp` leader responds to keep-alives without confirming its leadership with a majority.
    KeepAliveWithoutRound,
    /// A `cp` leader does not step down when its disk hangs.
    NeverResign,
    /// Election timeouts are not extended when disks are slow.
    FixedElectionTime,
    /// A forwarded keep-alive waits for a leader that has been replaced.
    WaitForOldLeader,
    /// While a voter is still persisting its vote, it campaigns against the candidate it voted for.
    ForgetUnsavedVote,
    /// The lease timers of `cp` keep running while the leader has no quorum.
    ExpireDuringOutage,
    /// A `cp` leader appends an unlimited number of entries that it cannot commit.
    UnlimitedBacklog,
    /// A `cp` leader steps down only if its followers can still commit entries.
    ResignOnlyAfterCommit,
    /// `cp` accepts writes and retains its log regardless of the free disk space.
    NoDiskBudget,
    /// `ap` leaves a conflict unresolved while the node that made the winning grant is down, and
    /// notifies neither owner.
    DoubtAbsentHome,
    /// `ap` removes the entries of a lease even though an unreachable node may be keeping it alive.
    CollectAtOnce,
    /// An `ap` node claims to know all live entries as soon as it reaches a majority, without
    /// waiting for their clients to return.
    SureWithMajority,
    /// `ap` resolves each conflict in favour of the other node.
    RemoteWins,
    /// `ap` never notifies a lease holder of the names that it has lost.
    MuteLosers,
    /// `ap` never withdraws the loser of a conflict.
    NeverResolve,
    /// An `ap` node that catches up with a peer keeps the entries that the peer has removed.
    ForgetContext,
    /// `ap` withdraws the loser of a conflict without recording the conflict.
    ForgetRecords,
    /// An `ap` node grants a name although the node that it asked for a reservation said "wait".
    IgnoreWait,
    /// Both modes skip the missed events when a watch is resumed.
    DropOnResume,
    /// Empty nodes bootstrap a cluster with however many nodes they see.
    BootstrapAnyNumber,
    /// The coordinator of a bootstrap does not wait for the commitments of the other nodes.
    BootstrapUncommitted,
    /// A restarted node forgets its copy of the credentials, and serves before it has caught up.
    ForgetCredentials,

    // The gossip crate's own simulation detects the remaining bugs of `ap`.
    /// A conflict that cannot be decided immediately is never retried.
    ForgetUndecided,
    /// Any page of a peer's state is accepted as the requested page.
    MixPages,
    /// The second `left` event of a fencing token is dropped as a duplicate, although the member
    /// had come back.
    LeaveOnce,
    /// The expiry of one node's timer for a lease also ends the other nodes' timers for it.
    ExpiryEndsAll,
    /// The lease timers of a node stop counting as soon as that node is unreachable.
    HideWithContact,
    /// A peer counts as alive before this node has caught up with it.
    CountOnContact,
    /// Relayed messages are dropped.
    DropRelayed,
    /// The timers of a node that was removed from the cluster are never ended.
    KeepRemoved,
    /// A peer that is heard only through a third node is mistaken for its previous incarnation.
    KeepFormerIncarnation,
}

impl FromStr for InjectedBug {
    type Err = serde::de::value::Error;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::deserialize(name.into_deserializer())
    }
}

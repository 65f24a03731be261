//! Bugs that tests inject, to show that the referee and the simulation detect them.
//!
//! Only this crate's unit tests and builds with the feature `injected-bugs` contain these bugs.
//! Most are implemented by the wrappers in `node/injected_bugs/`. The others are one-line hooks in
//! the production code: search for `injected!`.

/// Returns whether a test has injected a bug. In other builds, this expands to `false`.
macro_rules! injected {
    ($bugs:expr, $bug:ident) => {{
        let _bugs: $crate::injected_bugs::InjectedBugs = $bugs;
        #[cfg(any(test, feature = "injected-bugs"))]
        let is_injected = _bugs.contains($crate::injected_bugs::InjectedBug::$bug);
        #[cfg(not(any(test, feature = "injected-bugs")))]
        let is_injected = false;
        is_injected
    }};
}
pub(crate) use injected;

/// The bugs that are injected into one node. In other builds, this type is zero-sized.
#[derive(Clone, Copy, Debug, Default)]
pub struct InjectedBugs(#[cfg(any(test, feature = "injected-bugs"))] u64);

#[cfg(any(test, feature = "injected-bugs"))]
impl InjectedBugs {
    pub fn contains(self, bug: InjectedBug) -> bool {
        self.0 & (1 << bug as u32) != 0
    }
}

#[cfg(any(test, feature = "injected-bugs"))]
impl FromIterator<InjectedBug> for InjectedBugs {
    fn from_iter<I: IntoIterator<Item = InjectedBug>>(bugs: I) -> Self {
        Self(bugs.into_iter().fold(0, |bits, bug| bits | (1 << bug as u32)))
    }
}

/// A value of `serve --inject-bug`.
#[cfg(any(test, feature = "injected-bugs"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum InjectedBug {
    /// `cp` serves linearizable reads from the node's local state, which may be stale.
    LocalReads,
    /// `cp` acknowledges a write before it is replicated.
    AckEarly,
    /// `cp` does not make writes durable.
    LostFsync,
    /// sled's own syncs are not durable, so that a power failure can corrupt its files.
    RangeSyncs,
    /// `cp` expires leases after half their TTL.
    EarlyExpiry,
    /// `cp` expires leases after three times their TTL.
    LateExpiry,
    /// `cp` measures leases by the wall clock.
    WallClockLeases,
    /// `cp` gives the same fencing token to all grants, and never checks fencing tokens.
    NoFencing,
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
    /// A `cp` leader whose disk hangs steps down only if its followers can still commit entries.
    ResignOnlyAfterCommit,
    /// `cp` accepts writes and retains its log regardless of the free disk space.
    NoDiskBudget,
    /// `ap` leaves a conflict unresolved while the winner's home node is down, and notifies neither
    /// owner.
    DoubtAbsentHome,
    /// `ap` removes the entries of a lease even though an unreachable node may be keeping it alive.
    CollectAtOnce,
    /// An `ap` node stops being unsure as soon as it reaches a majority.
    SureWithMajority,
    /// `ap` resolves each conflict in favour of the other node.
    RemoteWins,
    /// `ap` never notifies a lease holder of the names that it has lost.
    MuteLosers,
    /// `ap` never withdraws the loser of a conflict.
    NeverResolve,
    /// When an `ap` node catches up with a peer, it keeps the entries that the peer has removed.
    ForgetContext,
    /// `ap` withdraws the loser of a conflict without recording the conflict.
    ForgetRecords,
    /// Both modes skip the missed events when a watch is resumed.
    DropOnResume,
    /// Empty nodes bootstrap a cluster with however many nodes they see.
    BootstrapAnyNumber,
    /// The coordinator of a bootstrap does not wait for the commitments of the other nodes.
    BootstrapUncommitted,
}

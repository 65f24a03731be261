//! Bugs that tests inject, to show that the referee and the simulation detect them.
//!
//! Only builds with the feature `flaws` contain them. Most are played by the wrappers in
//! `node/flaws/`. Each of the others has a hook of one line, which a search for `injected!` finds.

/// Returns whether a test has injected a bug. Without the feature, this expands to `false`.
macro_rules! injected {
    ($flaws:expr, $flaw:ident) => {{
        let _flaws: $crate::flaws::FlawSet = $flaws;
        #[cfg(feature = "flaws")]
        let is_injected = _flaws.contains($crate::flaws::Flaw::$flaw);
        #[cfg(not(feature = "flaws"))]
        let is_injected = false;
        is_injected
    }};
}
pub(crate) use injected;

/// The bugs that are injected into one node. Without the feature, this type has no content.
#[derive(Clone, Copy, Debug, Default)]
pub struct FlawSet(#[cfg(feature = "flaws")] u64);

#[cfg(feature = "flaws")]
impl FlawSet {
    pub fn contains(self, flaw: Flaw) -> bool {
        self.0 & (1 << flaw as u32) != 0
    }
}

#[cfg(feature = "flaws")]
impl FromIterator<Flaw> for FlawSet {
    fn from_iter<I: IntoIterator<Item = Flaw>>(flaws: I) -> Self {
        Self(flaws.into_iter().fold(0, |bits, flaw| bits | (1 << flaw as u32)))
    }
}

/// A value of `serve --flaw`.
#[cfg(feature = "flaws")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Flaw {
    /// `cp` serves linearizable reads from what this node has applied.
    LocalReads,
    /// `cp` acknowledges a write before it is replicated.
    AckEarly,
    /// `cp` makes nothing durable.
    LostFsync,
    /// sled's own syncs are not real, so that a power failure can damage its files.
    RangeSyncs,
    /// `cp` expires leases in half their time.
    EarlyExpiry,
    /// `cp` expires leases in three times their time.
    LateExpiry,
    /// `cp` measures leases by the wall clock.
    WallClockLeases,
    /// `cp` gives the same fencing token to all grants, and checks none.
    NoFencing,
    /// `cp` lists a member twice.
    DuplicateMember,
    /// A leader of `cp` responds to keep-alives without asking a majority.
    KeepAliveWithoutRound,
    /// A leader of `cp` goes on leading while its disk hangs.
    NeverResign,
    /// Elections get no more time with slow disks.
    FixedElectionTime,
    /// A forwarded keep-alive waits for a leader that has been replaced.
    WaitForOldLeader,
    /// A voter campaigns against its candidate while it writes its vote.
    ForgetUnsavedVote,
    /// The lease timers of `cp` go on running while the leader has no quorum.
    ExpireDuringOutage,
    /// A leader of `cp` appends any amount of entries that cannot be committed.
    UnlimitedBacklog,
    /// A leader of `cp` whose disk hangs resigns only if the others can commit under it.
    ResignOnlyAfterCommit,
    /// `cp` takes writes and keeps its log regardless of the space on the disk.
    NoDiskBudget,
    /// `ap` leaves a conflict open while the winner's home is down, and tells neither owner.
    DoubtAbsentHome,
    /// `ap` removes the entries of a lease that a member which is down may be keeping alive.
    CollectAtOnce,
    /// A node of `ap` is sure as soon as it reaches a majority.
    SureWithMajority,
    /// `ap` resolves each conflict in favour of the other node.
    RemoteWins,
    /// `ap` never tells the owner of a lease which names the lease has lost.
    MuteLosers,
    /// `ap` never withdraws the loser of a conflict.
    NeverResolve,
    /// `ap` keeps the entries that a peer has removed, when it catches up.
    ForgetContext,
    /// `ap` withdraws the loser of a conflict without a record of it.
    ForgetRecords,
    /// Both modes leave out the missed events when a watch is resumed.
    DropOnResume,
    /// Empty nodes bootstrap a cluster with however many nodes they see.
    BootstrapAnyNumber,
    /// The coordinator of a bootstrap does not wait for the commitments of the other nodes.
    BootstrapUncommitted,
}

//! Planted flaws within the protocol, which no wrapper can play (`node/flaws` has the wrappers).
//! Each is a switch that is off unless a test asks for it. To see where they act, search for
//! `flaws.` in this directory.

/// The flaws of this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftFlaws {
    /// A leader answers keep-alives from its own timers, whether or not it still leads.
    pub keep_alive_without_round: bool,
    /// A leader goes on leading while its disk hangs.
    pub never_resign: bool,
    /// A vote counts only within one election timeout, however slow the disks are.
    pub fixed_election_time: bool,
    /// A forwarded keep-alive waits for its leader, although another one leads.
    pub wait_for_old_leader: bool,
    /// A voter does not know of its vote until that is on disk, and so stands against its
    /// candidate.
    pub forget_unsaved_vote: bool,
    /// Lease timers go on running while the leader has no quorum.
    pub expire_during_outage: bool,
    /// A leader appends any amount of entries that cannot be committed.
    pub unlimited_backlog: bool,
    /// A leader whose disk hangs resigns only if the others can commit under it.
    pub resign_only_after_commit: bool,
    /// The node takes writes and keeps its log regardless of the space on its disk.
    pub no_disk_budget: bool,
}

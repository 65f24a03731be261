//! A log command is the content of one log entry: an input to the replicated table.
//!
//! Replicas replay old entries, and must get the results that they got the first time. A new rule
//! therefore applies only to log commands that ask for it, and [`LogCommand::min_version`] keeps
//! those out of the log until every member knows the rule (protocol V2). The encodings are in
//! [`formats`](crate::formats).

use quorate_api::{
    Action, CredentialName, Guard, LeaseEpoch, LeaseTerms, NodeId, Outcome, Owner, UnixMillis,
};
use serde::{Deserialize, Serialize};

use crate::credentials::CredentialEdit;

/// The newest cluster version, up to which this release applies all log commands.
pub const VERSION_MAX: u16 = 5;

/// Maximum number of leases that expire in one log command.
pub const EXPIRE_LEN_MAX: usize = 1_000;
/// Maximum number of entries that the leader releases (deletes with their lease) in one log
/// command. A lease with more entries is *large*, and takes several log commands.
pub const EXPIRE_RELEASES_MAX: u64 = 10_000;
/// The least time between two ticks. Snapshots count ticks, so it must never change.
pub const LINGER_TICK_MS: u64 = 1_000;

/// The content of one log entry. `Expire` and `Release` come from the leader, which runs the lease
/// timers. They identify a lease by its *number*, which is the revision that created it, because a
/// later lease can reuse the id. Their `at` is the leader's time, which version 3 does not store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogCommand {
    /// Applies the writes of clients in order. A node proposes one write at a time, and the leader
    /// merges them (protocol C9).
    Writes(Vec<Write>),
    /// Deletes the expired leases with these numbers, and their entries. Each lease gets its own
    /// revision. There are at most [`EXPIRE_LEN_MAX`].
    Expire { leases: Vec<u64>, at: Option<UnixMillis> },
    /// Deletes some entries of the large lease with this number, and expires the lease if it is
    /// still live. The leader repeats this log command until no entry is left.
    Release { lease: u64, entries_max: u64, at: Option<UnixMillis> },
    /// Changes the cluster's credentials, as the leader has planned it (protocol T16).
    Credentials(Vec<CredentialEdit>),
    /// Records that [`LINGER_TICK_MS`] have passed, so that a new leader continues the lingering of
    /// leases instead of starting it again (protocol C24).
    Tick,
}

/// One request of a client: a command or a batch, and the rules by which it is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Write {
    /// The commands, each of which gets its own revision. The log stores the options once, so a
    /// write is encoded only if its commands have the same.
    pub commands: Vec<Command>,
    /// If present, either these hold and no command is rejected, or nothing is applied (protocol
    /// C22). Otherwise a rejected command does not stop the rest.
    pub guards: Option<Vec<Guard>>,
    /// The credential whose leases the write may use, or `None` if it may use any lease.
    pub by: Option<CredentialName>,
    /// The sender of a write that may end a grant, for the history of its name (protocol C23).
    pub author: Option<Author>,
    /// The epoch that orders the write after the abandoned attempts of its client (protocol C6).
    pub epoch: Option<LeaseEpoch>,
    /// The revision from which the table continues, if it has never changed (protocol C11).
    pub first_revision: Option<u64>,
}

/// An action, with the node that received it and the time of receipt. The time is part of the
/// command because replicas must not read their own clocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The change to apply.
    pub action: Action,
    pub options: ActionOptions,
    /// The node that received the request from the client.
    pub node: NodeId,
    /// The wall-clock time at the receiving node.
    pub at: UnixMillis,
}

/// The variations of an action that only `cp` has. An action ignores those of other actions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActionOptions {
    /// True if an owner or member that already has the entry keeps its metadata.
    pub keeps_metadata: bool,
    /// True if a registration under a lease joins the queue of a name that is taken (protocol C21).
    pub waits: bool,
    /// If present, names are edited as values with this stem, and neither keep metadata nor wait
    /// (protocol C27).
    pub edits: Option<Owner>,
    /// True if a member joins as hidden (protocol C24).
    pub hides_member: bool,
    /// The terms that a `CreateLease` gives its lease, even an existing one (protocol C24).
    pub terms: Option<LeaseTerms>,
    /// True if a revoked lease leaves its entries to `Release` log commands, because it is large.
    pub defers_release: bool,
    /// If present, a `RevokeLease` only asks the lease's holder to yield (protocol C26).
    pub yields: Option<Yield>,
    /// True if a revoked lease without names does not linger, or stops doing so (protocol C24).
    pub ends_lingering: bool,
    /// True if the sender cleans up after the deadline of its lease (protocol C23).
    pub is_late: bool,
    /// True if an updated entry records the command's time. Every write of version 5 has this rule.
    pub records_time: bool,
    /// True if a join without a lease detaches a member from its lease, instead of being rejected
    /// (protocol H11). Only log entries of version 3 have this rule.
    pub detaches_member: bool,
}

/// The request that the holder of a grant give it up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Yield {
    /// The fencing token of the grant. Nothing happens unless the lease still has it.
    pub token: u64,
    pub asker: Author,
}

impl ActionOptions {
    fn needs_version_5(&self) -> bool {
        let Self { records_time, is_late, ends_lingering, yields, edits, .. } = self;
        *records_time || *is_late || *ends_lingering || yields.is_some() || edits.is_some()
    }
}

impl Command {
    /// Returns a command without options.
    pub fn new(action: Action, node: NodeId, at: UnixMillis) -> Self {
        Self { action, options: ActionOptions::default(), node, at }
    }

    pub fn with(self, options: ActionOptions) -> Self {
        Self { options, ..self }
    }

    /// Returns the time that an entry keeps if this command updates it.
    pub fn recorded_time(&self) -> Option<UnixMillis> {
        self.options.records_time.then_some(self.at)
    }
}

/// The way in which the growth by a write depends on data that the write does not contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependence {
    None,
    /// It can move existing data to another account, by keeping metadata or by setting terms.
    Moves,
    /// It can give a waiter the metadata of an existing entry.
    Copies,
}

/// The client that has sent a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// `None` if the server needs no credentials.
    pub credential: Option<CredentialName>,
}

impl Write {
    /// Returns the write of a client that is restricted to the leases of the credential `by`.
    pub fn new(
        commands: Vec<Command>,
        by: Option<&CredentialName>,
        epoch: Option<LeaseEpoch>,
    ) -> Self {
        // The log needs the credential only to check whose lease the write uses.
        let may_bind =
            |it: &Command| it.action.lease_bound_to().is_some() || it.options.edits.is_some();
        let uses_lease = epoch.is_some() || commands.iter().any(may_bind);
        let by = if uses_lease { by.cloned() } else { None };
        Self { commands, by, epoch, ..Self::default() }
    }

    fn needs_version_5(&self) -> bool {
        self.commands.iter().any(|command| command.options.needs_version_5())
            || self.guards.iter().flatten().any(|guard| matches!(guard, Guard::Prefix { .. }))
    }
}

impl LogCommand {
    /// Returns the writes of clients that this contains.
    pub fn writes(&self) -> &[Write] {
        match self {
            Self::Writes(writes) => writes,
            Self::Expire { .. } | Self::Release { .. } | Self::Credentials(_) | Self::Tick => &[],
        }
    }

    /// Returns the commands of all writes.
    pub fn commands(&self) -> impl Iterator<Item = &Command> + Clone {
        self.writes().iter().flat_map(|write| &write.commands)
    }

    /// Returns the lowest cluster version at which every member applies this log command alike.
    pub fn min_version(&self) -> u16 {
        match self {
            Self::Writes(writes) if writes.iter().any(Write::needs_version_5) => 5,
            Self::Writes(_) | Self::Expire { .. } | Self::Release { .. } | Self::Credentials(_) => {
                4
            }
            Self::Tick => 5,
        }
    }
}

impl From<Write> for LogCommand {
    fn from(write: Write) -> Self {
        Self::Writes(vec![write])
    }
}

/// Makes the write of a client that may use any lease.
impl From<Vec<Command>> for LogCommand {
    fn from(commands: Vec<Command>) -> Self {
        Write::new(commands, None, None).into()
    }
}

/// The outcome of one client command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandResult {
    pub outcome: Outcome,
    /// The revision of the table right after the command.
    pub revision: u64,
}

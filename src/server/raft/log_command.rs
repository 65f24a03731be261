//! A log command is the content of one log entry: an input to the replicated table.
//!
//! Replicas replay old entries, and must get the results that they got the first time. So the types
//! here are frozen, both in their encoding, which is by position, and in their meaning. A new field
//! or a new rule needs a new variant at the end of [`LogCommand`] (protocol V2). That is why six
//! variants carry client commands. They differ in two checks:
//!
//! - The *credential check* rejects a command that binds an entry to another credential's lease.
//! - The *join check* rejects a join without a lease if the member has a lease (protocol H11).
//!
//! ```text
//! variant                commands   credential check   join check
//! Command                one        no                 no
//! Batch                  many       no                 no
//! CommandBy              one        yes                no
//! BatchBy                many       yes                no
//! CommandOfNextVersion   one        no                 no
//! StrictBatch            many       if `by` is set     yes
//! ```
//!
//! The other three variants end leases. [`LogCommandKind`] is the tag of a variant, and
//! [`CommandResult`] is what applying a client command returns.

use quorate_api::{Action, Command, CredentialName, LeaseId, Outcome};
use serde::{Deserialize, Serialize};

use crate::net::identity::{NextVersion, PROTOCOL_VERSION_MIN};

/// Maximum number of leases that expire in one log command.
pub const EXPIRE_LEN_MAX: usize = 1_000;
/// Maximum number of entries that the leader releases (deletes with their lease) in one log
/// command. A lease with more entries is *large*, and takes several log commands.
pub const EXPIRE_RELEASES_MAX: u64 = 10_000;

/// The content of one log entry. `Expire` and `Release` come from the leader, which runs the lease
/// timers. The other variants come from clients.
///
/// `Expire` and `Release` identify a lease by its *number*, which is the revision that created it,
/// because a later lease can reuse the id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogCommand {
    /// Applies one command, which may use any lease.
    Command(Command),
    /// Applies commands in order, each with its own revision. A rejected command does not stop the
    /// rest.
    Batch(Vec<Command>),
    /// Applies a command from a client that may bind entries only to leases of this credential.
    CommandBy { by: CredentialName, command: Command },
    /// Applies a batch, with the same restriction as `CommandBy`.
    BatchBy { by: CredentialName, commands: Vec<Command> },
    /// Revokes a large lease. `Release` log commands then delete its entries.
    Revoke { lease: LeaseId, by: Option<CredentialName> },
    /// Deletes the expired leases with these numbers, and their entries. Each lease gets its own
    /// revision. There are at most [`EXPIRE_LEN_MAX`].
    Expire { leases: Vec<u64> },
    /// Deletes some entries of the large lease with this number, and expires the lease if it is
    /// still live. The leader repeats this log command until no entry is left.
    Release { lease: u64, entries_max: u64 },
    /// Like `Command`, but requires the next cluster version, so that tests can rehearse an
    /// upgrade. Other builds never write this variant, and fail to decode it.
    CommandOfNextVersion(NextVersion, Command),
    /// Applies a batch, but rejects a join without a lease if the member has a lease. In the older
    /// variants, that join succeeds and detaches the member from its lease.
    StrictBatch { by: Option<CredentialName>, commands: Vec<Command> },
}

impl LogCommand {
    /// Returns the log command for one client command. `by` is the credential to whose leases the
    /// client is restricted. `cluster_version` is a closure because only test builds need it.
    pub fn for_command(
        command: Command,
        by: Option<&CredentialName>,
        cluster_version: impl Fn() -> u16,
    ) -> Self {
        // Only a strict batch has the join check. This join uses no lease, so there is nothing for
        // a credential check to reject, and `by` can be left out.
        if is_join_without_lease(&command) {
            return Self::StrictBatch { by: None, commands: vec![command] };
        }

        // The table needs the credential only to check whose lease the command uses.
        if let Some(by) = by
            && binds_to_lease(&command)
        {
            return Self::CommandBy { by: by.clone(), command };
        }

        // After an upgrade, test builds write entries that the previous version cannot read.
        if crate::IS_TEST_BUILD && cluster_version() >= NextVersion::NUMBER {
            return Self::CommandOfNextVersion(NextVersion, command);
        }

        Self::Command(command)
    }

    /// Returns the log command for a client's batch: the simplest variant that has the checks that
    /// its commands need.
    pub fn for_batch(commands: Vec<Command>, by: Option<&CredentialName>) -> Self {
        let by = if commands.iter().any(binds_to_lease) { by.cloned() } else { None };

        if commands.iter().any(is_join_without_lease) {
            Self::StrictBatch { by, commands }
        } else if let Some(by) = by {
            Self::BatchBy { by, commands }
        } else {
            Self::Batch(commands)
        }
    }

    /// Returns the credential whose leases the commands may use, or `None` if they may use any
    /// lease.
    pub fn credential(&self) -> Option<&CredentialName> {
        match self {
            LogCommand::CommandBy { by, .. } | LogCommand::BatchBy { by, .. } => Some(by),
            LogCommand::StrictBatch { by, .. } => by.as_ref(),
            LogCommand::Command(_)
            | LogCommand::Batch(_)
            | LogCommand::CommandOfNextVersion(..)
            | LogCommand::Revoke { .. }
            | LogCommand::Expire { .. }
            | LogCommand::Release { .. } => None,
        }
    }

    /// Returns the client commands that this contains.
    pub fn commands(&self) -> &[Command] {
        match self {
            LogCommand::Command(command)
            | LogCommand::CommandBy { command, .. }
            | LogCommand::CommandOfNextVersion(_, command) => std::slice::from_ref(command),
            LogCommand::Batch(commands)
            | LogCommand::BatchBy { commands, .. }
            | LogCommand::StrictBatch { commands, .. } => commands,
            LogCommand::Revoke { .. } | LogCommand::Expire { .. } | LogCommand::Release { .. } => {
                &[]
            }
        }
    }

    /// Returns the variant without its fields. A new variant does not compile until it has a kind,
    /// and a new kind does not compile until it has a [version](LogCommandKind::min_version).
    pub fn kind(&self) -> LogCommandKind {
        match self {
            LogCommand::Command(_) => LogCommandKind::Command,
            LogCommand::Batch(_) => LogCommandKind::Batch,
            LogCommand::CommandBy { .. } => LogCommandKind::CommandBy,
            LogCommand::BatchBy { .. } => LogCommandKind::BatchBy,
            LogCommand::Revoke { .. } => LogCommandKind::Revoke,
            LogCommand::Expire { .. } => LogCommandKind::Expire,
            LogCommand::Release { .. } => LogCommandKind::Release,
            LogCommand::CommandOfNextVersion(..) => LogCommandKind::CommandOfNextVersion,
            LogCommand::StrictBatch { .. } => LogCommandKind::StrictBatch,
        }
    }
}

fn binds_to_lease(command: &Command) -> bool {
    command.action.lease_bound_to().is_some()
}

fn is_join_without_lease(command: &Command) -> bool {
    matches!(command.action, Action::Join { lease: None, .. })
}

/// A variant of [`LogCommand`] without its fields, for code that inspects an encoded log command
/// without decoding it. Both enums list their variants in the same order, because postcard uses the
/// position of a variant as its tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum LogCommandKind {
    Command,
    Batch,
    CommandBy,
    BatchBy,
    Revoke,
    Expire,
    Release,
    CommandOfNextVersion,
    StrictBatch,
}

impl LogCommandKind {
    /// Parses a tag. Returns `None` if no variant has it.
    pub fn from_tag(tag: u8) -> Option<Self> {
        postcard::from_bytes(&[tag]).ok()
    }

    /// Returns the byte with which postcard begins a log command of this kind.
    pub fn tag(self) -> u8 {
        self as u8
    }

    /// Returns the lowest cluster version at which every member can apply this kind (protocol V2).
    /// A new kind requires the protocol version that introduces it.
    pub fn min_version(self) -> u16 {
        match self {
            Self::Command
            | Self::Batch
            | Self::CommandBy
            | Self::BatchBy
            | Self::Revoke
            | Self::Expire
            | Self::Release
            | Self::StrictBatch => PROTOCOL_VERSION_MIN,
            Self::CommandOfNextVersion => NextVersion::NUMBER,
        }
    }
}

/// The outcome of one client command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandResult {
    pub outcome: Outcome,
    /// The revision of the table right after the command.
    pub revision: u64,
}

//! Steps: what the entries of the replicated log do to the table.

use quorate_api::{Command, CredentialName, LeaseId, Outcome};
use serde::{Deserialize, Serialize};

use crate::net::identity::NextVersion;

/// The most leases that end in one step.
pub const EXPIRE_LEN_MAX: usize = 1_000;
/// The most entries that one step releases. A lease with more entries ends over several steps.
pub const EXPIRE_RELEASES_MAX: u64 = 10_000;

/// One step of the table. Commands are from clients; the other steps are from the leader, which
/// keeps the time of the leases.
///
/// Steps identify a lease by its number, the revision that created it, as a later lease can have
/// the same id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Command(Command),
    /// Applies commands in order, each with its own revision. After a refused one the others go on.
    Batch(Vec<Command>),
    /// Applies the command of a caller who may bind entries only to leases of this credential.
    CommandBy {
        by: CredentialName,
        command: Command,
    },
    /// Applies the batch of such a caller.
    BatchBy {
        by: CredentialName,
        commands: Vec<Command>,
    },
    /// Revokes a lease with very many entries. `Release` steps follow.
    Revoke {
        lease: LeaseId,
        by: Option<CredentialName>,
    },
    /// Ends expired leases with their entries, each in its own revision. At most
    /// [`EXPIRE_LEN_MAX`].
    Expire {
        leases: Vec<u64>,
    },
    /// Ends an expired lease with very many entries, and releases some of them. Repeated until no
    /// entry is left.
    Release {
        lease: u64,
        entries_max: u64,
    },
    /// Like `Command`. Only test builds have it.
    CommandOfNextVersion(NextVersion, Command),
}

impl Step {
    /// Returns the credential whose leases the commands may use, unless they may use any.
    pub fn credential(&self) -> Option<&CredentialName> {
        match self {
            Step::CommandBy { by, .. } | Step::BatchBy { by, .. } => Some(by),
            _ => None,
        }
    }

    /// Returns the commands of clients in this step.
    pub fn commands(&self) -> &[Command] {
        match self {
            Step::Command(command)
            | Step::CommandBy { command, .. }
            | Step::CommandOfNextVersion(_, command) => std::slice::from_ref(command),
            Step::Batch(commands) | Step::BatchBy { commands, .. } => commands,
            Step::Revoke { .. } | Step::Expire { .. } | Step::Release { .. } => &[],
        }
    }
}

/// The outcome of one command of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandResult {
    pub outcome: Outcome,
    /// The revision of the table right after the command.
    pub revision: u64,
}

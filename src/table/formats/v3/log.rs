//! Log commands of cluster version 3: [`FORMAT`], and then a [`LogCommandV3`].

use quorate_api::{
    Action, Condition, CredentialName, Group, LeaseId, Member, Meta, Name, NodeId, Owner, Revision,
    Token, UnixMillis,
};
use serde::Deserialize;

use crate::command::{ActionOptions, Command, LogCommand, Write};
use crate::formats::Damage;

/// The first byte of a log command.
pub const FORMAT: u8 = 4;

/// A log command. Only a `StrictBatch` rejects a join without a lease if the member has a lease.
#[derive(Deserialize)]
enum LogCommandV3 {
    Command(CommandV3),
    Batch(Vec<CommandV3>),
    CommandBy(CredentialName, CommandV3),
    BatchBy(CredentialName, Vec<CommandV3>),
    /// Revokes a large lease.
    Revoke {
        lease: LeaseId,
        by: Option<CredentialName>,
    },
    Expire {
        leases: Vec<u64>,
    },
    Release {
        lease: u64,
        entries_max: u64,
    },
    /// A position that no release has written.
    Unused,
    StrictBatch(Option<CredentialName>, Vec<CommandV3>),
}

#[derive(Deserialize)]
struct CommandV3(#[serde(with = "ActionV3")] Action, NodeId, UnixMillis);

#[derive(Deserialize)]
#[serde(remote = "Action")]
enum ActionV3 {
    Register {
        name: Name,
        owner: Owner,
        meta: Meta,
        lease: Option<LeaseId>,
        #[serde(with = "ConditionV3")]
        condition: Condition,
    },
    Unregister {
        name: Name,
        token: Option<Token>,
    },
    Join {
        group: Group,
        member: Member,
        meta: Meta,
        lease: Option<LeaseId>,
    },
    Leave {
        group: Group,
        member: Member,
        token: Option<Token>,
    },
    CreateLease {
        lease: Option<LeaseId>,
        ttl_ms: u64,
        credential: Option<CredentialName>,
    },
    RevokeLease {
        lease: LeaseId,
        by: Option<CredentialName>,
    },
}

#[derive(Deserialize)]
#[serde(remote = "Condition")]
enum ConditionV3 {
    Free,
    Takeover,
    Token(Token),
    Unchanged(Revision),
    Present,
    Absent,
}

/// Decodes a log command that begins with [`FORMAT`].
pub fn decode(bytes: &[u8]) -> Result<LogCommand, Damage> {
    let (frozen, []) = postcard::take_from_bytes(&bytes[1..])? else {
        return Err(Damage("it has trailing bytes".to_owned()));
    };

    let detaches_member = !matches!(frozen, LogCommandV3::StrictBatch(..));
    let (by, commands) = match frozen {
        LogCommandV3::Command(command) => (None, vec![command]),
        LogCommandV3::Batch(commands) => (None, commands),
        LogCommandV3::CommandBy(by, command) => (Some(by), vec![command]),
        LogCommandV3::BatchBy(by, commands) => (Some(by), commands),
        LogCommandV3::StrictBatch(by, commands) => (by, commands),
        LogCommandV3::Revoke { lease, by } => {
            // The origin of a revocation is not stored, and has no effect.
            let action = Action::RevokeLease { lease, by };
            let options = ActionOptions { defers_release: true, ..ActionOptions::default() };
            return Ok(vec![Command { action, options, node: 0, at: UnixMillis(0) }].into());
        }
        LogCommandV3::Expire { leases } => return Ok(LogCommand::Expire { leases, at: None }),
        LogCommandV3::Release { lease, entries_max } => {
            return Ok(LogCommand::Release { lease, entries_max, at: None });
        }
        LogCommandV3::Unused => return Err(Damage("it has an unknown variant".to_owned())),
    };

    let command = |CommandV3(action, node, at)| {
        let options = ActionOptions { detaches_member, ..ActionOptions::default() };
        Command { action, options, node, at }
    };
    Ok(Write { commands: commands.into_iter().map(command).collect(), by, ..Write::default() }
        .into())
}

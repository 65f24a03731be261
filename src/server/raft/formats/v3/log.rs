//! Log commands at cluster version 3: [`FORMAT`], and then a [`LogCommandV3`].
//!
//! postcard writes a list as its length and its items, so merging only has to copy bytes:
//!
//! ```text
//! Command(A)      4 | 0 | A
//! Command(B)      4 | 0 | B
//! Batch([A, B])   4 | 1 | 2 | A | B
//! ```

use quorate_api::{Action, Command, CredentialName, LeaseId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::types::Frozen;
use crate::raft::formats::Damage;
use crate::raft::log_command::{LogCommand, Write};

/// The first byte of a log command.
pub const FORMAT: u8 = 4;

/// The positions of the variants that are merged.
const COMMAND: u8 = 0;
const BATCH: u8 = 1;
const COMMAND_BY: u8 = 2;
const BATCH_BY: u8 = 3;
const STRICT_BATCH: u8 = 8;
/// The encoding of `by: None`.
const NO_CREDENTIAL: u8 = 0;

/// A log command. Only a `StrictBatch` rejects a join without a lease if the member has a lease.
#[derive(Serialize, Deserialize)]
enum LogCommandV3 {
    Command(#[serde(with = "Frozen")] Command),
    Batch(#[serde(with = "Frozen")] Vec<Command>),
    CommandBy {
        by: CredentialName,
        #[serde(with = "Frozen")]
        command: Command,
    },
    BatchBy {
        by: CredentialName,
        #[serde(with = "Frozen")]
        commands: Vec<Command>,
    },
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
    StrictBatch {
        by: Option<CredentialName>,
        #[serde(with = "Frozen")]
        commands: Vec<Command>,
    },
}

/// Appends a log command, whose [`min_version`](LogCommand::min_version) must be 3.
pub fn encode(log_command: &LogCommand, bytes: &mut Vec<u8>) {
    let frozen = match log_command.clone() {
        LogCommand::Writes(mut writes) => {
            debug_assert!(writes.len() <= 1, "{} writes need version 4", writes.len());
            freeze_write(writes.pop().unwrap_or_default())
        }
        LogCommand::Expire { leases, at: _ } => LogCommandV3::Expire { leases },
        LogCommand::Release { lease, entries_max, at: _ } => {
            LogCommandV3::Release { lease, entries_max }
        }
        LogCommand::Credentials(_) => unreachable!("credentials need version 4"),
    };

    bytes.push(FORMAT);
    postcard::to_io(&frozen, bytes).expect("a log command is plain data");
}

/// Returns the simplest variant that has the rules of a write.
fn freeze_write(write: Write) -> LogCommandV3 {
    let Write {
        commands,
        guards,
        author,
        by,
        epoch,
        first_revision,
        keeps_metadata,
        waits,
        hides_members,
        terms,
        defers_release,
        detaches_members,
    } = write;
    debug_assert_eq!(
        (guards, author, epoch, first_revision, terms, keeps_metadata || waits || hides_members),
        (None, None, None, None, None, false),
        "these fields need version 4"
    );

    if has_join_without_lease(&commands) && !detaches_members {
        return LogCommandV3::StrictBatch { by, commands };
    }
    match (<[Command; 1]>::try_from(commands), by) {
        (Ok([Command { action: Action::RevokeLease { lease, by }, .. }]), _) if defers_release => {
            LogCommandV3::Revoke { lease, by }
        }
        (Ok([command]), None) => LogCommandV3::Command(command),
        (Ok([command]), Some(by)) => LogCommandV3::CommandBy { by, command },
        (Err(commands), None) => LogCommandV3::Batch(commands),
        (Err(commands), Some(by)) => LogCommandV3::BatchBy { by, commands },
    }
}

/// Decodes a log command that begins with [`FORMAT`].
pub fn decode(bytes: &[u8]) -> Result<LogCommand, Damage> {
    // In a merged batch, trailing bytes would corrupt the commands that follow. postcard also
    // accepts a tag that is padded to several bytes, which `batch_len` would misread.
    let (frozen, trailing) = postcard::take_from_bytes(&bytes[1..])?;
    if !trailing.is_empty() || bytes[1] > STRICT_BATCH {
        return Err(Damage("it has trailing bytes or a padded tag".to_owned()));
    }

    let lenient = |commands: Vec<Command>, by| {
        let detaches_members = has_join_without_lease(&commands);
        Write { commands, by, detaches_members, ..Write::default() }.into()
    };
    Ok(match frozen {
        LogCommandV3::Command(command) => lenient(vec![command], None),
        LogCommandV3::Batch(commands) => lenient(commands, None),
        LogCommandV3::CommandBy { by, command } => lenient(vec![command], Some(by)),
        LogCommandV3::BatchBy { by, commands } => lenient(commands, Some(by)),
        LogCommandV3::StrictBatch { by, commands } => {
            Write { commands, by, ..Write::default() }.into()
        }
        LogCommandV3::Revoke { lease, by } => {
            // The origin of a revocation is not stored, and has no effect.
            let action = Action::RevokeLease { lease, by };
            let commands = vec![Command { action, node: 0, at: UnixMillis(0) }];
            Write { commands, defers_release: true, ..Write::default() }.into()
        }
        LogCommandV3::Expire { leases } => LogCommand::Expire { leases, at: None },
        LogCommandV3::Release { lease, entries_max } => {
            LogCommand::Release { lease, entries_max, at: None }
        }
        LogCommandV3::Unused => return Err(Damage("it has an unknown variant".to_owned())),
    })
}

fn has_join_without_lease(commands: &[Command]) -> bool {
    commands.iter().any(|command| matches!(command.action, Action::Join { lease: None, .. }))
}

/// Returns the number of commands if the bytes are a batch.
pub fn batch_len(bytes: &[u8]) -> Option<usize> {
    let list = match bytes {
        _ if SingleCommand::of(bytes).is_some() => return None,
        [FORMAT, BATCH, list @ ..] => list,
        [FORMAT, BATCH_BY, fields @ ..] => skip_field::<&str>(fields)?,
        [FORMAT, STRICT_BATCH, fields @ ..] => skip_field::<Option<&str>>(fields)?,
        _ => return None,
    };
    postcard::from_bytes(list).ok()
}

/// Returns whether both are single commands with the same rules and credential.
pub fn can_merge(one: &[u8], other: &[u8]) -> bool {
    match (SingleCommand::of(one), SingleCommand::of(other)) {
        (Some(a), Some(b)) => a.batch_tag == b.batch_tag && a.credential == b.credential,
        _ => false,
    }
}

/// Combines log commands that [`can_merge`] into a batch.
pub fn merge<'a>(entries: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Option<Vec<u8>> {
    let first = SingleCommand::of(entries.clone().next()?)?;

    let mut bytes = Vec::with_capacity(entries.clone().map(<[u8]>::len).sum());
    bytes.extend([FORMAT, first.batch_tag]);
    bytes.extend(first.credential);
    bytes = postcard::to_extend(&entries.len(), bytes).ok()?;
    for entry in entries {
        bytes.extend(SingleCommand::of(entry)?.command);
    }
    Some(bytes)
}

/// The encoded parts of a log command that has one client command.
struct SingleCommand<'a> {
    /// The kind of batch that applies the command by the same rules.
    batch_tag: u8,
    /// The encoded `by` field of that batch. Empty if it has no such field.
    credential: &'a [u8],
    /// The encoded [`Command`].
    command: &'a [u8],
}

impl<'a> SingleCommand<'a> {
    fn of(bytes: &'a [u8]) -> Option<Self> {
        match bytes {
            [FORMAT, COMMAND, command @ ..] => {
                Some(Self { batch_tag: BATCH, credential: &[], command })
            }
            [FORMAT, COMMAND_BY, fields @ ..] => {
                let command = skip_field::<&str>(fields)?;
                let credential = &fields[..fields.len() - command.len()];
                Some(Self { batch_tag: BATCH_BY, credential, command })
            }
            // There is no strict variant for one command, which is a list of length 1 instead.
            [FORMAT, STRICT_BATCH, NO_CREDENTIAL, 1, command @ ..] => {
                Some(Self { batch_tag: STRICT_BATCH, credential: &[NO_CREDENTIAL], command })
            }
            _ => None,
        }
    }
}

/// Returns the bytes that follow the first field, which has the type `T`.
fn skip_field<'a, T: Deserialize<'a>>(fields: &'a [u8]) -> Option<&'a [u8]> {
    let (_field, rest) = postcard::take_from_bytes::<T>(fields).ok()?;
    Some(rest)
}

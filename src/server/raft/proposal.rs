//! A proposal is a [`LogCommand`] in its encoded form.
//!
//! A command is encoded once, by the node that received it, and the same bytes end up in the log:
//!
//! ```text
//! LOG_COMMAND_VERSION | variant tag | the variant's fields in postcard
//! ```
//!
//! On the way, the leader validates the proposals that peers have forwarded. It also merges the
//! commands of different clients, so that they share one log entry. postcard writes fields one
//! after another without names, an `Option` as 0 or as 1 and its value, and a list as its length
//! and its items. So merging only has to copy bytes:
//!
//! ```text
//! Command(A)      4 | 0 | A
//! Command(B)      4 | 0 | B
//! Batch([A, B])   4 | 1 | 2 | A | B
//! ```
//!
//! Some messages in this file call a log command a "step".

use std::fmt;

use bytes::Bytes;
use quorate_api::{Action, BATCH_LEN_MAX, Command, TTL_MS_MAX, committed};
use serde::{Deserialize, Serialize};

use crate::limits::SMALL_COMMAND_BYTES;
use crate::net::identity::PROTOCOL_VERSION_MIN;
use crate::raft::log_command::{LogCommand, LogCommandKind};

/// Maximum length of an encoded log command. A batch from the largest request body (1 MiB) always
/// fits.
pub const LOG_COMMAND_LEN_MAX: usize = 2 * 1024 * 1024;
/// The initial capacity of the buffer for encoding. It fits most single commands.
const LOG_COMMAND_LEN_USUAL: usize = 128;

/// The maximum total [`weight`](Proposal::weight) of the commands from different clients that share
/// a log entry: a thousand commands, or 256 KiB.
pub const COMMANDS_WEIGHT_MAX: usize = 1_000;
/// The number of bytes that weigh as much as one more command.
const BYTES_PER_WEIGHT: usize = 256 * 1024 / COMMANDS_WEIGHT_MAX;

/// The version of a log command's encoding, which is stored as the first byte. Other versions are
/// rejected.
pub const LOG_COMMAND_VERSION: u8 = 4;

/// The encoding of `by: None`.
const NO_CREDENTIAL: u8 = 0;

/// A log command as the log keeps it. Clones share the bytes.
///
/// The bytes may come from a peer or a disk, so the type does not guarantee that they are valid. A
/// forwarded proposal must pass [`check_forwarded`](Self::check_forwarded) before it is merged or
/// appended to the log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal(Bytes);

impl Proposal {
    /// Encodes a log command, or returns `None` if it is longer than [`LOG_COMMAND_LEN_MAX`].
    pub fn encode(log_command: &LogCommand) -> Option<Self> {
        let mut bytes = Vec::with_capacity(LOG_COMMAND_LEN_USUAL);
        bytes.push(LOG_COMMAND_VERSION);
        let bytes = postcard::to_extend(log_command, bytes)
            .expect("a step has nothing that cannot be encoded");

        let kind = log_command.kind();
        debug_assert_eq!(bytes[1], kind.tag(), "{kind:?} is out of order in LogCommandKind");

        if bytes.len() > LOG_COMMAND_LEN_MAX {
            return None;
        }
        Some(Self(bytes.into()))
    }

    /// Wraps bytes that [`encode`](Self::encode) produced, possibly on another node.
    pub fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Decodes the log command of a log entry, which was checked before it was proposed. Fails if
    /// the entry has another [`LOG_COMMAND_VERSION`].
    pub fn decode(&self) -> Result<LogCommand, String> {
        let (log_command, _trailing) = committed::decode(|| self.parse())?;
        Ok(log_command)
    }

    /// Validates a log command from a peer, so that only what a client may request enters the log.
    /// A log command that cannot be applied would permanently stop `cp` on every node.
    pub fn check_forwarded(&self) -> Result<(), String> {
        if self.0.len() > LOG_COMMAND_LEN_MAX {
            return Err("the step is too long".to_owned());
        }

        // In a merged batch, trailing bytes would corrupt the commands that follow.
        let (log_command, trailing) = self.parse()?;
        if !trailing.is_empty() {
            return Err("the step has trailing bytes".to_owned());
        }

        // postcard also accepts a tag that is padded to several bytes. `version` reads only one
        // byte, and would not notice a command of a later version (protocol V2).
        if self.kind_and_fields().is_none() {
            return Err("the step has a padded tag".to_owned());
        }

        // Only the leader runs the lease timers, so no other node may expire a lease.
        match log_command {
            LogCommand::Command(_)
            | LogCommand::CommandBy { .. }
            | LogCommand::Batch(_)
            | LogCommand::BatchBy { .. }
            | LogCommand::StrictBatch { .. }
            | LogCommand::Revoke { .. }
            | LogCommand::CommandOfNextVersion(..) => {}
            LogCommand::Expire { .. } | LogCommand::Release { .. } => {
                return Err("the leader's internal steps cannot be forwarded".to_owned());
            }
        }

        // Parsing has validated the strings, but no type limits the length of a batch or the TTL.
        let commands = log_command.commands();
        if commands.len() > BATCH_LEN_MAX {
            return Err("the batch has too many commands".to_owned());
        }
        if commands.iter().any(exceeds_max_ttl) {
            return Err("the lease would exceed the maximum TTL".to_owned());
        }
        Ok(())
    }

    /// Parses the log command, and returns it with the bytes that follow it.
    fn parse(&self) -> Result<(LogCommand, &[u8]), String> {
        match self.0.split_first() {
            Some((&LOG_COMMAND_VERSION, rest)) => postcard::take_from_bytes(rest)
                .map_err(|e| format!("a log entry cannot be decoded: {e}")),
            Some((version, _)) => Err(format!(
                "a log entry has version {version}, but this program reads {LOG_COMMAND_VERSION}"
            )),
            None => Err("a log entry is empty".to_owned()),
        }
    }

    /// Returns how much this proposal counts towards [`COMMANDS_WEIGHT_MAX`]. The weight grows with
    /// the length, so that one limit bounds both the number and the bytes of merged commands.
    pub fn weight(&self) -> usize {
        1 + self.0.len() / BYTES_PER_WEIGHT
    }

    /// Returns whether the proposal is longer than [`SMALL_COMMAND_BYTES`], so that small commands
    /// may overtake it on its way to the log (protocol C17).
    pub fn is_large(&self) -> bool {
        self.0.len() > SMALL_COMMAND_BYTES
    }

    /// Returns the minimum cluster version that this log command requires (protocol V2). This is
    /// unrelated to [`LOG_COMMAND_VERSION`].
    pub fn version(&self) -> u16 {
        match self.kind_and_fields() {
            Some((kind, _)) => kind.min_version(),
            // Rejecting an unknown variant is left to `check_forwarded`.
            None => PROTOCOL_VERSION_MIN,
        }
    }

    /// Returns the number of commands if this is a batch, without decoding them.
    pub fn batch_len(&self) -> Option<usize> {
        let (kind, fields) = self.kind_and_fields()?;
        let list = match kind {
            LogCommandKind::Batch => fields,
            LogCommandKind::BatchBy => skip_field::<&str>(fields)?,
            // `LogCommand::for_command` wraps some single commands in a strict batch.
            LogCommandKind::StrictBatch if self.as_single_command().is_some() => return None,
            LogCommandKind::StrictBatch => skip_field::<Option<&str>>(fields)?,
            LogCommandKind::Command
            | LogCommandKind::CommandBy
            | LogCommandKind::CommandOfNextVersion
            | LogCommandKind::Revoke
            | LogCommandKind::Expire
            | LogCommandKind::Release => return None,
        };

        let (len, _commands) = postcard::take_from_bytes(list).ok()?;
        Some(len)
    }

    /// Merges adjacent single commands of the same kind and credential into batches, so that they
    /// share a log entry (protocol C9). Returns the resulting proposals in order, each with the
    /// number of original proposals that it contains.
    pub fn join(proposals: &[Self]) -> Vec<(Self, usize)> {
        proposals
            .chunk_by(Self::can_share_batch)
            .map(|run| match run {
                [only] => (only.clone(), 1),
                _ => (Self::concatenate(run).expect("all are single commands"), run.len()),
            })
            .collect()
    }

    fn can_share_batch(&self, other: &Self) -> bool {
        match (self.as_single_command(), other.as_single_command()) {
            (Some(a), Some(b)) => a.batch_kind == b.batch_kind && a.credential == b.credential,
            _ => false,
        }
    }

    /// Combines single commands into a batch without decoding them. This works because postcard
    /// encodes a list as its length followed by its items.
    fn concatenate(proposals: &[Self]) -> Option<Self> {
        let first = proposals.first()?.as_single_command()?;
        let capacity = proposals.iter().map(|proposal| proposal.0.len()).sum();

        let mut bytes = Vec::with_capacity(capacity);
        bytes.extend([LOG_COMMAND_VERSION, first.batch_kind.tag()]);
        bytes.extend(first.credential);
        bytes = postcard::to_extend(&proposals.len(), bytes).ok()?;

        for proposal in proposals {
            bytes.extend(proposal.as_single_command()?.command);
        }
        Some(Self(bytes.into()))
    }

    /// Splits this proposal into its encoded parts, if it is one client command that can become an
    /// item of a batch.
    fn as_single_command(&self) -> Option<SingleCommand<'_>> {
        let (kind, fields) = self.kind_and_fields()?;
        match kind {
            LogCommandKind::Command => Some(SingleCommand {
                batch_kind: LogCommandKind::Batch,
                credential: &[],
                command: fields,
            }),

            LogCommandKind::CommandBy => {
                let command = skip_field::<&str>(fields)?;
                let credential = &fields[..fields.len() - command.len()];
                Some(SingleCommand { batch_kind: LogCommandKind::BatchBy, credential, command })
            }

            // There is no strict variant for one command. `LogCommand::for_command` uses a strict
            // batch that has no credential, and a list of length 1.
            LogCommandKind::StrictBatch => {
                let command = fields.strip_prefix(&[NO_CREDENTIAL, 1])?;
                Some(SingleCommand { batch_kind: kind, credential: &[NO_CREDENTIAL], command })
            }

            LogCommandKind::Batch
            | LogCommandKind::BatchBy
            | LogCommandKind::CommandOfNextVersion
            | LogCommandKind::Revoke
            | LogCommandKind::Expire
            | LogCommandKind::Release => None,
        }
    }

    /// Returns the variant and its encoded fields, or `None` if the tag is missing or unknown.
    fn kind_and_fields(&self) -> Option<(LogCommandKind, &[u8])> {
        let (tag, fields) = self.0.get(1..)?.split_first()?;
        Some((LogCommandKind::from_tag(*tag)?, fields))
    }
}

/// The encoded parts of a log command that has one client command.
struct SingleCommand<'a> {
    /// The kind of batch that applies the command by the same rules.
    batch_kind: LogCommandKind,
    /// The encoded `by` field of `batch_kind`. Empty if that kind has no such field.
    credential: &'a [u8],
    /// The encoded [`Command`].
    command: &'a [u8],
}

/// Returns the bytes that follow the first field, which has the type `T`.
fn skip_field<'a, T: Deserialize<'a>>(fields: &'a [u8]) -> Option<&'a [u8]> {
    let (_field, rest) = postcard::take_from_bytes::<T>(fields).ok()?;
    Some(rest)
}

fn exceeds_max_ttl(command: &Command) -> bool {
    matches!(command.action, Action::CreateLease { ttl_ms, .. } if ttl_ms > TTL_MS_MAX)
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step of {} bytes", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::UnixMillis;

    use super::*;

    #[test]
    fn adjacent_single_commands_are_merged_into_a_batch() {
        let command = |at| {
            let action = Action::Leave {
                group: "g".parse().unwrap(),
                member: "m".parse().unwrap(),
                token: None,
            };
            Command { action, node: 1, at: UnixMillis(at) }
        };
        let single = |at| LogCommand::Command(command(at));
        let by =
            |by: &str, at| LogCommand::CommandBy { by: by.parse().unwrap(), command: command(at) };
        let strict = |times: &[u64]| LogCommand::StrictBatch {
            by: None,
            commands: times.iter().copied().map(command).collect(),
        };
        let steps = [
            (0..300).map(single).collect::<Vec<_>>(),
            vec![
                LogCommand::Batch(vec![command(1)]),
                single(2),
                by("a", 3),
                by("a", 4),
                by("b", 5),
                by("b", 6),
                strict(&[7]),
                strict(&[8]),
                single(9),
                strict(&[10]),
                strict(&[11, 12]),
            ],
        ];
        let proposals = steps
            .concat()
            .iter()
            .map(|log_command| Proposal::encode(log_command).unwrap())
            .collect::<Vec<_>>();
        let joined = Proposal::join(&proposals);
        let batch_by =
            |by: &str, commands| LogCommand::BatchBy { by: by.parse().unwrap(), commands };
        let expected = [
            (LogCommand::Batch((0..300).map(command).collect()), 300),
            (LogCommand::Batch(vec![command(1)]), 1),
            (single(2), 1),
            (batch_by("a", vec![command(3), command(4)]), 2),
            (batch_by("b", vec![command(5), command(6)]), 2),
            (strict(&[7, 8]), 2),
            (single(9), 1),
            (strict(&[10]), 1),
            (strict(&[11, 12]), 1),
        ];
        let counts =
            joined.iter().map(|(log_command, _)| log_command.batch_len()).collect::<Vec<_>>();
        assert_eq!(
            counts,
            [Some(300), Some(1), None, Some(2), Some(2), Some(2), None, None, Some(2)]
        );
        assert_eq!(
            joined,
            expected.map(|(log_command, count)| (Proposal::encode(&log_command).unwrap(), count))
        );
    }

    #[test]
    fn v2_a_padded_tag_cannot_hide_the_version_of_a_forwarded_command() {
        let action = Action::Unregister { name: "a".parse().unwrap(), token: None };
        let command = Command { action, node: 1, at: UnixMillis(0) };
        let plain = Proposal::encode(&LogCommand::Command(command)).unwrap();

        let padded_tag = [LOG_COMMAND_VERSION, 0x80 | LogCommandKind::Command.tag(), 0];
        let padded = Proposal::from_bytes([&padded_tag, &plain.bytes()[2..]].concat().into());
        assert_eq!(padded.decode(), plain.decode());
        assert!(padded.check_forwarded().is_err());
    }

    #[test]
    fn only_client_commands_are_forwarded() {
        let own = [
            LogCommand::Expire { leases: vec![1] },
            LogCommand::Release { lease: 1, entries_max: 1 },
        ];
        assert!(
            own.iter().all(|log_command| Proposal::encode(log_command)
                .unwrap()
                .check_forwarded()
                .is_err())
        );
        let lease = |ttl_ms| {
            let action = Action::CreateLease { lease: None, ttl_ms, credential: None };
            Proposal::encode(&LogCommand::Command(Command { action, node: 1, at: UnixMillis(0) }))
                .unwrap()
        };
        assert_eq!(lease(TTL_MS_MAX).check_forwarded(), Ok(()));
        assert!(lease(u64::MAX).check_forwarded().is_err());
        // The first bytes are valid, but nothing follows.
        for bytes in [
            &[][..],
            &[LOG_COMMAND_VERSION],
            &[LOG_COMMAND_VERSION, 0],
            &[LOG_COMMAND_VERSION, 1, 9],
        ] {
            assert!(
                Proposal::from_bytes(Bytes::copy_from_slice(bytes)).check_forwarded().is_err(),
                "{bytes:?}"
            );
        }
        let longer = [lease(1).bytes(), &b"x"[..]].concat();
        assert!(Proposal::from_bytes(longer.into()).check_forwarded().is_err());

        let action = Action::Unregister { name: "a".parse().unwrap(), token: None };
        let command = Command { action, node: 1, at: UnixMillis(0) };
        for (len, is_valid) in [(BATCH_LEN_MAX, true), (BATCH_LEN_MAX + 1, false)] {
            let batch = Proposal::encode(&LogCommand::Batch(vec![command.clone(); len])).unwrap();
            assert_eq!(batch.check_forwarded().is_ok(), is_valid, "{len} commands");
        }
    }
}

//! A proposal is a [`LogCommand`] in its encoded form.

use std::fmt;

use bytes::Bytes;
use quorate_api::{Action, BATCH_LEN_MAX, Command, TTL_MS_MAX, committed};
use serde::{Deserialize, Serialize};

use crate::limits::SMALL_COMMAND_BYTES;
use crate::net::identity::{NextVersion, PROTOCOL_VERSION_MIN};
use crate::raft::log_command::LogCommand;

/// Maximum length of an encoded log command. A batch from the largest request body (1 MiB) always
/// fits.
pub const LOG_COMMAND_LEN_MAX: usize = 2 * 1024 * 1024;
/// The length that most single commands do not exceed.
const LOG_COMMAND_LEN_USUAL: usize = 128;

/// The maximum total [`weight`](Proposal::weight) of the commands from different clients that share
/// a log entry: a thousand commands, or 256 KiB.
pub const COMMANDS_WEIGHT_MAX: usize = 1_000;
const BYTES_PER_WEIGHT: usize = 256 * 1024 / COMMANDS_WEIGHT_MAX;

/// The variant tags of a single command and of a batch, without and with the client's credential.
const COMMAND: u8 = 0;
const BATCH: u8 = 1;
const COMMAND_BY: u8 = 2;
const BATCH_BY: u8 = 3;
const COMMAND_OF_NEXT_VERSION: u8 = 7;
const STRICT_BATCH: u8 = 8;

/// The version of a log command's encoding, which is stored as the first byte. Other versions are
/// rejected.
pub const LOG_COMMAND_VERSION: u8 = 4;

/// A log command as the log keeps it, encoded once by the node that received the command. Clones
/// share the bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal(Bytes);

/// The encoded parts of a log command that has one client command.
struct SingleCommand<'a> {
    /// The variant tag of a batch of such commands.
    batch_kind: u8,
    /// The credential, as that batch encodes it.
    by: &'a [u8],
    command: &'a [u8],
}

impl Proposal {
    /// Encodes a log command, or returns none if it is longer than [`LOG_COMMAND_LEN_MAX`].
    pub fn encode(log_command: &LogCommand) -> Option<Self> {
        let mut bytes = Vec::with_capacity(LOG_COMMAND_LEN_USUAL);
        bytes.push(LOG_COMMAND_VERSION);
        let bytes = postcard::to_extend(log_command, bytes)
            .expect("a step has nothing that cannot be encoded");
        (bytes.len() <= LOG_COMMAND_LEN_MAX).then(|| Self(bytes.into()))
    }

    /// Returns how much this proposal counts towards [`COMMANDS_WEIGHT_MAX`].
    pub fn weight(&self) -> usize {
        1 + self.0.len() / BYTES_PER_WEIGHT
    }

    /// Returns whether small commands may overtake this one on its way to the log (protocol C17).
    pub fn is_large(&self) -> bool {
        self.0.len() > SMALL_COMMAND_BYTES
    }

    /// Returns the minimum cluster version that this log command requires.
    pub fn version(&self) -> u16 {
        match self.0.get(1).copied() {
            Some(COMMAND_OF_NEXT_VERSION) => NextVersion::NUMBER,
            Some(_) | None => PROTOCOL_VERSION_MIN,
        }
    }

    /// Returns the number of commands if this is a batch, without decoding them.
    pub fn batch_len(&self) -> Option<usize> {
        let (kind, content) = self.0.get(1..)?.split_first()?;
        match *kind {
            BATCH => postcard::take_from_bytes(content).ok().map(|(len, _)| len),
            BATCH_BY => {
                postcard::take_from_bytes::<(&str, usize)>(content).ok().map(|((_, len), _)| len)
            }
            STRICT_BATCH if self.single().is_none() => {
                let head = postcard::take_from_bytes::<(Option<&str>, usize)>(content);
                head.ok().map(|((_, len), _)| len)
            }
            _ => None,
        }
    }

    /// Merges adjacent single commands of the same kind and credential into batches. Returns each
    /// log command with the number of proposals that it contains.
    pub fn join(proposals: &[Self]) -> Vec<(Self, usize)> {
        let alike = |a: &Self, b: &Self| match (a.single(), b.single()) {
            (Some(a), Some(b)) => (a.batch_kind, a.by) == (b.batch_kind, b.by),
            _ => false,
        };
        let log_command = |run: &[Self]| match run {
            [one] => one.clone(),
            many => Self::batch(many).expect("all are single commands"),
        };
        proposals.chunk_by(alike).map(|run| (log_command(run), run.len())).collect()
    }

    fn single(&self) -> Option<SingleCommand<'_>> {
        match self.0.get(1..)? {
            [COMMAND, command @ ..] => Some(SingleCommand { batch_kind: BATCH, by: &[], command }),
            [COMMAND_BY, content @ ..] => {
                let (_, command) = postcard::take_from_bytes::<&str>(content).ok()?;
                let by = &content[..content.len() - command.len()];
                Some(SingleCommand { batch_kind: BATCH_BY, by, command })
            }
            // This batch has no credential, and one command.
            [STRICT_BATCH, 0, 1, command @ ..] => {
                Some(SingleCommand { batch_kind: STRICT_BATCH, by: &[0], command })
            }
            _ => None,
        }
    }

    /// Combines single commands into a batch without decoding them. This works because postcard
    /// encodes a list as its length followed by its items.
    fn batch(commands: &[Self]) -> Option<Self> {
        let SingleCommand { batch_kind, by, .. } = commands.first()?.single()?;
        let len = commands.iter().map(|command| command.0.len()).sum::<usize>();
        let mut bytes = Vec::with_capacity(len);
        bytes.extend([LOG_COMMAND_VERSION, batch_kind]);
        bytes.extend(by);
        bytes = postcard::to_extend(&commands.len(), bytes).ok()?;
        for command in commands {
            bytes.extend(command.single()?.command);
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

    /// Validates a log command from a peer, so that only what a client may request enters the log.
    /// A log command that cannot be applied would permanently stop `cp` on every node.
    pub fn check_forwarded(&self) -> Result<(), String> {
        if self.0.len() > LOG_COMMAND_LEN_MAX {
            return Err("the step is too long".to_owned());
        }
        let (log_command, rest) = self.read()?;
        if !rest.is_empty() {
            // In a merged batch, trailing bytes would corrupt the commands that follow.
            return Err("the step has trailing bytes".to_owned());
        }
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
        let commands = log_command.commands();
        if commands.len() > BATCH_LEN_MAX {
            return Err("the batch has too many commands".to_owned());
        }
        let endless = |command: &Command| {
            matches!(
                command.action,
                Action::CreateLease { ttl_ms, .. } if ttl_ms > TTL_MS_MAX
            )
        };
        if commands.iter().any(endless) {
            Err("the lease would exceed the maximum TTL".to_owned())
        } else {
            Ok(())
        }
    }

    /// Decodes the log command of a log entry, which was checked before it was proposed. Fails for
    /// other versions.
    pub fn decode(&self) -> Result<LogCommand, String> {
        committed::decode(|| self.read()).map(|(log_command, _)| log_command)
    }

    /// Decodes the log command, and returns the bytes after it.
    fn read(&self) -> Result<(LogCommand, &[u8]), String> {
        match self.0.split_first() {
            Some((&LOG_COMMAND_VERSION, rest)) => postcard::take_from_bytes(rest)
                .map_err(|e| format!("a log entry cannot be decoded: {e}")),
            Some((version, _)) => Err(format!(
                "a log entry has version {version}, but this program reads {LOG_COMMAND_VERSION}"
            )),
            None => Err("a log entry is empty".to_owned()),
        }
    }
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

//! A proposal is a [`LogCommand`] in its encoded form.
//!
//! A write is encoded once, by the node that received it, and the same bytes end up in the log. On
//! the way, the leader validates the proposals that peers have forwarded. It also merges the writes
//! of different clients by copying their bytes, so that they share one log entry.
//!
//! The first byte says which of the [`formats`](crate::formats) the rest has. Some messages in this
//! file call a log command a "step".

use std::fmt;

use bytes::Bytes;
use quorate_api::{Action, BATCH_LEN_MAX, EPOCH_MAX, GUARDS_MAX, TTL_MS_MAX, committed};
use serde::{Deserialize, Serialize};

use crate::command::{Command, Dependence, LogCommand};
use crate::formats::{Damage, v3, v4};

/// Maximum length of an encoded log command. A batch from the largest request body (1 MiB) always
/// fits.
pub const LOG_COMMAND_LEN_MAX: usize = 2 * 1024 * 1024;
/// Maximum size of a small command, which costs about as much as any other request.
pub const SMALL_COMMAND_BYTES: usize = 2 * 1024;
/// The initial capacity of the buffer for encoding. It fits most single commands.
const LOG_COMMAND_LEN_USUAL: usize = 128;

/// The maximum total [`weight`](Proposal::weight) of the commands from different clients that share
/// a log entry: a thousand commands, or 256 KiB.
pub const COMMANDS_WEIGHT_MAX: usize = 1_000;
/// The number of bytes that weigh as much as one more command.
const BYTES_PER_WEIGHT: usize = 256 * 1024 / COMMANDS_WEIGHT_MAX;

/// A log command as the log keeps it. Clones share the bytes.
///
/// The bytes may come from a peer or a disk, so the type does not guarantee that they are valid. A
/// forwarded proposal must pass [`check_forwarded`](Self::check_forwarded) before it is merged or
/// appended to the log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal(Bytes);

impl Proposal {
    /// Encodes a log command, or returns `None` if it is longer than [`LOG_COMMAND_LEN_MAX`], or
    /// if one of its writes is empty or has commands with different options.
    pub fn encode(log_command: &LogCommand) -> Option<Self> {
        let mut bytes = Vec::with_capacity(LOG_COMMAND_LEN_USUAL);
        v4::log::encode(log_command, &mut bytes)?;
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

    /// Decodes the log command of a log entry, which was checked before it was proposed.
    pub fn decode(&self) -> Result<LogCommand, String> {
        committed::decode(|| self.parse())
    }

    /// Validates a log command from a peer, so that only what a client may request enters the log.
    /// A log command that cannot be applied would permanently stop `cp` on every node.
    pub fn check_forwarded(&self) -> Result<(), String> {
        if self.0.len() > LOG_COMMAND_LEN_MAX {
            return Err("the step is too long".to_owned());
        }

        // Only the leader runs the lease timers, so no other node may expire a lease.
        let log_command = self.parse()?;
        let [write] = log_command.writes() else {
            return Err("only a single write of a client can be forwarded".to_owned());
        };

        // Parsing has validated the strings, but no type limits the numbers.
        if write.commands.len() > BATCH_LEN_MAX {
            return Err("the batch has too many commands".to_owned());
        }
        if write.commands.len() > 1 && write.commands.iter().any(is_only_sent_alone) {
            return Err("a batch cannot wait, or create or revoke a lease".to_owned());
        }
        if write.guards.as_ref().is_some_and(|guards| guards.len() > GUARDS_MAX) {
            return Err("the write has too many guards".to_owned());
        }
        if write.commands.iter().any(exceeds_max_ttl) {
            return Err("the lease would exceed the maximum TTL".to_owned());
        }
        if write.commands.iter().flat_map(|it| &it.options.terms).any(|it| !it.is_valid()) {
            return Err("the lease's terms exceed their limits".to_owned());
        }
        if write.commands.iter().any(is_large_join) {
            return Err("a member has large metadata".to_owned());
        }
        if write.epoch.as_ref().is_some_and(|epoch| epoch.epoch > EPOCH_MAX) {
            return Err("the epoch is too high".to_owned());
        }
        Ok(())
    }

    fn parse(&self) -> Result<LogCommand, String> {
        let parsed = match self.0.first() {
            Some(&v4::log::FORMAT) => v4::log::decode(&self.0),
            Some(&v3::log::FORMAT) => v3::log::decode(&self.0),
            Some(format) => Err(Damage(format!("this program does not read format {format}"))),
            None => Err(Damage("it is empty".to_owned())),
        };
        parsed.map_err(|damage| format!("a log entry cannot be decoded: {damage}"))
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

    /// Returns the minimum cluster version that this log command requires (protocol V2).
    pub fn version(&self) -> u16 {
        // Rejecting an unknown format is left to `check_forwarded`.
        v4::log::Header::of(&self.0).map_or(v3::VERSION, |header| header.version)
    }

    /// Returns how the growth by this proposal depends on the table, without decoding its commands.
    pub fn dependence(&self) -> Dependence {
        v4::log::dependence(&self.0)
    }

    /// Returns the number of commands if this is a batch, without decoding them.
    pub fn batch_len(&self) -> Option<usize> {
        let commands = v4::log::Header::of(&self.0)?.commands;
        (commands > 1).then_some(commands.into())
    }

    /// Merges adjacent single commands of the same version, so that they share a log entry
    /// (protocol C9). Returns the resulting proposals in order, each with the number of original
    /// proposals that it contains.
    pub fn join(proposals: &[Self]) -> Vec<(Self, usize)> {
        let merge = |run: &[Self]| {
            let merged = v4::log::merge(run.iter().map(|proposal| &proposal.0[..]));
            Self(merged.expect("all are single commands of one version").into())
        };

        proposals
            .chunk_by(|one, other| v4::log::can_merge(&one.0, &other.0))
            .map(|run| match run {
                [only] => (only.clone(), 1),
                _ => (merge(run), run.len()),
            })
            .collect()
    }
}

/// Returns whether a command's [growth](crate::Table::growth) is foreseen only if it is alone.
fn is_only_sent_alone(Command { action, options, .. }: &Command) -> bool {
    options.waits || matches!(action, Action::CreateLease { .. } | Action::RevokeLease { .. })
}

fn exceeds_max_ttl(command: &Command) -> bool {
    matches!(command.action, Action::CreateLease { ttl_ms, .. } if ttl_ms > TTL_MS_MAX)
}

fn is_large_join(command: &Command) -> bool {
    matches!(&command.action, Action::Join { meta, .. } if meta.is_large())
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
    use quorate_api::{LeaseEpoch, UnixMillis};
    use test_kit::text;

    use super::*;
    use crate::command::Write;

    fn command(action: Action) -> Command {
        Command::new(action, 1, UnixMillis(0))
    }

    fn join(member: u64, lease: Option<&str>) -> Command {
        let member = text(&member.to_string());
        command(Action::Join { group: text("g"), member, meta: text("{}"), lease: lease.map(text) })
    }

    fn with_epoch(epoch: u64) -> LogCommand {
        let epoch = LeaseEpoch { lease: text("l"), incarnation: 1, epoch };
        Write::new(vec![join(1, Some("l"))], None, Some(epoch)).into()
    }

    #[test]
    fn merging_keeps_each_command_and_its_rules() {
        let leased = |by: Option<&str>, member| {
            Write::new(vec![join(member, Some("l"))], by.map(text).as_ref(), None)
        };
        let unleased = |members: &[u64]| {
            Write::new(members.iter().map(|member| join(*member, None)).collect(), None, None)
        };
        let mut writes = Vec::from_iter((0..300).map(|member| leased(None, member)));
        writes.extend([leased(Some("a"), 1), leased(Some("a"), 2), leased(Some("b"), 3)]);
        writes.extend([unleased(&[4]), unleased(&[5]), unleased(&[6, 7]), leased(None, 8)]);
        let encode = |write: &Write| Proposal::encode(&write.clone().into()).unwrap();
        let joined = Proposal::join(&Vec::from_iter(writes.iter().map(encode)));

        // A batch is never merged.
        let counts = joined.iter().map(|(entry, count)| (*count, entry.batch_len()));
        assert_eq!(Vec::from_iter(counts), [(305, Some(305)), (1, Some(2)), (1, None)]);
        let decoded = joined.iter().map(|(entry, _)| entry.decode().unwrap());
        assert_eq!(Vec::from_iter(decoded.flat_map(|entry| entry.writes().to_vec())), writes);
    }

    #[test]
    fn a_forwarded_command_cannot_hide_its_version_or_its_length() {
        let changed = |change: fn(&mut Vec<u8>)| {
            let proposal = Proposal::encode(&vec![join(1, Some("l")); 2].into()).unwrap();
            assert_eq!(proposal.check_forwarded(), Ok(()));
            let mut bytes = proposal.bytes().to_vec();
            change(&mut bytes);
            Proposal::from_bytes(bytes.into()).check_forwarded()
        };

        assert!(changed(|bytes| bytes[1] = 3).is_err(), "an earlier version");
        assert!(changed(|bytes| bytes[1] = 200).is_err(), "a later version");
        assert!(changed(|bytes| bytes[3] = 1).is_err(), "a single command");
        assert!(changed(|bytes| bytes.push(b'x')).is_err());
        assert!(changed(|bytes| bytes.truncate(4)).is_err());
        assert!(changed(|bytes| bytes.truncate(1)).is_err());
        assert!(changed(Vec::clear).is_err());
    }

    #[test]
    fn only_client_commands_are_forwarded() {
        let lease = |ttl_ms| {
            vec![command(Action::CreateLease { lease: None, ttl_ms, credential: None })].into()
        };
        let cases = [
            (LogCommand::Expire { leases: vec![1], at: None }, false),
            (LogCommand::Release { lease: 1, entries_max: 1, at: None }, false),
            (lease(TTL_MS_MAX), true),
            (
                vec![join(1, None), command(Action::RevokeLease { lease: text("l"), by: None })]
                    .into(),
                false,
            ),
            (lease(u64::MAX), false),
            (vec![join(1, None); BATCH_LEN_MAX].into(), true),
            (vec![join(1, None); BATCH_LEN_MAX + 1].into(), false),
            (with_epoch(EPOCH_MAX), true),
            (with_epoch(EPOCH_MAX + 1), false),
        ];

        for (index, (log_command, is_valid)) in cases.iter().enumerate() {
            let proposal = Proposal::encode(log_command).unwrap();
            assert_eq!(proposal.check_forwarded().is_ok(), *is_valid, "case {index}");
        }
    }
}

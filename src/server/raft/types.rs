//! The types that openraft works with: log entries, members, memberships and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use quorate_api::{Action, BATCH_LEN_MAX, Command, NodeId, TTL_MS_MAX, committed};
use serde::{Deserialize, Serialize};

pub use crate::cluster::ClusterMember;
use crate::limits::SMALL_COMMAND_BYTES;
use crate::net::identity::{NextVersion, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use crate::raft::log_command::{CommandResult, LogCommand};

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

openraft::declare_raft_types!(
    /// openraft's type configuration. There is at most one leader per term, as in the Raft paper.
    pub TypeConfig:
        D = Proposal,
        R = Vec<CommandResult>,
        Node = ClusterMember,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub type LogEntry = EntryOf<TypeConfig>;
pub type LogId = LogIdOf<TypeConfig>;
pub type Vote = VoteOf<TypeConfig>;
pub type RaftMembership = openraft::Membership<u64, ClusterMember>;
pub type StoredMembership = StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = SnapshotMetaOf<TypeConfig>;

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

impl ClusterMember {
    /// Returns a member that is named after its address.
    pub fn new(addr: impl Into<String>) -> Self {
        let addr = addr.into();
        Self { name: addr.clone(), addr, disk: 0, stays_learner: true, version: PROTOCOL_VERSION }
    }
}

/// Returns the cluster version of these members, or 0 if there are none.
pub fn version_of<'a>(members: impl IntoIterator<Item = (&'a NodeId, &'a ClusterMember)>) -> u16 {
    members.into_iter().map(|(_, member)| member.version).max().unwrap_or(0)
}

impl fmt::Display for ClusterMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.addr)
    }
}

/// Nodes that were removed from the cluster. Their ids are never used again (protocol C12).
pub type RemovedNodes = BTreeSet<NodeId>;

/// The members and removed nodes as of one membership entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub stored: StoredMembership,
    pub removed: RemovedNodes,
}

impl Membership {
    /// Advances to the next membership in the log. Nodes that it no longer lists count as removed,
    /// so a removal needs no separate log entry.
    pub fn follow(&mut self, next: StoredMembership) {
        let gone = self.stored.membership().nodes().map(|(id, _)| *id);
        let gone = gone.filter(|id| next.membership().get_node(id).is_none()).collect::<Vec<_>>();
        self.removed.extend(gone);
        debug_assert!(
            next.nodes().all(|(id, _)| !self.removed.contains(id)),
            "a removed node never returns (protocol C12)"
        );
        debug_assert!(
            version_of(next.nodes()) >= self.version(),
            "the cluster version never falls (protocol V2)"
        );
        self.stored = next;
    }

    /// Returns every member's peer address. Empty before the first membership.
    pub fn members(&self) -> BTreeMap<NodeId, String> {
        self.stored.membership().nodes().map(|(id, node)| (*id, node.addr.clone())).collect()
    }

    /// Returns the full record of each member.
    pub fn records(&self) -> BTreeMap<NodeId, ClusterMember> {
        self.stored.membership().nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Returns the cluster version, or 0 before the first membership.
    pub fn version(&self) -> u16 {
        version_of(self.stored.membership().nodes())
    }

    /// Returns an id that was never used. Prefers the number at the end of the name, so that `db-4`
    /// becomes node 4.
    pub fn unused_id(&self, name: &str) -> NodeId {
        let used =
            self.members().into_keys().chain(self.removed.iter().copied()).collect::<BTreeSet<_>>();
        let number = name
            .rsplit(|c: char| !c.is_ascii_digit())
            .next()
            .and_then(|digits| digits.parse().ok());
        let number = number.filter(|number| (1..1_000).contains(number) && !used.contains(number));
        number.unwrap_or_else(|| used.last().map_or(1, |last| last.saturating_add(1)))
    }

    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.stored.membership().get_node(&node).map(|node| node.addr.as_str())
    }

    /// Returns all voters, of both configurations during a change.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.stored.membership().voter_ids().collect()
    }

    /// Returns whether a node has finished joining: it is a permanent learner, or it is a voter and
    /// joint consensus is over.
    pub fn has_joined(&self, node: NodeId) -> bool {
        let stays_learner =
            self.stored.membership().get_node(&node).is_some_and(|member| member.stays_learner);
        stays_learner || (self.voters().contains(&node) && !self.is_joint())
    }

    /// Returns the learners that are waiting to become voters.
    pub fn joining(&self) -> BTreeSet<NodeId> {
        let voters = self.voters();
        let learners = self.members().into_keys().filter(|node| !voters.contains(node));
        learners.filter(|learner| !self.has_joined(*learner)).collect()
    }

    /// Returns whether the cluster is in joint consensus.
    pub fn is_joint(&self) -> bool {
        self.stored.membership().get_joint_config().len() > 1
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

    fn stored(at: u64, voters: &[&[NodeId]], nodes: &[NodeId]) -> StoredMembership {
        let nodes = nodes
            .iter()
            .map(|id| (*id, ClusterMember::new(format!("h:{id}"))))
            .collect::<BTreeMap<_, _>>();
        let voters = voters.iter().map(|voters| voters.iter().copied().collect()).collect();
        StoredMembership::new(
            Some(LogId::new_term_index(1, at)),
            RaftMembership::new(voters, nodes).unwrap(),
        )
    }

    #[test]
    fn a_node_that_leaves_the_membership_is_removed_permanently() {
        let mut membership = Membership::default();
        membership.follow(stored(0, &[&[1, 2, 3]], &[1, 2, 3, 4]));
        assert!(membership.removed.is_empty() && !membership.is_joint());
        // Joint: node 3 still counts.
        membership.follow(stored(1, &[&[1, 2, 3], &[1, 2]], &[1, 2, 3, 4]));
        assert!(membership.removed.is_empty() && membership.is_joint());
        assert_eq!(membership.voters(), [1, 2, 3].into());
        membership.follow(stored(2, &[&[1, 2]], &[1, 2, 4]));
        assert_eq!(membership.removed, [3].into());
        membership.follow(stored(3, &[&[1, 2]], &[1, 2]));
        assert_eq!(membership.removed, [3, 4].into());
        assert_eq!(membership.members(), [(1, "h:1".to_owned()), (2, "h:2".to_owned())].into());
    }
}

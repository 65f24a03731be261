//! The types that openraft is instantiated with, and the cluster's [`Membership`].
//!
//! openraft's membership lists the current members: *voters*, which form majorities, and
//! *learners*, which only receive the log. It forgets a node that was removed, but we must remember
//! that node, so that its id is never used again. [`Membership`] derives the removed nodes from the
//! sequence of memberships in the log. For example, node 4 joins and then node 3 is removed:
//!
//! ```text
//! voters                 learners   removed
//! {1,2,3}                4
//! {1,2,3} and {1,2,3,4}                       joint consensus
//! {1,2,3,4}
//! {1,2,3,4} and {1,2,4}                       joint consensus
//! {1,2,4}                           3
//! ```
//!
//! In *joint consensus*, the old and the new set of voters must both agree (section 6 of the Raft
//! paper).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use quorate_api::NodeId;
use quorate_table::{CommandResult, Proposal, RemovedNodes};

use crate::cluster::ClusterMember;
use crate::net::identity::PROTOCOL_VERSION;

/// The range in which the number at the end of a node's name, as in `db-4`, may become its id.
const NAME_SUFFIX_IDS: Range<NodeId> = 1..1_000;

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

impl ClusterMember {
    /// Returns a member that is named after its address. If it is added as a learner, the leader
    /// does not promote it automatically.
    pub fn new(addr: impl Into<String>) -> Self {
        let addr = addr.into();
        Self { name: addr.clone(), addr, disk: 0, stays_learner: true, version: PROTOCOL_VERSION }
    }
}

impl fmt::Display for ClusterMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.addr)
    }
}

/// Returns the cluster version, or 0 if there are no members. This is the protocol version that all
/// members have agreed to use, and each member's record has a copy of it.
pub fn version_of<'a>(members: impl IntoIterator<Item = (&'a NodeId, &'a ClusterMember)>) -> u16 {
    members.into_iter().map(|(_, member)| member.version).max().unwrap_or(0)
}

/// The members and removed nodes as of one membership entry of the log.
///
/// - No node is both a member and removed, and `removed` only grows. An id therefore never stands
///   for two different nodes (protocol C12).
/// - The cluster version never falls, because the log may already contain entries that need it
///   (protocol V2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// openraft's membership, with the id of the log entry that contains it.
    pub stored: StoredMembership,
    pub removed: RemovedNodes,
}

impl Membership {
    /// Advances to the next membership in the log. Nodes that it no longer lists count as removed,
    /// so a removal needs no separate log entry.
    pub fn follow(&mut self, next: StoredMembership) {
        for (id, _) in self.stored.nodes() {
            if next.membership().get_node(id).is_none() {
                self.removed.insert(*id);
            }
        }

        debug_assert!(
            next.nodes().all(|(id, _)| !self.removed.contains(id)),
            "a removed node never returns (protocol C12): {:?} are removed, but got {next:?}",
            self.removed
        );
        debug_assert!(
            version_of(next.nodes()) >= self.version(),
            "the cluster version never falls (protocol V2): it is {}, but got {next:?}",
            self.version()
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
        let mut used = self.removed.clone();
        used.extend(self.stored.nodes().map(|(id, _)| *id));

        if let Some(number) = trailing_number(name)
            && NAME_SUFFIX_IDS.contains(&number)
            && !used.contains(&number)
        {
            return number;
        }

        match used.last() {
            Some(highest) => highest.saturating_add(1),
            None => 1,
        }
    }

    /// Returns a member's peer address.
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

/// Parses the digits at the end of a name, such as the 4 of `db-4`.
fn trailing_number(name: &str) -> Option<u64> {
    let digits = name.rsplit(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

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

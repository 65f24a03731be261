//! Follows the cluster's membership, and detects the removal of this node.
//!
//! The Raft log decides who is a member, but the transport, gossip and the data directory each need
//! a copy of the membership. A task on every node passes each change on to them.
//!
//! The same task ends the node's service when it is removed. That is harder than it sounds, because
//! the leader stops replicating to a removed node, which may thus never see its own removal. It
//! then learns of it only from *reports*: handshakes that peers reject with "you were removed".
//!
//! | Evidence                                       | Result                                     |
//! |------------------------------------------------|--------------------------------------------|
//! | the node's own log has the removal             | removed permanently                        |
//! | a majority of the known voters report it       | removed permanently                        |
//! | fewer peers report it, and there is no leader  | suspended: serves nothing while that lasts |
//! | fewer peers report it, and there is a leader   | ignored                                    |

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::cp_slot::CpSlot;
use super::identity::check_version;
use super::identity_store::IdentityStore;
use crate::env::Env;
use crate::gossip::GossipNode;
use crate::net::advice::removed_from_cluster;
use crate::net::identity::Versions;
use crate::net::peers::PeerRejection;
use crate::net::transport::PeerTransport;
use crate::raft::types::Membership;

/// The interval at which rejections are rechecked against the voters, if no new rejection arrives.
const REJECTIONS_CHECK_PERIOD: Duration = Duration::from_secs(1);
/// The time for which a node ignores a peer's report of its removal after it last had a leader.
/// This covers an ordinary election.
const LEADER_GRACE: Duration = Duration::from_secs(10);

/// The task that follows the membership in the Raft log. This is not Raft's follower role: the task
/// runs on every node, including the leader. Invariants:
///
/// - The node accepts its removal only from its own log, or from a majority of the voters that it
///   knows, so that no single peer can retire it (protocol T3).
/// - The removal is written to the data directory before `removed` announces it. Otherwise the
///   process could exit first, and a supervisor would restart it as a member.
pub struct MembershipTask {
    pub id: NodeId,
    /// The protocol versions that this node supports.
    pub speaks: Versions,
    pub env: Env,
    pub transport: PeerTransport,
    pub identity: Arc<IdentityStore>,
    pub gossip: Arc<GossipNode>,
    pub cp: Arc<CpSlot>,
    /// Set to a message for the operator when this node is removed.
    pub removed: watch::Sender<Option<String>>,
    /// A message for the operator while this node is suspended because of a report.
    pub reported_removal: watch::Sender<Option<String>>,
}

impl MembershipTask {
    /// Runs until this node is removed, or the task is aborted.
    pub async fn run(self) {
        let Some(mut memberships) = self.cp.started().await.map(|cp| cp.membership()) else {
            return;
        };

        let reason = tokio::select! {
            reason = self.wait_for_removal_by_majority() => reason,
            reason = self.follow_log_until_removed(&mut memberships) => reason,
        };

        self.identity.on_disk(IdentityStore::set_removed).await;
        self.removed.send_replace(Some(reason));
    }

    /// Returns the sets of voters in this node's log. There are two during a membership change.
    fn known_voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let in_log = self.cp.get().map(|cp| cp.voters()).unwrap_or_default();
        if !self.identity.is_joining() || in_log.iter().any(|voters| !voters.is_empty()) {
            return in_log;
        }

        // A newcomer that is removed before it has received any entry knows only the members that
        // the leader listed when it added the node.
        let mut members = self.identity.current().members;
        members.retain(|id, member| *id != self.id && !member.stays_learner);
        vec![members.into_keys().collect()]
    }

    /// Waits until a majority of the known voters rejects this node as removed, and returns the
    /// reason. Reports of fewer peers can only suspend this node (protocol T3).
    async fn wait_for_removal_by_majority(&self) -> String {
        let mut rejections = self.transport.rejections();
        let mut leader_seen_at = None;
        loop {
            let mut reports = rejections.borrow_and_update().by_peers.clone();
            reports.retain(|_, rejection| rejection.as_removed);

            // A removal is permanent, so a single faulty peer must not be able to cause it.
            let has_majority = |voters: &BTreeSet<NodeId>| {
                voters.iter().filter(|voter| reports.contains_key(voter)).count() * 2 > voters.len()
            };
            if let Some(report) = reports.values().next()
                && self.known_voter_sets().iter().any(has_majority)
            {
                return report.reason.clone();
            }

            // A majority may never report, because most of the voters that this node remembers may
            // be gone permanently. While this node has no leader, one report suspends it.
            if self.cp.get().is_some_and(|cp| cp.working_leader().is_some()) {
                leader_seen_at = Some(Instant::now());
            }
            let is_leaderless = leader_seen_at.is_none_or(|at| at.elapsed() > LEADER_GRACE);
            match reports.first_key_value() {
                Some((peer, report)) if is_leaderless => self.suspend(*peer, report),
                _ => self.lift_suspension(),
            }

            // Check again even without a new rejection, because the first rejections may come
            // before the log has the voters.
            let changed = timeout(REJECTIONS_CHECK_PERIOD, rejections.changed()).await;
            if let Ok(Err(_closed)) = changed {
                // The node is stopping. Never return, because that would announce a removal.
                return pending().await;
            }
        }
    }

    /// Stops serving requests because `peer` reports this node's removal. If the report is true,
    /// this node's `ap` writes would reach nobody.
    fn suspend(&self, peer: NodeId, rejection: &PeerRejection) {
        let reason =
            format!("it has no leader, and server {peer} reports that {}", rejection.reason);
        let previous = self.reported_removal.send_replace(Some(reason.clone()));
        if previous.as_ref() != Some(&reason) {
            tracing::warn!("this server does not serve: {reason}");
        }
    }

    fn lift_suspension(&self) {
        self.reported_removal.send_replace(None);
    }

    /// Follows the log until it says that this node was removed.
    async fn follow_log_until_removed(
        &self,
        memberships: &mut watch::Receiver<Arc<Membership>>,
    ) -> String {
        // The first iteration handles the membership with which `cp` has started.
        memberships.mark_changed();
        loop {
            if memberships.changed().await.is_err() {
                // The node is stopping. Never return, because that would announce a removal.
                return pending().await;
            }

            let membership = memberships.borrow_and_update().clone();
            if membership.removed.contains(&self.id) {
                return removed_from_cluster(self.id);
            }
            self.propagate(&membership).await;
        }
    }

    /// Passes a membership on to the transport, the data directory and gossip.
    async fn propagate(&self, membership: &Arc<Membership>) {
        // A new node replays the log, including memberships from before it joined. Skip those. The
        // addresses of former members may belong to other nodes by now, and if this node dialled
        // them, their rejections would abort its join.
        let members = membership.members();
        if !members.contains_key(&self.id) {
            return;
        }
        debug_assert_eq!(
            membership.records()[&self.id].disk,
            self.identity.current().disk,
            "a node id belongs to one data directory (protocol T3)"
        );

        self.transport.reject_removed(membership.removed.iter().copied());
        self.transport.require_version(membership.version());

        // The data directory has a copy, because `ap` needs the members even if `cp` cannot start.
        let stored = membership.clone();
        self.identity
            .on_disk(move |identity| identity.set_members(stored.records(), &stored.removed))
            .await;

        // Stop if this release does not support the cluster's version. That happens if the node was
        // downgraded just as the version was raised.
        let version = self.identity.current().version;
        if let Err(error) = check_version(self.identity.dir(), version, self.speaks) {
            (self.env.fatal)(&error.to_string());
        }

        if self.identity.is_joining() && membership.has_joined(self.id) {
            self.identity.on_disk(IdentityStore::finish_joining).await;
        }

        self.transport.notify_members_changed();

        let voters = membership.voters();
        let learners = members.keys().copied().filter(|id| !voters.contains(id)).collect();
        self.gossip.set_learners(learners, membership.joining());
        self.gossip.set_members(members, membership.removed.clone());
    }
}

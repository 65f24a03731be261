//! The changes of membership that the leader makes by itself: it promotes new learners, and removes
//! members that are dead (protocol T12 and T13).
//!
//! An operator should be able to replace a machine by just starting a new one. If node 3 of the
//! voters {1, 2, 3} is destroyed and node 4 is started, the leader removes 3 as soon as it is dead
//! and 4 has caught up, and then promotes 4. Promoting first would raise the quorum from two to
//! three while only three nodes are alive. The terms are:
//!
//! - *joining*: a learner that is waiting to become a voter, unlike one started with `--learner`
//! - *working*: a member that responds to the leader, and whose disk does not hang
//! - *down*: a member that nobody has heard for two election timeouts
//! - *dead*: a member that has been down for `--remove-dead-after-ms`. Without that flag, nobody is
//!   ever removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::members::{BACKGROUND_CHANGE_ELECTIONS, MembershipChanger};
use crate::cluster::{MembershipChange, one_more_raises_quorum};
use crate::metrics::AUDIT;
use crate::net::transport::PeerTransport;
use crate::raft::election::fitness::MemberHealth;
use crate::raft::election::leadership::Leadership;
use crate::raft::election::timing::Timing;
use crate::raft::handles::RaftHandles;
use crate::raft::state_machine::StateView;

/// The interval at which the leader looks for a change to make.
const CHECK_PERIOD: Duration = Duration::from_millis(200);
/// The number of election timeouts for which a member must be silent to count as down.
const DOWN_AFTER_ELECTIONS: u32 = 2;

/// The values of `--remove-dead-after-ms` and `--min-voters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadMemberPolicy {
    /// The time after which a member that is down counts as dead.
    pub after: Duration,
    /// A dead voter is removed if this many working voters remain, counting learners that are ready
    /// to vote. Otherwise, or if this is `None`, it is removed only when a learner replaces it.
    pub min_voters: Option<usize>,
}

/// The task that decides which changes are due, and hands them to the [`MembershipChanger`].
pub struct Autopilot {
    /// `None` if dead members are never removed.
    policy: Option<DeadMemberPolicy>,
    observations: Observations,

    health: Arc<MemberHealth>,
    changer: Arc<MembershipChanger>,

    node: NodeId,
    view: StateView,
    leadership: Arc<Leadership>,
    transport: PeerTransport,
    timing: Timing,
}

/// This node's observations since it last became a leader with a majority.
///
/// - It is reset whenever a check finds that the node is not such a leader. A follower cannot tell
///   who is down, because followers send each other no heartbeats, and a leader in a minority would
///   take the majority for dead.
/// - A node that is heard again loses its entry, so separate outages do not add up.
/// - The leader is never down, so it never plans its own removal.
#[derive(Default)]
struct Observations {
    /// Since when each voter or joining learner has been down.
    down_since: BTreeMap<NodeId, Instant>,
    /// The time at which this leader first saw each learner that is waiting to become a voter.
    joining_since: BTreeMap<NodeId, Instant>,
    /// The last learner for which a voter was removed.
    last_replacement: Option<NodeId>,
}

/// The next change of membership.
enum Step {
    Promote(NodeId),
    /// Removes a dead member. `replacement` is the learner that is to take its place.
    Remove {
        dead: NodeId,
        replacement: Option<NodeId>,
    },
}

impl Autopilot {
    pub fn new(
        handles: &RaftHandles,
        policy: Option<DeadMemberPolicy>,
        health: Arc<MemberHealth>,
        changer: Arc<MembershipChanger>,
    ) -> Self {
        Self {
            policy,
            observations: Observations::default(),
            health,
            changer,
            node: handles.node,
            view: handles.view.clone(),
            leadership: handles.leadership.clone(),
            transport: handles.transport.clone(),
            timing: handles.timing,
        }
    }

    /// Makes the changes that are due whenever this node leads. Runs until the node stops.
    pub async fn run(mut self) {
        let mut last_voters = 0;
        loop {
            sleep(CHECK_PERIOD).await;

            // Followers warn too. To avoid a warning at every check, warn only when the number of
            // voters has grown.
            let voters = self.view.membership().borrow().voters().len();
            if let Some(min_voters) = self.policy.and_then(|policy| policy.min_voters)
                && voters > min_voters.max(last_voters)
            {
                tracing::warn!(
                    "the cluster has {voters} voters, but --min-voters is {min_voters}, so a long \
                     network partition can permanently remove live servers with their ap writes: \
                     unless servers are being replaced, set --min-voters {voters}"
                );
            }
            last_voters = voters;

            if self.leadership.working_leader() == Some(self.node) {
                self.make_next_change().await;
            } else {
                self.observations = Observations::default();
            }
        }
    }

    /// Tries the changes that are due, and stops at the first that succeeds, because each is
    /// planned for the present membership.
    async fn make_next_change(&mut self) {
        let deadline = Instant::now() + self.timing.election_max * BACKGROUND_CHANGE_ELECTIONS;
        for step in self.observe_and_plan() {
            let change = match step {
                Step::Promote(node) => MembershipChange::Promote { node },
                Step::Remove { dead, .. } => MembershipChange::Remove { node: dead },
            };
            let Ok(Ok(_)) = self.changer.make_change(change, deadline).await else { continue };

            if let Step::Remove { dead, replacement } = step {
                self.record_removal(dead, replacement);
            }
            return;
        }
    }

    /// Remembers which learner replaces a removed member, and logs the removal.
    fn record_removal(&mut self, dead: NodeId, replacement: Option<NodeId>) {
        self.observations.last_replacement = replacement.or(self.observations.last_replacement);

        tracing::warn!(
            successor = replacement,
            "server {dead} is removed, because it has been down for longer than \
             --remove-dead-after-ms"
        );
        let on = format!("node {dead}");
        tracing::info!(target: AUDIT, on, result = "done", "remove");
    }

    /// Updates the observations, and returns the changes that are due, in the order in which to try
    /// them.
    fn observe_and_plan(&mut self) -> Vec<Step> {
        let membership = self.view.membership().borrow().clone();
        let voters = membership.voters();
        let joining = membership.joining();
        self.update_times(&voters, &joining);

        // Of the learners that are ready to vote, the one with the lowest id is next.
        let ready =
            Vec::from_iter(joining.iter().filter(|id| self.health.may_vote(**id, &membership)));
        let next_learner = ready.first().map(|id| **id);
        let may_promote = next_learner.is_some_and(|id| self.is_promotion_safe(id, &voters));

        // A dead voter is removed only if a learner replaces it, or if enough voters remain. Its
        // removal comes first, because a voter that is down can block a promotion (protocol T12).
        let mut steps = Vec::new();
        if let Some(policy) = self.policy
            && let Some(dead) = self.longest_dead(&voters, policy)
        {
            let working = voters.iter().filter(|id| self.health.is_working(**id)).count();
            let has_enough = policy.min_voters.is_some_and(|min| working + ready.len() >= min);

            // A learner normally justifies the removal of one dead voter. If it has done so
            // already, it justifies another removal only if it still cannot be promoted.
            let has_replaced = self.observations.last_replacement == next_learner;
            let replacement = if has_replaced && may_promote { None } else { next_learner };
            if has_enough || replacement.is_some() {
                steps.push(Step::Remove { dead, replacement });
            }
        }

        if may_promote && let Some(next_learner) = next_learner {
            steps.push(Step::Promote(next_learner));
        }

        // No quorum depends on a learner, so a dead one needs no replacement.
        if let Some(policy) = self.policy
            && let Some(dead) = self.longest_dead(&joining, policy)
        {
            steps.push(Step::Remove { dead, replacement: None });
        }
        steps
    }

    /// Records which members are down, and which learners are joining.
    fn update_times(&mut self, voters: &BTreeSet<NodeId>, joining: &BTreeSet<NodeId>) {
        // If a peer hears a member that this node does not, this node lacks that member's reports,
        // and the member may hear any of the others. Nobody counts as down then.
        let has_hidden_member = self.transport.table().has_hidden_member();
        let down = voters.union(joining).filter(|id| {
            let is_silent =
                self.health.silence(**id) >= self.timing.election_max * DOWN_AFTER_ELECTIONS;
            is_silent && !has_hidden_member && !self.transport.table().hears(**id)
        });
        update_start_times(&mut self.observations.down_since, down);
        debug_assert!(
            !self.observations.down_since.contains_key(&self.node),
            "leader {} counts itself as down",
            self.node
        );

        update_start_times(&mut self.observations.joining_since, joining.iter());
    }

    /// Returns whether a promotion keeps the size of the quorum, or all voters work (protocol T12).
    fn is_promotion_safe(&self, learner: NodeId, voters: &BTreeSet<NodeId>) -> bool {
        // A machine that was destroyed just before its replacement started does not count as down
        // yet, so every voter must have responded since the learner appeared.
        let waited = self.observations.joining_since[&learner].elapsed();
        let all_respond = voters
            .iter()
            .all(|id| self.health.is_working(*id) && self.health.silence(*id) <= waited);
        all_respond || !one_more_raises_quorum(voters.len())
    }

    /// Returns the one of these nodes that has been down longest, if it counts as dead.
    fn longest_dead(&self, nodes: &BTreeSet<NodeId>, policy: DeadMemberPolicy) -> Option<NodeId> {
        let down = self.observations.down_since.iter().filter(|(id, _)| nodes.contains(id));
        let (id, since) = down.min_by_key(|(_, since)| **since)?;
        (since.elapsed() >= policy.after).then_some(*id)
    }
}

/// Sets the keys of the map to exactly these nodes. Newly added nodes get the current time.
fn update_start_times<'a>(
    since: &mut BTreeMap<NodeId, Instant>,
    nodes: impl Iterator<Item = &'a NodeId>,
) {
    let now = Instant::now();
    *since = nodes.map(|node| (*node, since.get(node).copied().unwrap_or(now))).collect();
}

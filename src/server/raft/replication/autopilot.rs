//! The changes of membership that the leader makes by itself: it promotes new learners, and
//! removes members that are dead (protocol T12 and T13).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::members::MembershipChanger;
use crate::cluster::{MembershipChange, one_more_raises_quorum};
use crate::metrics::AUDIT;
use crate::net::transport::PeerTransport;
use crate::raft::election::fitness::MemberHealth;
use crate::raft::election::leadership::{Leadership, Timing};
use crate::raft::handles::RaftHandles;
use crate::raft::state_machine::StateView;

/// How often the leader looks for a change to make.
const PERIOD: Duration = Duration::from_millis(200);

/// The values of `--remove-dead-after-ms` and `--min-voters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadMemberPolicy {
    /// The time after which a member that is down counts as dead.
    pub after: Duration,
    /// The number of working voters that makes a dead voter unnecessary. Without it, a dead voter
    /// is removed only for a successor.
    pub min_voters: Option<usize>,
}

/// The task that decides which changes are due, and hands them to the [`MembershipChanger`].
pub struct Autopilot {
    /// `None` if dead members are never removed.
    policy: Option<DeadMemberPolicy>,
    tenure: Tenure,

    health: Arc<MemberHealth>,
    changer: Arc<MembershipChanger>,

    node: NodeId,
    view: StateView,
    leadership: Arc<Leadership>,
    transport: PeerTransport,
    timing: Timing,
}

/// The times that one leadership has measured.
///
/// - All times lie within one leadership that has had a majority at every check. A follower cannot
///   measure them, because followers do not talk to each other, and a leader in a minority would
///   take the majority for dead.
/// - A node that is heard again loses its entry, so separate outages do not add up.
/// - The leader is never down, so it never plans its own removal.
#[derive(Default)]
struct Tenure {
    /// The voters and the joining learners that nobody hears.
    down_since: BTreeMap<NodeId, Instant>,
    /// When this leader first saw each learner that is waiting to become a voter.
    joining_since: BTreeMap<NodeId, Instant>,
    /// The last learner for which a voter was removed.
    last_successor: Option<NodeId>,
}

/// The next change of membership.
enum Step {
    Promote(NodeId),
    /// Removes a dead member. `successor` is the learner that is to take its place.
    Remove {
        dead: NodeId,
        successor: Option<NodeId>,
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
            tenure: Tenure::default(),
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
            sleep(PERIOD).await;

            // Every node warns, but only when the number of voters has grown.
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
                self.tenure = Tenure::default();
            }
        }
    }

    /// Tries the changes that are due, and stops at the first that succeeds, because each is
    /// planned for the present membership.
    async fn make_next_change(&mut self) {
        let deadline = Instant::now() + self.timing.election_max * 4;
        for step in self.plan() {
            let change = match step {
                Step::Promote(node) => MembershipChange::Promote { node },
                Step::Remove { dead, .. } => MembershipChange::Remove { node: dead },
            };
            let Ok(Ok(_)) = self.changer.make_change(change, deadline).await else { continue };

            if let Step::Remove { dead, successor } = step {
                self.note_removal(dead, successor);
            }
            return;
        }
    }

    fn note_removal(&mut self, dead: NodeId, successor: Option<NodeId>) {
        self.tenure.last_successor = successor.or(self.tenure.last_successor);

        tracing::warn!(
            successor,
            "server {dead} is removed, because it has been down for longer than \
             --remove-dead-after-ms"
        );
        let on = format!("node {dead}");
        tracing::info!(target: AUDIT, on, result = "done", "remove");
    }

    /// Returns the changes that are due, in the order in which to try them.
    fn plan(&mut self) -> Vec<Step> {
        let membership = self.view.membership().borrow().clone();
        let voters = membership.voters();
        let joining = membership.joining();
        self.update_times(&voters, &joining);

        // Of the learners that are ready to vote, the one with the lowest id is next.
        let ready =
            Vec::from_iter(joining.iter().filter(|id| self.health.may_vote(**id, &membership)));
        let newcomer = ready.first().map(|id| **id);
        let may_promote = newcomer.is_some_and(|id| self.may_promote(id, &voters));

        // A dead voter is removed only for a successor, or if enough voters remain. Its removal
        // comes first, because a voter that is down can block a promotion (protocol T12).
        let mut steps = Vec::new();
        if let Some(policy) = self.policy
            && let Some(dead) = self.longest_dead(&voters, policy)
        {
            let working = voters.iter().filter(|id| self.health.is_working(**id)).count();
            let has_enough = policy.min_voters.is_some_and(|min| working + ready.len() >= min);

            // A newcomer replaces one dead voter even if it could be promoted without a removal. It
            // replaces another one only if it cannot be promoted otherwise.
            let has_replaced = self.tenure.last_successor == newcomer;
            let successor = if has_replaced && may_promote { None } else { newcomer };
            if has_enough || successor.is_some() {
                steps.push(Step::Remove { dead, successor });
            }
        }

        if may_promote && let Some(newcomer) = newcomer {
            steps.push(Step::Promote(newcomer));
        }

        // No quorum depends on a learner, so a dead one needs no successor.
        if let Some(policy) = self.policy
            && let Some(dead) = self.longest_dead(&joining, policy)
        {
            steps.push(Step::Remove { dead, successor: None });
        }
        steps
    }

    /// Records which members are down, and which learners are joining.
    fn update_times(&mut self, voters: &BTreeSet<NodeId>, joining: &BTreeSet<NodeId>) {
        // A member that only a peer hears may in turn hear any other, so then nobody is down.
        let has_hidden_member = self.transport.table().has_hidden_member();
        let down = voters.union(joining).filter(|id| {
            let is_silent = self.health.silence(**id) >= self.timing.election_max * 2;
            is_silent && !has_hidden_member && !self.transport.table().hears(**id)
        });
        note_since(&mut self.tenure.down_since, down);
        debug_assert!(
            !self.tenure.down_since.contains_key(&self.node),
            "leader {} counts itself as down",
            self.node
        );

        note_since(&mut self.tenure.joining_since, joining.iter());
    }

    /// Returns whether a promotion keeps the size of the quorum, or all voters work (protocol T12).
    fn may_promote(&self, learner: NodeId, voters: &BTreeSet<NodeId>) -> bool {
        // A machine that was destroyed just before its replacement started does not count as down
        // yet, so every voter must have responded since the learner appeared.
        let waited = self.tenure.joining_since[&learner].elapsed();
        let all_respond = voters
            .iter()
            .all(|id| self.health.is_working(*id) && self.health.silence(*id) <= waited);
        all_respond || !one_more_raises_quorum(voters.len())
    }

    /// Returns the one of these nodes that has been down longest, if it counts as dead.
    fn longest_dead(&self, nodes: &BTreeSet<NodeId>, policy: DeadMemberPolicy) -> Option<NodeId> {
        let down = self.tenure.down_since.iter().filter(|(id, _)| nodes.contains(id));
        let (id, since) = down.min_by_key(|(_, since)| **since)?;
        (since.elapsed() >= policy.after).then_some(*id)
    }
}

/// Sets the keys of the map to exactly these nodes. Newly added nodes get the current time.
fn note_since<'a>(since: &mut BTreeMap<NodeId, Instant>, nodes: impl Iterator<Item = &'a NodeId>) {
    let now = Instant::now();
    *since = nodes.map(|node| (*node, since.get(node).copied().unwrap_or(now))).collect();
}
